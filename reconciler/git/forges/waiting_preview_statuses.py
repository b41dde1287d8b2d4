"""Report to the forge that a branch has no preview, because the limit of previews is reached."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import structlog
from msgspec.structs import replace

from reconciler.fsm.state_records import Source
from reconciler.git.forges.commit_status_reporter import (
    MAX_RETRY_DELAY_S,
    RETRY_DELAY_S,
    CommitStatus,
    send_status_once,
)
from reconciler.util.containment import await_contained

log = structlog.get_logger()

MAX_WAITING_STATUSES = 50
"""A repository may have thousands of branches, and each new leader sends their statuses again."""


class WaitingPreviewStatuses:
    """Sends one status for each waiting commit of a source, without blocking its previews.

    A status has the name of the future preview, whose own statuses then replace it.
    """

    def __init__(self) -> None:
        self._waiting: Sequence[tuple[str, str]] = ()
        self._sent: set[tuple[str, str]] = set()
        self._failures: dict[tuple[str, str], int] = {}
        self._task: asyncio.Task[object] | None = None

    def update(
        self,
        group: asyncio.TaskGroup,
        source: Source,
        token: str,
        waiting: Sequence[tuple[str, str]],
    ) -> None:
        """Set the names and commits of the waiting previews, newest first, and report new ones."""
        self._waiting = waiting[:MAX_WAITING_STATUSES]
        self._sent &= set(waiting)
        self._failures = {item: self._failures.get(item, 0) for item in self._waiting}
        if self._task is None or self._task.done():
            sending = await_contained("source", source.name, self._send(source, token))
            self._task = group.create_task(sending)

    async def _send(self, source: Source, token: str) -> None:
        reason = f"no preview yet: waiting for a free place (see: mill git previews {source.name})"
        while unsent := [item for item in self._waiting if item not in self._sent]:
            item = min(unsent, key=self._failures.__getitem__)
            name, commit = item
            status = CommitStatus(commit, "no_preview", reason)
            if error := await send_status_once(replace(source, name=name), status, token):
                log.warning("status_refused", source=source.name, reason=error)
                self._failures[item] = self._failures.get(item, 0) + 1
                delay_s = RETRY_DELAY_S * sum(self._failures.values()) ** 2
                await asyncio.sleep(min(delay_s, MAX_RETRY_DELAY_S))
                return  # the next poll continues, with the current token
            self._sent.add(item)
