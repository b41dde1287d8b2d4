"""The messages between the leader and its git reader processes. No I/O.

Jobs and replies travel over one socket as msgpack documents with a four-byte length prefix, so no
credential appears in an argument list or an environment.
"""

from __future__ import annotations

import struct
from typing import ClassVar, Literal, get_args

import msgspec

from reconciler.git.repository_url import HEAD, GitCredentials, GitLocation

MIB = 1 << 20


class GitReadLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The resource limits for one read of a repository. If one is exceeded, the source fails and
    its services keep running.

    `entries` counts visited tree entries, which rejects seven objects that expand to ten million
    paths. `memory_bytes` is the child's address space, which guards against decompression bombs.
    `head_s` is the timeout for reading a branch's head. `download_s` limits a query that outlasts
    its timeout because data keeps arriving.
    """

    files: int = 1_000
    file_bytes: int = 256 * 1024
    total_bytes: int = 2 * MIB
    entries: int = 500_000
    fetched_bytes: int = 256 * MIB
    cache_bytes: int = 2048 * MIB
    memory_bytes: int = 1024 * MIB
    cpu_s: int = 60
    head_s: float = 15.0
    download_s: float = 1800.0


class GitCacheSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The directory of a repository's cache, and the branches whose commits it keeps.

    `branch` is the query's branch, or "" if nothing follows it.
    """

    directory: str = ""
    branch: str = ""
    source_branches: tuple[str, ...] = ()
    preview_branches: tuple[str, ...] = ()

    @property
    def is_preview(self) -> bool:
        """True if only a preview follows the query's branch."""
        return self.branch in self.preview_branches


class ReadRules(msgspec.Struct, frozen=True, kw_only=True):
    """What a commit must satisfy to be read, and the variables that its file names may contain.

    `since`: the branch's head when it was last seen. A commit that does not descend from it is
    marked as a rewrite, or rejected if `linear` is set.
    `signers`: the keys allowed to sign the commit; "" requires no signature.
    """

    since: str = ""
    linear: bool = False
    signers: str = ""
    variables: dict[str, str] = {}


NO_RULES = ReadRules()


class BranchHead(msgspec.Struct, frozen=True, tag="head"):
    """The commit that a branch points to."""

    sha: str


class BranchUnchanged(msgspec.Struct, frozen=True, tag="unchanged"):
    """The branch has not moved since the last poll."""

    sha: str


class CommitManifests(msgspec.Struct, frozen=True, tag="commit"):
    """A commit's manifests by their path in the repository, with its sanitized author and subject.

    `rewrites` is the query's `since` if this commit is known not to descend from it.
    """

    sha: str
    files: dict[str, bytes]
    author: str = ""
    subject: str = ""
    rewrites: str = ""


class BranchOrPathMissing(msgspec.Struct, frozen=True, tag="missing"):
    """The reply that a git branch does not exist, or that its head commit lacks the manifest
    directory.

    `head` is "" if the branch does not exist.
    """

    reason: str
    head: str = ""


class RepositoryUnreachable(msgspec.Struct, frozen=True, tag="unreachable"):
    """The repository could not be queried. A retry may succeed, after at least `wait_s`."""

    reason: str
    wait_s: float = 0.0


class CommitRejected(msgspec.Struct, frozen=True, tag="refused"):
    """The commit `head` exists, but has forbidden content or exceeds a limit."""

    reason: str
    head: str = ""


class RefListing(msgspec.Struct, frozen=True, tag="refs"):
    """The reply that lists a git repository's refs, mapping each full ref name to its commit id.

    If no tag matches a query's pattern, `other_tag` is an example of the tags that exist.
    """

    commits: dict[str, str]
    other_tag: str = ""


class CommitTimestamps(msgspec.Struct, frozen=True, tag="times"):
    """The timestamps recorded in commits, in ms since the epoch, by commit id."""

    made_ms: dict[str, int]


class CommitSummary(msgspec.Struct, frozen=True):
    """A commit with its sanitized subject and author."""

    sha: str
    subject: str
    author: str
    is_revert: bool = False
    parents: tuple[str, ...] = ()


class CommitHistory(msgspec.Struct, frozen=True, tag="history"):
    """The ids of commits, newest first.

    Only the result of `ReadLog` has `summaries`. It `is_complete` if it has every new commit.
    """

    commits: tuple[str, ...]
    summaries: tuple[CommitSummary, ...] = ()
    is_complete: bool = False
    is_diverged: bool = False
    """The history is known to lack the commit `since`, as after a force push."""


class Ancestry(msgspec.Struct, frozen=True, tag="ancestry"):
    """Whether a commit is known to descend from another. It is not if the history is too long."""

    is_descendant: bool


class BuildContextFiles(msgspec.Struct, frozen=True, tag="context"):
    """The path, mode and git id of each file in a build context. A path need not be UTF-8."""

    files: list[tuple[bytes, int, str]]


class FilePaths(msgspec.Struct, frozen=True, tag="paths"):
    """The paths of some files in a commit."""

    paths: tuple[str, ...]


class SharedPollResults(msgspec.Struct, frozen=True, tag="shared"):
    """The results of a `SharedPoll`, in the order of its queries."""

    results: tuple[GitQueryResult, ...]


PollResult = (
    BranchUnchanged | CommitManifests | BranchOrPathMissing | RepositoryUnreachable | CommitRejected
)
GitQueryResult = (
    BranchHead
    | CommitManifests
    | BranchOrPathMissing
    | RepositoryUnreachable
    | CommitRejected
    | RefListing
    | CommitTimestamps
    | CommitHistory
    | Ancestry
    | BuildContextFiles
    | FilePaths
    | SharedPollResults
)

