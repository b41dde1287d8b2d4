"""Find out whether a source's live commit includes a commit that a client has named."""

from __future__ import annotations

import asyncio
from functools import partial

from reconciler.git.reader.reader_messages import GitTarget, RepositoryUnreachable
from reconciler.git.sources.source_repositories import CommitHistoryReader

MAX_RECENT_COMMITS = 100
"""How many commits before the live one an abbreviated id is compared with."""
MAX_LOOKUPS = 128
_FULL_ID_CHARS = 40


class AncestorLookups:
    """Runs one lookup at a time for each pair of commits, and caches every definite result.

    A commit that the server lacks costs several fetches, and a waiting client repeats its request.
    """

    def __init__(self, reader: CommitHistoryReader) -> None:
        self._reader = reader
        self._running: dict[tuple[GitTarget, str], asyncio.Task[str | None]] = {}
        self._results: dict[tuple[GitTarget, str], str] = {}

    async def find(self, live: GitTarget, commit: str) -> str | None:
        """Return the full id of `commit` if `live` descends from it, "" if it does not, and None if
        the repository cannot be read now.
        """
        key = (live, commit)
        if key in self._results:
            return self._results[key]
        if key not in self._running:
            if len(self._running) >= MAX_LOOKUPS:
                return None
            self._running[key] = asyncio.create_task(self._read_and_remember(live, commit))
        return await asyncio.shield(self._running[key])

    async def _read_and_remember(self, live: GitTarget, commit: str) -> str | None:
        try:
            result = await self._read(live, commit)
        finally:
            del self._running[live, commit]
        if result is not None:
            self._results[live, commit] = result
            if len(self._results) > MAX_LOOKUPS:
                del self._results[next(iter(self._results))]
        return result

    async def _read(self, live: GitTarget, commit: str) -> str | None:
        recent = await self._reader.list_earlier_commits(
            live.location,
            live.branch,
            live.commit,
            MAX_RECENT_COMMITS,
            credentials=live.credentials,
            in_background=True,
        )
        if isinstance(recent, RepositoryUnreachable):
            return None
        match = next((item for item in recent if item.startswith(commit)), "")
        if match or len(commit) < _FULL_ID_CHARS:
            return match
        check = partial(
            self._reader.is_ancestor,
            live.location,
            live.branch,
            credentials=live.credentials,
            in_background=True,
        )
        # Ruling out an ancestor takes the whole history, so first check whether `commit` is newer.
        # An unknown commit and an outage both fail that check; the second check tells them apart.
        if await check(live.commit, commit) is True:
            return ""
        is_ancestor = await check(commit, live.commit)
        if isinstance(is_ancestor, RepositoryUnreachable):
            return None
        return commit if is_ancestor else ""
