"""Record the progress of a large deploy in batches.

Each write to the Raft log wakes every node, which then updates Envoy, DNS and its NAT rules. While
many containers wait for their start, one such round per container takes processor time from them.
"""

from __future__ import annotations

import asyncio

import msgspec

from reconciler.executor.leader.alloc_status import AllocCondition

MIN_PENDING_STARTS = 8
"""With fewer containers waiting for their start, progress is recorded immediately."""
BATCH_INTERVAL_S = 0.5


class ProgressBatcher(msgspec.Struct):
    """Delays the progress of allocations while many others of the deploy have yet to start.

    The end of a deploy is never delayed, because its last containers have no such others.
    """

    _pending_starts: set[str] = msgspec.field(default_factory=set)
    _released: asyncio.Event | None = None
    _timer: asyncio.TimerHandle | None = None

    def record_condition(self, alloc_id: str, condition: AllocCondition) -> None:
        """Record an allocation's latest condition, and release the batch if few starts remain."""
        if condition in ("unheard", "coming"):
            self._pending_starts.add(alloc_id)
        else:
            self._pending_starts.discard(alloc_id)
        if len(self._pending_starts) < MIN_PENDING_STARTS:
            self._release()

    def join_batch(self) -> asyncio.Event | None:
        """Return an event that is set when the next batch is due, or None if few starts remain."""
        if len(self._pending_starts) < MIN_PENDING_STARTS:
            return None
        if self._released is None:
            self._released = asyncio.Event()
            self._timer = asyncio.get_running_loop().call_later(BATCH_INTERVAL_S, self._release)
        return self._released

    def _release(self) -> None:
        if self._released is not None and self._timer is not None:
            self._released.set()
            self._timer.cancel()
        self._released = self._timer = None
