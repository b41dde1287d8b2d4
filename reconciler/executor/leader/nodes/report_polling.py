"""Wait for a condition on the reports of all agents, at a cost that is linear in their number."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from reconciler.executor.leader.agent_connections import AgentPool

DEBOUNCE_S = 0.05
"""Every node sends a heartbeat after a change of the state. Checking all nodes after each of those
heartbeats would take quadratic time.
"""
MIN_DEBOUNCED_NODES = 8
"""In a smaller cluster, the check costs less than the timer that would save it."""


async def wait_until_reported(agents: AgentPool, predicate: Callable[[], bool]) -> None:
    """Wait, without a timeout, until `predicate` is true. Check it once per burst of reports."""
    while True:
        next_report = agents.event_for_next_report
        if predicate():
            return
        await next_report.wait()
        if len(agents.all_connections()) >= MIN_DEBOUNCED_NODES:
            await asyncio.sleep(DEBOUNCE_S)
