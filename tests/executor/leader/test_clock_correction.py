"""The leader takes its time from the majority of the nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.executor.leader.clock_correction import MajorityClock
from reconciler.util.clock import RealClock
from tests.executor.world import world
from tests.support.wait import wait_until

DAY_MS = 86_400_000


@pytest.mark.parametrize(("nodes", "expected_days"), [(3, -30), (2, 0)])
async def test_leader_is_outvoted_by_two_other_clocks_but_not_by_one(
    tmp_path: Path, nodes: int, expected_days: int
) -> None:
    async with world(tmp_path, nodes=nodes, wired=False) as cluster:
        agents, real = cluster.links, RealClock()
        for node in list(cluster.nodes.values())[1:]:
            node.clock.step_ms = -30 * DAY_MS
            node.server.send_heartbeat()
        await wait_until(lambda: 0 < (agents.cluster_time_ms() or 0) < real.wall_ms() - DAY_MS)
        offset_ms = MajorityClock(lambda: agents).wall_ms() - real.wall_ms()
        assert round(offset_ms / DAY_MS) == expected_days
