"""Let a task run start only while the leader still wants it.

A start request can be arbitrarily old when the agent acts on it: it may have waited in the socket
of a frozen agent, or for a dependency. By then the leader may have given the run up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from reconciler.executor.rpc.messages import StartPermit, StartPermitQuery
from reconciler.util.asyncio_helpers import completes_within

PERMIT_VALIDITY_S = 5.0
"""How long a permit is valid, from the time of its query. The query shows that the node is up, and
the leader marks it down 15 s later at the earliest. So a permitted start happens before that.
"""
QUERY_INTERVAL_S = 1.0


class StartPermits:
    """Requests permits from the leader, one allocation at a time."""

    def __init__(self, send: Callable[[StartPermitQuery], None], now: Callable[[], float]) -> None:
        self._send = send
        self._now = now
        self._waiting: dict[str, asyncio.Event] = {}
        self._queried_at: dict[str, float] = {}

    async def wait_for_permit(self, alloc: str) -> None:
        """Query the leader until it permits the start. Without a leader, this does not return."""
        granted = self._waiting[alloc] = asyncio.Event()
        try:
            while not granted.is_set():
                self._send(StartPermitQuery(alloc, self._now()))
                await completes_within(QUERY_INTERVAL_S, granted.wait())
        finally:
            if self._waiting.get(alloc) is granted:
                del self._waiting[alloc]

    def grant(self, permit: StartPermit) -> None:
        """Accept the leader's response to a query."""
        if granted := self._waiting.get(permit.alloc):
            self._queried_at[permit.alloc] = permit.queried_at_s
            granted.set()

    def use_permit(self, alloc: str) -> bool:
        """Discard the allocation's permit, and return True if it was still valid."""
        return self._now() - self._queried_at.pop(alloc, float("-inf")) < PERMIT_VALIDITY_S
