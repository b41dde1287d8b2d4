"""Restore the usual OOM score of a new replica once it gets traffic."""

from __future__ import annotations

import asyncio
import contextlib

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.containerd.client import ContainerdClient, ContainerRuntimeError
from reconciler.executor.containerd.oom_scores import restore_oom_score
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.serving import has_taken_over
from reconciler.util.containment import contain

RETRY_DELAY_S = 1.0


async def restore_oom_scores_after_switches(
    ledger: Ledger, supervisor: AllocSupervisor, client: ContainerdClient
) -> None:
    """Run until cancelled. The start requests are on disk, so a new agent repeats the work."""
    restored: set[str] = set()
    while True:
        state = ledger.state
        due = {
            request.alloc
            for request in supervisor.list_running_requests()
            if request.yields_memory
            if (alloc := state.allocations.get(request.alloc)) and has_taken_over(alloc)
        }
        restored &= due
        for alloc_id in sorted(due - restored):
            # An outage of containerd is reported elsewhere.
            with contain("container", alloc_id), contextlib.suppress(ContainerRuntimeError):
                await restore_oom_score(client, alloc_id)
                restored.add(alloc_id)
        if restored == due:
            await ledger.wait_for_change(state)
        else:
            await asyncio.sleep(RETRY_DELAY_S)
