"""List refs and download packs with dulwich, and describe its errors, inside a reader process.

Everything here blocks and may use any amount of time or memory; the child's resource limits and the
parent's timeout are the guard.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import urlsplit

import urllib3.exceptions as http_errors
from dulwich.client import HTTPProxyUnauthorized, HTTPUnauthorized
from dulwich.config import ConfigFile
from dulwich.errors import GitProtocolError, HangupException, NotGitRepository
from dulwich.object_format import DEFAULT_OBJECT_FORMAT, ObjectFormat, get_object_format
from dulwich.object_store import ObjectStoreGraphWalker
from dulwich.objects import ObjectID, ShaFile, Tag
from dulwich.refs import Ref
from dulwich.repo import Repo

from reconciler.git.reader.dulwich_clients import (
    GitServerError,
    HttpClient,
    RefListTooLargeError,
    SshClient,
)
from reconciler.git.reader.http_ref_polling import HttpRefPoller
from reconciler.git.reader.reader_messages import GitTarget, RepositoryUnreachable, WriteCommit
from reconciler.git.reader.reftable import read_refs
from reconciler.git.reader.transport import (
    GitHttpPool,
    GitRateLimitedError,
    IsolatedSshVendor,
    describe_ssh_error,
    first_error_line,
)
from reconciler.git.repository_url import HEAD, GitCredentials
from reconciler.net.external_http import InvalidProxyError

SOCKET_READ_TIMEOUT_S = 10.0
"""The timeout of one socket read. The parent enforces a timeout for the whole query."""
PACK_READ_TIMEOUT_S = 300.0
"""A server may be silent while it prepares a pack, so leave that timeout to the parent."""

MAX_LINE_CHARS = 200
MAX_TAG_DEPTH = 5
PEELED_SUFFIX = b"^{}"
"""A server lists the commit of an annotated tag under the tag's name with this suffix."""
_CLONED_REF_PREFIXES = (b"refs/heads/", b"refs/tags/")


class FetchTooLargeError(Exception):
    """The server sent more data than a limit allows. `subject` names the data."""

    subject = "the commit"

    def __init__(self, limit_bytes: int, detail: str = "") -> None:
        super().__init__(f"exceeds the limit of {limit_bytes >> 20} MiB{detail}")

    def __str__(self) -> str:
        return f"fetching {self.subject} {self.args[0]}"


class ContentUnavailableError(Exception):
    """A submodule or Git LFS file could not be fetched, or the cache could not be written. A retry
    may succeed.
    """


class PackRequestFailedError(Exception):
    """The server listed its refs, but then rejected or broke off the request for a pack. It may
    accept another request.
    """

    def __init__(self, cause: Exception) -> None:
        super().__init__(cause)
        self.cause = cause


class PackRequest(NamedTuple):
    """The objects to download: `wants`, or else the branch's head, or else with `is_clone` all
    branches and tags. Files have no `depth`.

    The server omits the contents of the commits `tips`, and the whole history of `since`. A thin
    pack may have deltas against the omitted objects.
    """

    wants: Sequence[ObjectID]
    filter_spec: bytes = b""
    depth: int = 0
    tips: Sequence[ObjectID] = ()
    since: str = ""
    is_thin: bool = True
    is_clone: bool = False

    def list_files(self) -> Sequence[ObjectID]:
        """Return the ids of the requested files."""
        return () if self.depth else self.wants


def unreachable_result_from_error(error: Exception, target: GitTarget) -> RepositoryUnreachable:
    """Convert an exception from a git query into a `RepositoryUnreachable` result, with a readable
    reason and the server's retry delay.
    """
    wait_s = next(
        (cause.wait_s for cause in _iter_causes(error) if isinstance(cause, GitRateLimitedError)),
        0.0,
    )
    return RepositoryUnreachable(describe_git_error(error, target), wait_s)


def full_ref_name(target: GitTarget) -> Ref:
    """Return the full ref name of the query's branch. A preview's branch may be any ref."""
    is_full_name = target.branch == HEAD or target.branch.startswith("refs/")
    return Ref(target.branch.encode() if is_full_name else b"refs/heads/" + target.branch.encode())


@contextmanager
def open_local_repo(target: GitTarget) -> Iterator[Repo]:
    """Open a repository on this machine, and close it on exit."""
    repo = Repo(target.location.path)
    try:
        yield repo
    finally:
        repo.close()


def resolve_commit_in_local_repo(repo: Repo, target: GitTarget) -> ObjectID | None:
    """Return the requested commit or the branch's head, or None if it does not exist."""
    if target.commit:
        sha = ObjectID(target.commit.encode())
        return peel_tag(repo.object_store.__getitem__, sha) if sha in repo.object_store else None
    try:
        return read_refs(repo)[full_ref_name(target)]
    except KeyError:
        return None


