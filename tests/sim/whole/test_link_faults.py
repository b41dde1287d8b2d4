"""Faults of single links and ports, which leave a node partly working."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import permutations

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.rules import evaluate_alarms
from reconciler.api.server.node_health_view import NodeHealthView
from reconciler.edge.routing_table import exclude_endpoints_in_networks
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.leader.nodes.lag_monitor import MAX_EDGE_LAG_S
from reconciler.executor.rpc.messages import MachineFault
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Allocation
from reconciler.language.spec import Volume
from tests.sim.whole import mutants, stories
from tests.sim.whole.helpers import send
from tests.sim.whole.invariants import serving_endpoints
from tests.sim.whole.process import SimProcess
from tests.sim.whole.source_story import MIGRATE, SourceStory
from tests.sim.whole.users import service
from tests.sim.whole.world import SimClusterNode

pytestmark = pytest.mark.slow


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


def list_unhealthy_ingresses(recorder: stories.StoryRecorder) -> list[str]:
    processes = filter(None, (node.process for node in recorder.world.present))
    return [p.name for p in processes if p.edge_index < p.required_edge_index]


def test_ingresses_stay_healthy_without_a_quorum() -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        recorder.wait_for_leader()
        for link in permutations(recorder.world.all_nodes, 2):
            recorder.world.cut(*link)
        wait(recorder, 60)
        assert list_unhealthy_ingresses(recorder) == []
        recorder.world.heal()

    stories.run_story(tell)


def log_port_is_blocked(recorder: stories.StoryRecorder) -> None:
    world, node = recorder.world, list_followers(recorder)[0]
    for other in set(world.all_nodes) - {node.name}:
        world.cut(node.name, other)
        world.cut(other, node.name)
    wait(recorder, 28)
    assert list_unhealthy_ingresses(recorder) == []
    alarms = list_alarms(recorder)
    assert f"lag:{node.name}" in alarms, "no alarm names the node"
    assert alarms["majority:sim"].cause == f"lag:{node.name}"
    recorder.deploy("web is deployed", service("web", replicas=3, depends_on=()))
    recorder.wait_for_deploys()
    state = world.cluster_invariants.newest
    assert [alloc.node == node.name for alloc in state.allocations.values()] == [False] * 3
    wait(recorder, 35)
    assert list_unhealthy_ingresses(recorder) == [node.name]
    world.heal()
    recorder.until(lambda: world.cluster_invariants.newest.nodes[node.name].is_schedulable)
    assert list_alarms(recorder) == {}
    recorder.until(lambda: not list_unhealthy_ingresses(recorder))


def test_node_without_the_log_raises_an_alarm_and_gets_no_containers() -> None:
    stories.run_story(log_port_is_blocked)


def test_nodes_keep_taking_containers_if_all_of_them_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        world = recorder.world
        recorder.wait_for_leader()
        monkeypatch.setattr("tests.sim.whole.process.EDGE_DELAYS_S", (3600.0,))
        change = c.SetRegistryMirrors("docker.io", ("https://mirror.example.com",))
        assert send(recorder, lambda process: process.ledger.propose_command(change)) is None
        wait(recorder, MAX_EDGE_LAG_S + 15)
        assert {f"lag:{name}" for name in world.all_nodes} <= list_alarms(recorder).keys()
        assert list_unhealthy_ingresses(recorder) == []
        assert all(node.is_schedulable for node in world.cluster_invariants.newest.nodes.values())

    stories.run_story(tell)


def cut_leader_from_database(
    recorder: stories.StoryRecorder, **changes: object
) -> tuple[Allocation, SimClusterNode]:
    """Deploy a database, and cut only the link between its node and the leader. Return its
    allocation and the node that reaches both.
    """
    world, leader = recorder.world, recorder.wait_for_leader()
    far, middle = list_followers(recorder)
    volume = Volume(name="data", path="/data", size_bytes=10**9)
    world.registry_failure_rate = 0.0
    recorder.deploy("db is deployed", service("db", volumes=(volume,), **changes))
    recorder.wait_for_deploys()
    assert send(recorder, partial(move_volume, far.name)) is None
    (alloc,) = world.cluster_invariants.newest.active_allocs_of_service("db")
    for direction in ((leader.name, far.name), (far.name, leader.name)):
        world.cut(*direction)
        world.streams.cut.add(direction)
    recorder.until(lambda: world.cluster_invariants.newest.nodes[far.name].status == "down")
    wait(recorder, 1)
    return alloc, middle


async def move_volume(node: str, process: SimProcess) -> None:
    """Move the database to a node, unless it is there, and wait until it is healthy."""
    if process.ledger.state.volumes["data"].node != node:
        await process.ledger.propose_command(c.MoveVolumes(("data",), node))
    await process.ledger.wait_until(
        lambda state: any(a.status == "healthy" for a in state.active_allocs_on_node(node))
    )


def list_routed(node: SimClusterNode, *unreachable: Allocation) -> list[str]:
    networks = frozenset(f"{alloc.address}/32" for alloc in unreachable)
    return [
        ip for _, ip, _ in serving_endpoints(exclude_endpoints_in_networks(node.edge, networks))
    ]


def heal_and_find_database(recorder: stories.StoryRecorder, old: Allocation) -> Allocation:
    invariants = recorder.world.cluster_invariants
    recorder.world.heal()
    recorder.until(lambda: invariants.newest.nodes[old.node].status == "ready")
    wait(recorder, 6)
    (alloc,) = invariants.newest.active_allocs_of_service("db")
    assert alloc.status == "healthy"
    running = [name for node in recorder.world.present for name in node.containers.by_alloc]
    assert running == [alloc.id]
    return alloc


def one_link_is_cut(recorder: stories.StoryRecorder) -> None:
    alloc, middle = cut_leader_from_database(recorder)
    assert list_routed(middle) == [alloc.address], "a reachable database is out of service"
    assert list_routed(recorder.wait_for_leader(), alloc) == []
    alarms = list_alarms(recorder)
    assert "the health of db is unknown" in alarms["service:db"].summary
    assert "forget" not in str(alarms)
    assert heal_and_find_database(recorder, alloc).id == alloc.id
    assert recorder.world.cluster_invariants.starts[alloc.id] == 1


def test_database_serves_through_a_cut_link_and_is_adopted_without_a_restart() -> None:
    stories.run_story(one_link_is_cut)


def volume_is_forgotten(recorder: stories.StoryRecorder) -> None:
    alloc, middle = cut_leader_from_database(recorder)
    forget = c.MarkVolumeLost("data")
    # A user who forgets the volume of a running machine accepts that its old copy is written to.
    recorder.world.leaderless_invariants.is_stale_copy = lambda request: request.alloc == alloc.id
    assert send(recorder, lambda process: process.ledger.propose_command(forget)) is None
    wait(recorder, 1)
    assert alloc.address not in list_routed(middle)
    assert heal_and_find_database(recorder, alloc).node != alloc.node


def test_database_whose_volume_was_forgotten_is_neither_routed_nor_adopted() -> None:
    stories.run_story(volume_is_forgotten)


@pytest.mark.parametrize("reason", ["singleton", "unhealthy"])
def test_singleton_or_unhealthy_database_is_replaced_when_its_node_returns(reason: str) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        alloc, middle = cut_leader_from_database(recorder, singleton=reason == "singleton")
        if reason == "singleton":
            assert list_routed(middle) == []
        else:
            containers = recorder.world.all_nodes[alloc.node].containers
            containers.by_alloc[alloc.id].mark_exited(ContainerExit(1, oom=False))
        assert heal_and_find_database(recorder, alloc).id != alloc.id

    stories.run_story(tell)


def end_migration(story: SourceStory, exit_code: int) -> None:
    story.recorder.until(lambda: any(r.status == "running" for r in story.state.runs.values()))
    run = next(run for run in story.state.runs.values() if run.status == "running")
    container = story.world.all_nodes[run.node].containers.by_alloc[run.id]
    container.mark_exited(ContainerExit(exit_code, oom=False))
    story.recorder.until(
        lambda: story.source.status != "deploying" and not story.state.active_deploy
    )


@pytest.mark.parametrize("fault", ["tunnel to the database", "node of the database", "idle node"])
def test_commit_is_blamed_only_if_nothing_that_it_needs_is_failing(fault: str) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story, leader = SourceStory(recorder), recorder.wait_for_leader()
        data, idle = list_followers(recorder)
        volume = Volume(name="data", path="/data", size_bytes=10**9)
        db = service("db", volumes=(volume,), nodes=(data.name,))
        first = story.push(db)
        recorder.until(lambda: story.source.applied == first)
        commit = story.push(db, tasks=(replace(MIGRATE, nodes=(leader.name,)),))
        recorder.until(lambda: any(run.status == "running" for run in story.state.runs.values()))
        if fault == "tunnel to the database":
            story.world.cut_tunnels.add((leader.name, data.name))
            wait(recorder, 3)
        else:
            victim = idle if fault == "idle node" else data
            story.world.crash(victim)
            recorder.until(lambda: story.state.nodes[victim.name].status == "down")
        end_migration(story, 1)
        if fault == "idle node":
            assert (story.source.status, story.source.quarantined) == ("failing", (commit,))
            return
        wait(recorder, 6)
        assert (story.source.status, len(story.state.runs)) == ("waiting", 1)
        assert data.name in story.source.reason
        assert "task:migrate" not in list_alarms(recorder)
        story.world.heal()
        end_migration(story, 0)
        assert story.source.applied == commit

    stories.run_story(tell)


def test_commit_that_fails_without_dns_waits_and_is_retried() -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story, leader = SourceStory(recorder), recorder.wait_for_leader()
        leader.process.host_faults = (MachineFault("dns", "no DNS server works"),)
        commit = story.push(service("db"), tasks=(replace(MIGRATE, nodes=(leader.name,)),))
        wait(recorder, 3)
        end_migration(story, 1)
        wait(recorder, 6)
        assert (story.source.status, len(story.state.runs)) == ("waiting", 1)
        assert "no DNS server" in story.source.reason
        leader.process.host_faults = ()
        end_migration(story, 0)
        assert story.source.applied == commit

    stories.run_story(tell)


@pytest.mark.parametrize(
    ("mutant", "story", "noticed"),
    [
        (mutants.ignore_lag, log_port_is_blocked, "no alarm names the node"),
        (mutants.give_up_silent_databases, one_link_is_cut, "out of service"),
        (mutants.route_to_forgotten_volumes, volume_is_forgotten, "it was superseded"),
    ],
    ids=["ignore_lag", "give_up_silent_databases", "route_to_forgotten_volumes"],
)
def test_story_detects_mutant(
    mutant: mutants.Mutant, story: Callable[[stories.StoryRecorder], None], noticed: str
) -> None:
    with mutants.apply_mutant(mutant), pytest.raises(AssertionError, match=noticed):
        stories.run_story(story)