ReaderMode = Literal["heads", "commit"]
"""`heads`: the long-lived reader, which only lists refs. `commit`: a reader for one repository."""


class GitTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A repository, and in it `commit`, or else the head of `branch`."""

    location: GitLocation
    credentials: GitCredentials | None = None
    branch: str = HEAD
    commit: str = ""


class GitQuery[R: GitQueryResult](GitTarget, frozen=True, kw_only=True, tag=True):
    """An operation of a reader process. Its result is `R` or `RepositoryUnreachable`."""

    mode: ClassVar[ReaderMode] = "commit"
    cache: GitCacheSettings = GitCacheSettings()

    def check_result(self, result: GitQueryResult) -> R | RepositoryUnreachable:
        """Return a reader's result with this query's type."""
        expected: type[R] = get_args(self.__orig_bases__[0])[0]  # type: ignore[attr-defined]
        assert isinstance(result, (expected, RepositoryUnreachable)), (
            f"internal error: {type(self).__name__} returned {type(result).__name__}"
        )
        return result


class ReadHead(GitQuery[BranchHead | BranchOrPathMissing], frozen=True, kw_only=True):
    """Read the id of a branch's head."""

    mode = "heads"


class ListRefs(GitQuery[RefListing], frozen=True, kw_only=True):
    """List the refs whose full names start with one of `prefixes`."""

    mode = "heads"
    prefixes: tuple[str, ...]


class FindHighestTag(GitQuery[RefListing], frozen=True, kw_only=True):
    """List only the highest tag that matches `pattern`."""

    mode = "heads"
    pattern: str


RefQuery = ReadHead | ListRefs | FindHighestTag


class SharedPoll(GitQuery[SharedPollResults], frozen=True, kw_only=True):
    """Run queries for the same remote repository and credentials with one request."""

    mode = "heads"
    queries: tuple[RefQuery, ...]


class ReadCommit(
    GitQuery[CommitManifests | BranchOrPathMissing | CommitRejected], frozen=True, kw_only=True
):
    """Read the manifests in the directory `path`. `listed_head` comes from the last poll."""

    path: str
    rules: ReadRules
    listed_head: str = ""


class CheckAncestry(GitQuery[Ancestry], frozen=True, kw_only=True):
    """Check that the commit descends from `ancestor`."""

    ancestor: str


class ListFirstParents(GitQuery[CommitHistory], frozen=True, kw_only=True):
    """List up to `limit` commits before the commit on its branch."""

    limit: int


class ReadLog(GitQuery[CommitHistory], frozen=True, kw_only=True):
    """Describe up to `limit` of the commits that the commit has and `since` lacks."""

    since: str
    limit: int


class ReadCommitTimes(GitQuery[CommitTimestamps], frozen=True, kw_only=True):
    """Read the timestamps of `commits`, omitting any that cannot be fetched."""

    commits: tuple[str, ...]


class ListFiles(GitQuery[FilePaths], frozen=True, kw_only=True):
    """List the commit's files below `directories`, without fetching them.

    With `pipeline`, list that file and its includes instead, each with the id of its content.
    """

    directories: tuple[str, ...]
    pipeline: str = ""


class WriteCommit(GitQuery[BranchHead | CommitRejected], frozen=True, kw_only=True):
    """Commit new contents of existing files on top of the commit, and move the branch unless it
    is "".
    """

    edits: dict[str, bytes]
    message: str


class ListBuildContext(
    GitQuery[BuildContextFiles | BranchOrPathMissing | CommitRejected], frozen=True, kw_only=True
):
    """List the files of the build context with the content hash `folder`, without fetching them."""

    folder: str
    with_markers: bool = False
    path: str = "/"
    variables: dict[str, str] = {}


class SendBuildContext(
    GitQuery[BranchHead | BranchOrPathMissing | CommitRejected], frozen=True, kw_only=True
):
    """Send the files of the build context with the content hash `folder`, before the result.

    Files whose fingerprints are in `known` are omitted.
    """

    folder: str
    known: bytes = b""
    path: str = "/"
    variables: dict[str, str] = {}


AnyGitQuery = (
    ReadHead
    | ListRefs
    | FindHighestTag
    | SharedPoll
    | ReadCommit
    | CheckAncestry
    | ListFirstParents
    | ReadLog
    | ReadCommitTimes
    | ListFiles
    | WriteCommit
    | ListBuildContext
    | SendBuildContext
)

MAX_CONCURRENT_POLLS = 16
"""Enforced by the parent, to limit the number of threads in a reader process."""

LENGTH_PREFIX = struct.Struct(">I")
PROGRESS_FRAME = b"\xff" * LENGTH_PREFIX.size
"""Sent in place of a length while a download makes progress."""


class GitReaderRequest(msgspec.Struct, frozen=True):
    """A job for a reader process; the reply has the same `number`. A reader that runs one job at a
    time exits if the job takes longer than `alarm_s`.
    """

    number: int
    query: AnyGitQuery
    bounds: GitReadLimits
    alarm_s: int = 0


class GitReaderResponse(msgspec.Struct, frozen=True):
    """A reader's reply to the job with the same `number`."""

    number: int
    answer: GitQueryResult


def encode_frame(message: GitReaderRequest | GitReaderResponse) -> bytes:
    """Encode a job or reply as msgpack with a length prefix."""
    data = msgspec.msgpack.encode(message)
    return LENGTH_PREFIX.pack(len(data)) + data