def peel_tag(lookup: Callable[[ObjectID], ShaFile], sha: ObjectID) -> ObjectID:
    """Return the id of the object that an annotated tag points to; return other ids unchanged."""
    for _ in range(MAX_TAG_DEPTH):
        git_object = lookup(sha)
        if not isinstance(git_object, Tag):
            break
        sha = git_object.object[1]
    return sha


def list_remote_refs(target: GitTarget, *prefixes: bytes) -> dict[Ref, ObjectID]:
    """Return the commits of the refs with these prefixes. Older servers send all refs."""
    if target.location.kind == "ssh":
        path = target.location.path.encode()
        refs = create_git_client(target).get_refs(path, ref_prefix=prefixes).refs
    else:
        refs = _http_ref_poller.list_refs(target, prefixes)
    return {name: sha for name, sha in refs.items() if sha and name.startswith(prefixes)}


def create_git_client(
    target: GitTarget, request: PackRequest | None = None
) -> SshClient | HttpClient:
    """Create a client for the server of this repository."""
    if target.location.kind == "ssh":
        url = urlsplit(target.location.origin)
        assert url.hostname is not None, "it was parsed"
        return SshClient(
            url.hostname,
            url.port,
            url.username,
            vendor=IsolatedSshVendor(target.credentials or GitCredentials()),
            config=ConfigFile(),
            thin_packs=request is not None and request.is_thin,
            quiet=True,
        )
    return create_http_client(target, request)


def create_http_client(target: GitTarget, request: PackRequest | None = None) -> HttpClient:
    """Create a client for the HTTP server of this repository."""
    origin = target.location.origin
    timeout_s = PACK_READ_TIMEOUT_S if request else SOCKET_READ_TIMEOUT_S
    return HttpClient(
        origin,
        pool_manager=GitHttpPool(origin, target.credentials, timeout_s),
        # An empty configuration: the machine's own could redirect URLs or run credential helpers.
        config=ConfigFile(),
        thin_packs=request is not None and request.is_thin,
        quiet=True,
    )


_http_ref_poller = HttpRefPoller(create_http_client)


class _StoredCommits(ObjectStoreGraphWalker):
    def ack(self, sha: ObjectID) -> None:
        """Do nothing: all commits were already offered, and dulwich rejects SHA-256 ids here."""


def download_pack(
    target: GitTarget, request: PackRequest, write: Callable[[bytes], int]
) -> tuple[ObjectID | None, ObjectFormat, set[ObjectID]]:
    """Pass a pack to `write`. Return the first requested id, the format of ids, and the commits at
    which the history was cut off.

    Nothing is written if the branch does not exist, or if the server cannot send single files.
    Raises PackRequestFailedError, or another exception if any request would have failed.
    """
    heads = list(request.wants)
    client = create_git_client(target, request)
    branch = full_ref_name(target)
    prefixes = _CLONED_REF_PREFIXES if request.is_clone else ()
    has_listed_refs = False

    def wants(refs: Mapping[Ref, ObjectID], depth: int | None = None) -> list[ObjectID]:
        nonlocal has_listed_refs
        has_listed_refs = True
        if request.list_files() and not client.can_fetch_files:
            return []
        if not heads:
            heads.extend(
                {sha for name, sha in refs.items() if name == branch or name.startswith(prefixes)}
            )
        # Over protocol v0, a server sends only what a ref points to directly, so the commit of an
        # annotated tag must be requested through the tag.
        tags_by_commit = {
            sha: refs.get(Ref(name.removesuffix(PEELED_SUFFIX)), sha)
            for name, sha in refs.items()
            if name.endswith(PEELED_SUFFIX)
        }
        return list(dict.fromkeys(tags_by_commit.get(sha, sha) for sha in heads))

    haves = [ObjectID(request.since.encode())] if request.since else request.tips
    if request.filter_spec:
        client.filter_v0.set_filter_for_next_fetch(request.depth, request.filter_spec)
    try:
        fetched = client.fetch_pack(
            target.location.path.encode(),
            wants,
            _StoredCommits(haves, lambda _: [], shallow=set(request.tips)),
            write,
            depth=request.depth or None,
            ref_prefix=[branch, *prefixes],
            filter_spec=request.filter_spec,
        )
    except (GitServerError, GitProtocolError, http_errors.HTTPError, OSError) as error:
        if has_listed_refs and "http resp 429" not in str(error):  # more would prolong the limit
            raise PackRequestFailedError(error) from error
        raise
    # A server that names no format uses SHA-1; git 3 defaults to SHA-256 for new repositories.
    object_format = get_object_format(fetched.object_format or DEFAULT_OBJECT_FORMAT.name)
    return next(iter(heads), None), object_format, fetched.new_shallow or set()


