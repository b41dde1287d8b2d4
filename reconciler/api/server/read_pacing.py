"""Keep a flood of read requests from starving a node's other work.

The event loop runs everything that is ready before it polls again. With hundreds of reads in
progress, each step of a probe, a deploy or a heartbeat would wait for all of them. So reads take
turns, and each sees the state as of its turn. None is refused here, but a follower responds with
503 if a read that it forwarded waits too long.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable

MAX_CONCURRENT_READS = 8
"""A read takes a few milliseconds."""
MAX_TURN_S = 0.05
"""How long a read counts against the concurrency limit. A slower read keeps running but frees its
slot, because it may be waiting for another node or another read.
"""
FLOOD_READS = 32
"""If more reads than this are waiting, they are throttled during writes and deploys."""
MAX_PAUSE_S = 0.02
"""The longest pause between throttled reads. With MAX_TURN_S, it allows at least 14 per second."""


class ReadPacer:
    """Limits the reads in progress. Waiting reads of different kinds alternate, so that a flood
    does not delay the few reads that a push or a deploy needs.

    While reads are throttled, they run one at a time. Each is followed by a pause as long as the
    read, up to MAX_PAUSE_S.
    """

    def __init__(self, is_deploying: Callable[[], bool]) -> None:
        self._is_deploying = is_deploying
        self._queues: dict[Hashable, deque[asyncio.Future[None]]] = {}
        self._waiting = 0
        self._reads = 0
        self._writes = 0

    @contextlib.asynccontextmanager
    async def track_write(self) -> AsyncIterator[None]:
        self._writes += 1
        try:
            yield
        finally:
            self._writes -= 1

    @contextlib.asynccontextmanager
    async def take_turn(self, kind: Hashable) -> AsyncIterator[None]:
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[None] = loop.create_future()
        self._queues.setdefault(kind, deque()).append(turn)
        self._waiting += 1
        self._start_turns()
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self._release_turn()
            raise
        started_at = loop.time()

        def end_turn() -> None:
            if not deadline.cancelled():
                deadline.cancel()
                pause_s = min(loop.time() - started_at, MAX_PAUSE_S) if self._must_yield() else 0
                loop.call_later(pause_s, self._release_turn)

        deadline: asyncio.TimerHandle = loop.call_later(MAX_TURN_S, end_turn)
        try:
            yield
        finally:
            end_turn()

    def _must_yield(self) -> bool:
        return self._waiting > FLOOD_READS and (self._writes > 0 or self._is_deploying())

    def _release_turn(self) -> None:
        self._reads -= 1
        self._start_turns()

    def _start_turns(self) -> None:
        limit = 1 if self._must_yield() else MAX_CONCURRENT_READS
        while self._queues and self._reads < limit:
            kind = next(iter(self._queues))
            queue = self._queues.pop(kind)
            turn = queue.popleft()
            self._waiting -= 1
            if queue:
                self._queues[kind] = queue
            if not turn.cancelled():
                self._reads += 1
                turn.set_result(None)
