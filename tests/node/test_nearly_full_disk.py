"""A nearly full disk raises its alarm only if the cleanup does not end that."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.alarms.resource_rules import evaluate_resource_alarms
from reconciler.fsm.state import State
from reconciler.node.config import NodeConfig
from reconciler.node.resources import monitor
from tests.node.node_config import config  # noqa: F401

GIB = 1 << 30


@pytest.mark.parametrize(
    ("total_gib", "free_gib", "is_building", "has_alarm"),
    [
        (40, [6, 6, 6], False, True),
        (40, [6, 6, 7], False, True),
        (400, [19, 19, 21], False, True),
        (400, [21, 21, 21], False, False),
        (40, [5, 6, 7], False, False),
        (40, [6, 6, 9], False, False),
        (40, [6, 6, 6], True, False),
        (1000, [30, 30, 30], False, False),
    ],
)
async def test_alarm_names_the_largest_users_once_no_more_space_is_freed(
    config: NodeConfig,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    total_gib: int,
    free_gib: list[int],
    is_building: bool,
    has_alarm: bool,
) -> None:
    config = replace(config, runc_root=str(Path(config.data, "containerd/runc")))
    polls = 0

    def get_state() -> State:
        nonlocal polls
        polls += 1
        return State()

    def statvfs(_path: object) -> os.statvfs_result:
        free = free_gib[min(polls, len(free_gib)) - 1]
        return os.statvfs_result((GIB, GIB, total_gib, free, free, 0, 0, 0, 0, 255))

    async def wait_for_next_poll(_interval_s: float) -> None:
        if polls == len(free_gib):
            finished.set()
            await asyncio.Event().wait()

    finished = asyncio.Event()
    monkeypatch.setattr(os, "statvfs", statvfs)
    monkeypatch.setattr(monitor, "sleep_until_next_tick", wait_for_next_poll)
    monkeypatch.setattr(monitor, "SLOW_READ_WAIT_S", 60)
    resources = monitor.ResourceMonitor(config, get_state, tuple, lambda: is_building)
    async with asyncio.TaskGroup() as group:
        loop = group.create_task(resources.run(None))
        await finished.wait()
        loop.cancel()
    alarms = evaluate_resource_alarms(State(), "node-1", resources.report())
    own = [alarm for alarm in alarms if alarm.id == "disk:node-1"]
    assert [alarm.severity for alarm in own] == ["soon"] * has_alarm
    assert all(
        "is nearly full" in alarm.summary and "; largest: " in alarm.summary for alarm in own
    )
