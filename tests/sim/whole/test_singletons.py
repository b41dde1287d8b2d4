"""A singleton fails over if its node is isolated or killed, and duplicate instances
are detected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from reconciler.executor.agent.alloc_supervisor import SingletonLease
from tests.sim.invariants import InvariantViolationError
from tests.sim.whole import stories
from tests.sim.whole.helpers import isolate_node
from tests.sim.whole.users import service
from tests.sim.whole.world import SimClusterNode

pytestmark = pytest.mark.slow


def kill_node(recorder: stories.StoryRecorder, node: SimClusterNode) -> None:
    recorder.world.kill(node)


def make_failover_story(
    fault: Callable[[stories.StoryRecorder, SimClusterNode], None],
) -> Callable[[stories.StoryRecorder], None]:
    """Return a story that waits for the singleton to run elsewhere. The invariants check every
    start.
    """

    def story(recorder: stories.StoryRecorder) -> None:
        # Without a volume, because a service with data waits for that data's machine.
        recorder.deploy("clock is deployed", service("clock", volumes=()))
        recorder.wait_for_deploys()
        state = recorder.world.cluster_invariants.newest
        (alloc,) = [a for a in state.allocations.values() if a.live]
        fault(recorder, recorder.world.all_nodes[alloc.node])
        recorder.until(
            lambda: any(
                a.live and a.status == "healthy" and a.node != alloc.node
                for a in recorder.world.cluster_invariants.newest.allocations.values()
            )
        )

    return story


@pytest.mark.parametrize("harm", [isolate_node, kill_node])
def test_singleton_fails_over_and_never_runs_twice(
    harm: Callable[[stories.StoryRecorder, SimClusterNode], None],
) -> None:
    stories.run_story(make_failover_story(harm))


def test_singleton_that_ignores_its_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(_self: SingletonLease) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(SingletonLease, "wait_until_expired", never)
    monkeypatch.setattr("tests.sim.whole.containers.KILL_DELAY_S", float("inf"))
    with pytest.raises(InvariantViolationError, match="while clock-000001 runs on"):
        stories.run_story(make_failover_story(isolate_node))
