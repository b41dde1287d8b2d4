"""Remember the commits between a source's live commit and its head, which only git can list."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from reconciler.errors import MillError
from reconciler.git.reader.reader_messages import CommitHistory

READ_WAIT_S = 2.0
"""A read continues after this time, and a later request gets its result."""
RETRY_DELAY_S = 60.0
"""The time after which a read that failed is repeated."""
MAX_RUNNING_READS = 4
"""Each read fetches from a repository, and shares the readers with deploys."""


class CommitRange(NamedTuple):
    """The commits that `head` has and `live` lacks, in the repository of `source`."""

    source: str
    live: str
    head: str


class _Read(NamedTuple):
    started_s: float
    task: asyncio.Task[CommitHistory | None]


ReadCommitLog = Callable[[], Awaitable[CommitHistory | None]]


class CommitLogCache:
    """Reads each range once. It keeps only the ranges of the latest request."""

    def __init__(self) -> None:
        self._reads: dict[CommitRange, _Read] = {}

    async def read(
        self, readers: Mapping[CommitRange, ReadCommitLog]
    ) -> dict[CommitRange, CommitHistory]:
        """Return the logs that are known, or that can be read within `READ_WAIT_S`."""
        now_s = asyncio.get_running_loop().time()
        reads = self._reads = {
            key: read
            for key, read in self._reads.items()
            if not read.task.done()
            or (key in readers and (_get_log(read) or now_s < read.started_s + RETRY_DELAY_S))
        }
        room = MAX_RUNNING_READS - sum(not read.task.done() for read in reads.values())
        for key in [key for key in readers if key not in reads][:room]:
            reads[key] = _Read(now_s, asyncio.create_task(_read_or_give_up(readers[key])))
        running = [read for read in reads.values() if not read.task.done()]
        wait_s = max((read.started_s + READ_WAIT_S - now_s for read in running), default=0)
        if wait_s > 0:
            await asyncio.wait([read.task for read in running], timeout=wait_s)
        return {key: log for key, read in reads.items() if (log := _get_log(read))}


def _get_log(read: _Read) -> CommitHistory | None:
    task = read.task
    return task.result() if task.done() and not task.cancelled() and not task.exception() else None


async def _read_or_give_up(reader: ReadCommitLog) -> CommitHistory | None:
    try:
        return await reader()
    except MillError:  # The source's own status says why its repository cannot be read.
        return None
