"""Helpers that several test modules share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from reconciler.errors import MillError, Unavailable
from tests.sim.whole import stories
from tests.sim.whole.process import SimProcess
from tests.sim.whole.stories import StoryRecorder
from tests.sim.whole.world import SimClusterNode

RETRIES = 500
"""Each takes at least one step of the simulation, so they outlast an election."""
Request = Callable[[SimProcess], Awaitable[object]]


def send(recorder: StoryRecorder, request: Request) -> MillError | None:
    """Send a request to the leader, and return its error, if any."""

    async def run(process: SimProcess) -> MillError | None:
        try:
            await request(process)
        except MillError as error:
            return error
        return None

    for _ in range(RETRIES):
        process = recorder.wait_for_leader().process
        assert process is not None
        task = process.loop.create_task(run(process))
        recorder.until(task.done)
        if not isinstance(task.result(), Unavailable):
            return task.result()
    raise AssertionError("no leader answered")


def isolate_node(recorder: stories.StoryRecorder, node: SimClusterNode) -> None:
    for other in recorder.world.all_nodes.values():
        for direction in ((node.name, other.name), (other.name, node.name)):
            if other is not node:
                recorder.world.cut(*direction)
                recorder.world.streams.cut.add(direction)
