"""Faults of single links and ports, which leave a node partly working."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.rules import evaluate_alarms
from reconciler.api.server.node_health_view import NodeHealthView
from tests.sim.whole import mutants, stories
from tests.sim.whole.users import service
from tests.sim.whole.world import SimClusterNode


def list_alarms(recorder: stories.StoryRecorder) -> dict[str, Alarm]:
    process = recorder.wait_for_leader().process
    assert process is not None
    view = NodeHealthView(
        lambda: process.leadership.agents, process.name, str, process.members.is_voter
    )
    state = process.ledger.state
    observed = AlarmEvaluationInputs(
        nodes={name: view.agent_reported_health(name) for name in state.nodes}, leader=process.name
    )
    return {alarm.id: alarm for alarm in evaluate_alarms(state, observed, process.clock.wall_ms())}


def wait(recorder: stories.StoryRecorder, duration_s: float) -> None:
    until_s = recorder.world.now_s + duration_s
    recorder.until(lambda: recorder.world.now_s >= until_s)


def list_followers(recorder: stories.StoryRecorder) -> list[SimClusterNode]:
    leader = recorder.wait_for_leader()
    return [node for node in recorder.world.present if node is not leader]


def log_port_is_blocked(recorder: stories.StoryRecorder) -> None:
    world, node = recorder.world, list_followers(recorder)[0]
    for other in set(world.all_nodes) - {node.name}:
        world.cut(node.name, other)
        world.cut(other, node.name)
    wait(recorder, 28)
    alarms = list_alarms(recorder)
    assert f"lag:{node.name}" in alarms, "no alarm names the node"
    assert alarms["majority:sim"].cause == f"lag:{node.name}"
    recorder.deploy("web is deployed", service("web", replicas=3, depends_on=()))
    recorder.wait_for_deploys()
    state = world.cluster_invariants.newest
    assert [alloc.node == node.name for alloc in state.allocations.values()] == [False] * 3
    world.heal()
    recorder.until(lambda: world.cluster_invariants.newest.nodes[node.name].is_schedulable)
    assert list_alarms(recorder) == {}


def test_node_without_the_log_raises_an_alarm_and_gets_no_containers() -> None:
    stories.run_story(log_port_is_blocked)


@pytest.mark.parametrize(
    ("mutant", "story", "noticed"),
    [(mutants.ignore_lag, log_port_is_blocked, "no alarm names the node")],
    ids=["ignore_lag"],
)
def test_story_detects_mutant(
    mutant: mutants.Mutant, story: Callable[[stories.StoryRecorder], None], noticed: str
) -> None:
    with mutants.apply_mutant(mutant), pytest.raises(AssertionError, match=noticed):
        stories.run_story(story)