def sanitize_first_line(text: bytes) -> str:
    """Return the first line of untrusted text, truncated and with control characters replaced.

    The invisible joiners of emoji and of some scripts are dropped.
    """
    first = text[: 4 * MAX_LINE_CHARS].decode(errors="replace").partition("\n")[0].rstrip("\r")
    first = first.replace("\N{ZERO WIDTH JOINER}", "").replace("\N{ZERO WIDTH NON-JOINER}", "")
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in first)[
        :MAX_LINE_CHARS
    ]


def describe_git_error(error: BaseException, target: GitTarget) -> str:
    """Return a readable, stable message for an error, without memory addresses, ports
    or secrets. It ends with the server's own explanation, if there is one.
    """
    if isinstance(error, PackRequestFailedError):
        error = error.cause
    message = _describe_failure(error, target)
    explanation = " ".join(" ".join(getattr(error, "__notes__", ())).split())
    if target.credentials and target.credentials.password:
        explanation = explanation.replace(target.credentials.password, "***")
    if explanation:
        message += f' (the server says: "{sanitize_first_line(explanation.encode())}")'
    return message


def _describe_failure(error: BaseException, target: GitTarget) -> str:
    display_name = target.location.display_name
    if isinstance(error, ContentUnavailableError | FetchTooLargeError):
        return str(error)
    if isinstance(error, GitServerError):
        is_ssh = target.location.kind == "ssh"
        known_message = describe_ssh_error(str(error), display_name) if is_ssh else ""
        return known_message or f"{display_name} refused the request"
    if target.location.kind in ("local", "folder"):
        if isinstance(error, NotGitRepository):
            return f"{display_name} is not a git repository"
        return f"cannot read {display_name}: {_short_error_text(error)}"
    if target.location.kind == "ssh" and isinstance(error, HangupException | GitProtocolError):
        return (
            describe_ssh_error(str(error), display_name)
            or f"{display_name} closed the connection: "
            f"{sanitize_first_line(first_error_line(str(error)).encode())}"
        )
    if isinstance(target, WriteCommit) and target.credentials and "http resp 403" in str(error):
        return (
            f"{display_name} does not allow the source's credentials to push; give them write "
            "access"
        )
    for cause in _iter_causes(error):
        message = _describe_cause(
            cause, display_name, has_credentials=target.credentials is not None
        )
        if message:
            return message
    return f"{display_name} did not respond like a git server: {_short_error_text(error)}"


def _short_error_text(error: BaseException) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or type(error).__name__


def _iter_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception's causes, innermost first, because urllib3 wraps errors several times."""
    chain: list[BaseException] = [error]
    while len(chain) < 10:
        last = chain[-1]
        inner = last.__cause__ or last.__context__
        if isinstance(last, http_errors.MaxRetryError):
            inner = last.reason or inner
        if inner is None:
            break
        chain.append(inner)
    yield from reversed(chain)


def _describe_cause(cause: BaseException, display_name: str, *, has_credentials: bool) -> str:
    match cause:
        case HTTPUnauthorized():
            return (
                f"{display_name} does not accept the source's credentials"
                if has_credentials
                else f"{display_name} requires credentials; pass a secret with --secret-ref"
            )
        case GitRateLimitedError():
            return f"{display_name} is rate limiting requests (HTTP status {cause.status})"
        case RefListTooLargeError():
            return f"{display_name} sends {cause}; check the URL, or delete unused refs"
        case InvalidProxyError():
            return str(cause)
        case HTTPProxyUnauthorized():
            return f"the proxy for {display_name} requires credentials"
        case http_errors.NameResolutionError() | socket.gaierror():
            return f"cannot resolve the host name {display_name}"
        case http_errors.TimeoutError() | TimeoutError():
            return f"the connection to {display_name} timed out"
        case http_errors.SSLError():
            return f"{display_name} has no TLS certificate that this machine trusts"
        case ConnectionRefusedError():
            return f"{display_name} refused the connection"
        case NotGitRepository():
            return (
                f"repository not found on {display_name}, or the credentials have no access to it"
            )
        case GitProtocolError() if status := re.search(r"http resp (\d{3})\b", str(cause)):
            return f"{display_name} responded with HTTP status {status[1]}"
        case HangupException() | http_errors.ProtocolError() | ConnectionError():
            return f"{display_name} closed the connection"
        case OSError() if cause.strerror:
            return f"cannot connect to {display_name}: {cause.strerror}"
        case _:
            return ""
