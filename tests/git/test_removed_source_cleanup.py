"""The leader releases the resources that still belong to a removed source."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_sources import RELEASE_ORPHANS_FORMAT
from reconciler.git.sources.removed_source_cleanup import release_orphans_loop
from tests.executor.leader.restore_requests import register
from tests.executor.virtual_time import enable_virtual_time
from tests.fsm.cluster_with_source import SSH_URL, make_cluster_with_source
from tests.support.fake_replica import memory_ledger


async def test_alarm_of_a_removed_source_is_released_once_after_the_last_node_is_upgraded() -> None:
    enable_virtual_time()
    machine = make_cluster_with_source(SSH_URL)
    assert not machine.submit(c.RemoveSource("app"))
    old_node = replace(machine.state.nodes["node-1"], format=RELEASE_ORPHANS_FORMAT - 1)
    ledger, replica = memory_ledger()
    replica.machine.state = replace(machine.state, index=0, nodes={"node-1": old_node})
    replica.stop_after = 2  # the upgrade and the release
    loop = asyncio.create_task(release_orphans_loop(ledger))
    await asyncio.wait([loop], timeout=1)  # of virtual time
    assert not replica.entries
    await ledger.propose_command(register(1))
    await asyncio.wait([loop], timeout=1)
    assert (ledger.state.alarms["team"].owner, loop.done()) == ("manual", False)
    loop.cancel()
