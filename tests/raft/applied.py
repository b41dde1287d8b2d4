"""Wait for a replica to apply an entry without polling, so that tests can time the wait."""

from __future__ import annotations

import asyncio

from reconciler.raft.async_replica import RaftReplica


async def wait_applied(replica: RaftReplica, index: int, timeout_s: float) -> None:
    applied = asyncio.Event()
    replica.add_applied_callback(lambda _index: applied.set())
    async with asyncio.timeout(timeout_s):
        while replica.applied_index < index:
            applied.clear()
            await applied.wait()
