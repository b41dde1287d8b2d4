"""Keep the loops that affect the outside world from running in a recovery drill."""

from __future__ import annotations

import asyncio

from reconciler.ledger.replicated_state import Ledger
from reconciler.util.containment import FailureTracker, SupervisedLoop, supervise


async def supervise_as_drill_allows(
    ledger: Ledger, loop: SupervisedLoop, tracker: FailureTracker, delay_s: float = 1.0
) -> None:
    """Supervise a loop. Unless it may run in a drill, stop it for good once the cluster is one."""
    if loop.in_drill:
        await supervise(loop, tracker, delay_s)
    elif not ledger.state.drill:
        async with asyncio.TaskGroup() as group:
            running = group.create_task(supervise(loop, tracker, delay_s))
            await ledger.wait_until(lambda state: state.drill or running.done())
            running.cancel()
