"""Read what the rules for hotfixes and unchanged builds need from the repositories of sources."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from reconciler.errors import Unavailable
from reconciler.fsm.state_records import Source
from reconciler.git.reader.reader_messages import (
    NO_RULES,
    CommitManifests,
    ListBuildContext,
    RepositoryUnreachable,
)
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.source_repositories import ReadSecret, SourceRepositories
from reconciler.git.sources.tag_poller import TagPoller
from reconciler.ledger.replicated_state import Ledger
from reconciler.oci.build_context import BuildContextEntry


class HotfixRepositories:
    """Reads commits for admission. A method raises Unavailable if a retry may succeed, and another
    MillError if it cannot.
    """

    def __init__(self, ledger: Ledger, poller: RepositoryPoller, read_secret: ReadSecret) -> None:
        self._poller = poller
        self._repositories = SourceRepositories(poller.poll, read_secret, TagPoller(ledger, poller))

    async def find_head(self, source: Source) -> str:
        """Return the commit that a source's branch or tag is at now, or "" if it cannot be read."""
        return await self._repositories.find_head(source)

    async def read_commit(
        self, source: Source, commit: str, variables: Mapping[str, str]
    ) -> CommitManifests:
        source = replace(source, variables=tuple(variables.items()))
        return await self._repositories.read_commit(
            source, "", commit, self._poller.read_commit, NO_RULES
        )

    async def list_files(
        self,
        source: Source,
        commit: str,
        variables: Mapping[str, str],
        content: str,
        *,
        with_markers: bool = False,
    ) -> list[BuildContextEntry]:
        """Return the entries of a commit's build context with the hash `content`."""
        location, credentials = self._repositories.locate(source)
        query = ListBuildContext(
            location=location,
            credentials=credentials,
            branch=source.branch,
            commit=commit,
            path=source.path,
            variables=dict(variables),
            folder=content,
            with_markers=with_markers,
        )
        return await self._poller.list_build_context(query)

    async def list_commits_between(self, source: Source, old: str, new: str) -> tuple[str, ...]:
        """Return the newest commits that `new` has added to `old`, or none after a force push."""
        location, credentials = self._repositories.locate(source)
        history = _require_reached(
            await self._poller.list_commits_between(location, source.branch, old, new, credentials)
        )
        return () if history.is_diverged else history.commits

    async def is_ancestor(self, source: Source, ancestor: str, descendant: str) -> bool:
        location, credentials = self._repositories.locate(source)
        return _require_reached(
            await self._poller.is_ancestor(
                location, source.branch, ancestor, descendant, credentials=credentials
            )
        )


def _require_reached[Result](result: Result | RepositoryUnreachable) -> Result:
    if isinstance(result, RepositoryUnreachable):
        raise Unavailable(result.reason)
    return result
