"""The leader releases the resources that still belong to a removed source."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.git.sources.removed_source_cleanup import release_orphans_loop
from tests.executor.virtual_time import enable_virtual_time
from tests.fsm.cluster_with_source import SSH_URL, make_cluster_with_source
from tests.support.fake_replica import memory_ledger


async def test_alarm_of_a_removed_source_is_released_once() -> None:
    enable_virtual_time()
    machine = make_cluster_with_source(SSH_URL)
    assert not machine.submit(c.RemoveSource("app"))
    ledger, replica = memory_ledger()
    replica.machine.state = replace(machine.state, index=0)
    replica.stop_after = 1
    loop = asyncio.create_task(release_orphans_loop(ledger))
    await asyncio.wait([loop], timeout=1)  # of virtual time
    assert (ledger.state.alarms["team"].owner, loop.done()) == ("manual", False)
    loop.cancel()
