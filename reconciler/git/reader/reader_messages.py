"""The messages between the leader and its git reader processes. No I/O.

Jobs and replies travel over one socket as msgpack documents with a four-byte length prefix, so no
credential appears in an argument list or an environment.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from types import MappingProxyType
from typing import Literal

import msgspec

from reconciler.git.repository_url import GitCredentials, GitLocation

MIB = 1 << 20
NO_VARIABLES: Mapping[str, str] = MappingProxyType({})


class GitReadLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The resource limits for one read of a repository. If one is exceeded, the source fails and
    its services keep running.

    `entries` counts visited tree entries, which rejects seven objects that expand to a million
    paths. `memory_bytes` is the child's address space, which guards against decompression bombs.
    `head_s` is the timeout for reading a branch's head.
    """

    files: int = 1_000
    file_bytes: int = 256 * 1024
    total_bytes: int = 2 * MIB
    entries: int = 50_000
    depth: int = 16
    fetched_bytes: int = 256 * MIB
    memory_bytes: int = 1024 * MIB
    cpu_s: int = 60
    head_s: float = 15.0


class GitQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A request to a reader process, about a branch of a repository and a directory in it.

    `since`: the branch's head when it was last seen.
    `linear`: reject a head that does not descend from `since`.
    `signers`: the keys allowed to sign the commit; "" requires no signature.
    `commit`: read this commit instead of the branch's head.
    `variables`: the manifests' variables, which file names may contain.
    `edits`: new contents of existing files, to commit on top of `commit` with `message`; no branch
    is moved if `branch` is "".
    `below`: list the refs with these prefixes instead of reading the branch.
    `tags`: list only the highest tag that matches this pattern, instead of reading the branch.
    `ancestry`: only check that `commit` descends from `since`.
    `first_parents`: list this many of the commits before `commit` on its branch.
    `log`: describe up to this many of the commits that `commit` has and `since` lacks.
    `times_of`: return the timestamps of these commits.
    `folder`: send the files of the build context with this content hash.
    """

    location: GitLocation
    branch: str
    path: str = "/"
    credentials: GitCredentials | None = None
    since: str = ""
    linear: bool = False
    signers: str = ""
    commit: str = ""
    variables: dict[str, str] = {}
    edits: dict[str, bytes] = {}
    message: str = ""
    below: tuple[str, ...] = ()
    tags: str = ""
    ancestry: bool = False
    first_parents: int = 0
    log: int = 0
    times_of: tuple[str, ...] = ()
    folder: str = ""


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


class CommitHistory(msgspec.Struct, frozen=True, tag="history"):
    """The ids of the commits that `first_parents` or `log` selects, newest first.

    Only a `log` has `summaries`. It `is_complete` if it has every commit since the query's `since`.
    """

    commits: tuple[str, ...]
    summaries: tuple[CommitSummary, ...] = ()
    is_complete: bool = False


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
)


ReaderMode = Literal["heads", "commit"]

MAX_CONCURRENT_POLLS = 16
"""Enforced by the parent, to limit the number of threads in a reader process."""

LENGTH_PREFIX = struct.Struct(">I")


class GitReaderRequest(msgspec.Struct, frozen=True):
    """A job for a reader process; the reply has the same `number`. A reader that runs one job at a
    time exits if the job takes longer than `alarm_s`.
    """

    number: int
    target: GitQuery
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
