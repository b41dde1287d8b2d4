"""Read the repositories of sources, with their credentials."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Protocol, assert_never

import msgspec

from reconciler.errors import MillError, NotFound, Unavailable, Unprocessable
from reconciler.fsm.secret_encryption import deploy_key_secret_name
from reconciler.fsm.state_records import Source
from reconciler.git.reader.reader_messages import (
    NO_RULES,
    BranchOrPathMissing,
    BranchUnchanged,
    CommitHistory,
    CommitManifests,
    CommitRejected,
    PollResult,
    ReadRules,
    RepositoryUnreachable,
)
from reconciler.git.repository_url import (
    TAG_REF_PREFIX,
    GitCredentials,
    GitLocation,
    parse_credentials,
    parse_location,
)
from reconciler.git.sources.tag_poller import TagPoller
from reconciler.git.ssh_keys import normalize_private_key
from reconciler.git.tag_selection import resolve_followed_ref
from reconciler.plan.releases.obstacle_effects import format_error_with_hint

FIND_HEAD_TIMEOUT_S = 5.0
"""A user waits for the answer, and must be able to resume a source while its forge is down."""

ListCommitsCallback = Callable[
    [GitLocation, str, str, str, GitCredentials | None],
    Awaitable[CommitHistory | RepositoryUnreachable],
]
"""The signature of `RepositoryPoller.list_commits_between`."""


class ReadCommitCallback(Protocol):
    """A callback that reads one commit, such as `RepositoryPoller.read_commit`."""

    async def __call__(
        self,
        location: GitLocation,
        branch: str,
        path: str,
        commit: str = "",
        *,
        credentials: GitCredentials | None = None,
        deadline_s: float = 60.0,
        rules: ReadRules = NO_RULES,
    ) -> PollResult:
        """Read a commit, or the head of any branch."""
        ...


class PollBranchCallback(Protocol):
    """A callback that polls a branch, such as `RepositoryPoller.poll`."""

    async def __call__(
        self,
        location: GitLocation,
        branch: str,
        path: str,
        last: str,
        *,
        credentials: GitCredentials | None = None,
        deadline_s: float = 60.0,
        rules: ReadRules = NO_RULES,
    ) -> PollResult:
        """Read the head of the branch, unless it is still the commit `last`."""
        ...


LocateRepository = Callable[[Source], tuple[GitLocation, GitCredentials | None]]
"""A callback that returns a source's repository and its credentials, or raises MillError."""


class CommitHistoryReader(Protocol):
    """The methods of `RepositoryPoller` that read commits other than the head of a branch."""

    async def read_commit(
        self,
        location: GitLocation,
        branch: str,
        path: str,
        commit: str = "",
        *,
        credentials: GitCredentials | None = None,
        rules: ReadRules = ...,
    ) -> PollResult:
        """Read the manifests of a commit."""
        ...

    async def is_ancestor(
        self,
        location: GitLocation,
        branch: str,
        ancestor: str,
        descendant: str,
        *,
        credentials: GitCredentials | None = None,
        in_background: bool = False,
    ) -> bool | RepositoryUnreachable:
        """Return whether `descendant` is known to descend from `ancestor`."""
        ...

    async def list_earlier_commits(
        self,
        location: GitLocation,
        branch: str,
        commit: str,
        limit: int,
        *,
        credentials: GitCredentials | None = None,
        in_background: bool = False,
    ) -> tuple[str, ...] | RepositoryUnreachable:
        """Return up to `limit` commits before `commit` on its branch, newest first."""
        ...

    async def list_commits_between(
        self,
        location: GitLocation,
        branch: str,
        since: str,
        commit: str,
        credentials: GitCredentials | None,
    ) -> CommitHistory | RepositoryUnreachable:
        """Describe the commits that `commit` has and `since` lacks, newest first."""
        ...

    async def list_files(
        self,
        location: GitLocation,
        branch: str,
        commit: str,
        directories: tuple[str, ...],
        *,
        pipeline: str = "",
        credentials: GitCredentials | None = None,
    ) -> tuple[str, ...] | RepositoryUnreachable:
        """Return the paths of a commit's files below some directories: see `ListFiles`."""
        ...


ReadSecret = Callable[[str], str | None]
"""A callback that returns a secret's plaintext value by name, or None if it does not exist."""


class SourceRepositories:
    """Reads the branch or the tags that a source follows."""

    def __init__(
        self, poll_branch: PollBranchCallback, read_secret: ReadSecret, tag_poller: TagPoller | None
    ) -> None:
        self._poll_branch = poll_branch
        self.read_secret = read_secret
        self._tag_poller = tag_poller

    def locate(self, source: Source) -> tuple[GitLocation, GitCredentials | None]:
        """Return a source's repository and its credentials. Raises MillError if one is invalid."""
        location = parse_location(source.url)
        return location, load_source_credentials(source, location, self.read_secret)

    async def poll(self, source: Source, last: str) -> PollResult:
        """Read the head of the source's branch, unless it is still the commit `last`."""
        try:
            location, credentials = self.locate(source)
        except MillError as error:
            return CommitRejected(format_error_with_hint(error))
        if source.history_changed:  # another branch or repository is not a force push
            source = msgspec.structs.replace(source, no_rewrites=False, head="")
        if source.tags:
            assert self._tag_poller is not None, "a controller for tag sources needs a tag poller"
            return await self._tag_poller.poll(source, location, credentials, last)
        return await self._poll_branch(
            location,
            source.branch,
            source.path,
            last,
            credentials=credentials,
            rules=ReadRules(
                since=source.applied if source.no_rewrites else source.head,
                linear=source.no_rewrites,
                signers=source.require_signed,
                variables=dict(source.variables),
            ),
        )

    async def find_head(self, source: Source) -> str:
        """Return the commit that a source's branch or tag is at now, or "" if it cannot be read."""
        with contextlib.suppress(MillError, TimeoutError):
            async with asyncio.timeout(FIND_HEAD_TIMEOUT_S):
                if source.tags and self._tag_poller:  # unlike `poll`, this does not record the tag
                    tag = await self._tag_poller.find_next_tag(source, *self.locate(source))
                    return tag.commit if tag else ""
                match await self.poll(source, source.head):
                    case CommitManifests(head) | BranchUnchanged(head):
                        return head
                    case BranchOrPathMissing(_, head) | CommitRejected(_, head):
                        return head
                    case RepositoryUnreachable():
                        return ""
        return ""

    async def read_commit(
        self,
        source: Source,
        branch: str,
        commit: str,
        reader: ReadCommitCallback,
        rules: ReadRules,
    ) -> CommitManifests:
        """Read a commit, or the head of any branch, from a source's repository. Raises NotFound,
        Unprocessable or Unavailable on failure.
        """
        location, credentials = self.locate(source)
        if source.tags and not branch:
            tag = None
            if self._tag_poller and not commit:  # a tag may have been pushed since the last poll
                tag = await self._tag_poller.find_next_tag(source, location, credentials)
            branch, commit = (
                (TAG_REF_PREFIX + tag.name, tag.commit)
                if tag
                else resolve_followed_ref(source, commit)
            )
        poll_result = await reader(
            location,
            branch or source.branch,
            source.path,
            commit,
            credentials=credentials,
            rules=msgspec.structs.replace(rules, variables=dict(source.variables)),
        )
        match poll_result:
            case CommitManifests():
                return poll_result
            case BranchOrPathMissing(reason):
                raise NotFound(reason)
            case CommitRejected(reason):
                raise Unprocessable(reason)
            case RepositoryUnreachable(reason):
                raise Unavailable(reason)
            case BranchUnchanged():
                raise AssertionError(
                    "internal error: reading a new commit reported an unchanged branch"
                )
            case _:
                assert_never(poll_result)


def load_source_credentials(
    source: Source, location: GitLocation, read_secret: ReadSecret
) -> GitCredentials | None:
    """Return the credentials for a source's repository, or None if it needs none. Raises NotFound
    if its secret is missing.
    """
    if location.kind == "ssh":
        key = read_secret(source.secret_ref or deploy_key_secret_name(source.name))
        if key is None:
            raise NotFound(
                f"the source's key {source.secret_ref or deploy_key_secret_name(source.name)} does "
                "not exist",
                hint=f"generate a new key with: mill git set {source.name} --secret-ref ''",
            )
        return GitCredentials(
            private_key=normalize_private_key(key), known_hosts=source.known_hosts
        )
    if not source.secret_ref:
        return None
    value = read_secret(source.secret_ref)
    if value is None:
        raise NotFound(
            f"the source's secret {source.secret_ref} does not exist",
            hint=f"create it with: mill secret set {source.secret_ref}",
        )
    return parse_credentials(value, location)
