"""Read a branch's head or a whole commit with dulwich, inside a reader process.

Everything here blocks and may use any amount of time or memory; the child's resource limits and the
parent's timeout are the guard. Nothing is written to disk.
"""

from __future__ import annotations

import base64
import binascii
import io
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlsplit

import msgspec
import urllib3.exceptions as http_errors
from dulwich.client import HTTPProxyUnauthorized, HTTPUnauthorized
from dulwich.config import ConfigFile
from dulwich.errors import GitProtocolError, HangupException, NotGitRepository
from dulwich.object_format import DEFAULT_OBJECT_FORMAT, ObjectFormat, get_object_format
from dulwich.objects import Blob, Commit, ObjectID, ShaFile, Tag
from dulwich.pack import PackData, PackInflater
from dulwich.refs import Ref
from dulwich.repo import MemoryRepo, Repo

from reconciler.git.allowed_commit_signers import PGP_PUBLIC_KEY_RE
from reconciler.git.reader.commit_build_contexts import (
    LocalDirectoryAsGitCommit,
    add_referenced_files,
)
from reconciler.git.reader.commit_tree_reader import (
    CommitCheckout,
    ContentUnavailableError,
    ObjectLookup,
    PathMissingError,
    TreeRejectedError,
    read_manifests,
)
from reconciler.git.reader.dulwich_clients import HttpClient, RefListTooLargeError, SshClient
from reconciler.git.reader.http_ref_polling import HttpRefPoller
from reconciler.git.reader.reader_messages import (
    Ancestry,
    BranchHead,
    BranchOrPathMissing,
    CheckAncestry,
    CommitManifests,
    CommitRejected,
    GitReadLimits,
    GitTarget,
    ReadCommit,
    ReadHead,
    ReadRules,
    RepositoryUnreachable,
    WriteCommit,
)
from reconciler.git.reader.reftable import read_refs
from reconciler.git.reader.transport import (
    GitHttpPool,
    GitRateLimitedError,
    IsolatedSshVendor,
    create_memory_file,
    describe_ssh_error,
    first_error_line,
)
from reconciler.git.repository_url import HEAD, TAG_REF_PREFIX, GitCredentials, split_manifest_path
from reconciler.net.external_http import InvalidProxyError

SOCKET_READ_TIMEOUT_S = 10.0
"""The timeout of one socket read. The parent enforces a timeout for the whole query."""

MAX_LINE_CHARS = 200
MAX_TAG_DEPTH = 5
MAX_LISTED_BRANCHES = 10
"""The number of branch names listed in an error message."""
_BRANCH_REF_PREFIX = b"refs/heads/"
PEELED_SUFFIX = b"^{}"
"""A server lists the commit of an annotated tag under the tag's name with this suffix."""


class FetchTooLargeError(Exception):
    """The server sent more data than the fetch limit allows."""


def read_branch_head(target: ReadHead, limits: GitReadLimits) -> BranchHead | BranchOrPathMissing:
    """Return a branch's head, using one small request and fetching no objects."""
    if target.location.kind == "folder":
        return BranchHead(
            LocalDirectoryAsGitCommit(target.location.path, limits, {})
            .compute_synthetic_commit_id()
            .decode()
        )
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            sha = resolve_commit_in_local_repo(repo, target)
    else:
        sha = list_remote_refs(target, full_ref_name(target)).get(full_ref_name(target))
    return (
        BranchHead(sha.decode()) if sha else _missing_branch_result(target, _list_branches(target))
    )


def read_commit(
    target: ReadCommit, limits: GitReadLimits
) -> CommitManifests | BranchOrPathMissing | CommitRejected | RepositoryUnreachable:
    """Read the newest commit of a branch and its manifests."""
    sha, rules = "", target.rules
    try:
        if target.location.kind == "folder":
            directory = LocalDirectoryAsGitCommit(target.location.path, limits, rules.variables)
            head = directory.compute_synthetic_commit_id()
            return _load_commit_manifests(directory.get_git_object, head, target, limits)
        if target.location.kind == "local":
            with open_local_repo(target) as repo:
                ref = resolve_commit_in_local_repo(repo, target)
                if ref is None:
                    return _missing_branch_result(target)
                sha = ref.decode()
                manifests = _load_commit_manifests(
                    repo.object_store.__getitem__, ref, target, limits
                )
                return _check_rewrite(
                    manifests,
                    rules,
                    lambda: detect_history_rewrite(
                        sha, rules.since, lambda object_id: _find_local_object(repo, object_id)
                    ),
                )
        # Fetch the history concurrently with the manifests, so that it does not delay the deploy.
        with ThreadPoolExecutor(1) as pool:
            history = (
                pool.submit(_detect_remote_rewrite, target, rules.since, limits)
                if rules.since
                else None
            )
            fetched = fetch_pack(target, limits)
            if fetched is None:
                return _missing_branch_result(target)
            sha = fetched[0].decode()
            manifests = _load_commit_manifests(fetched[1].__getitem__, fetched[0], target, limits)
            return _check_rewrite(manifests, rules, lambda: history.result() if history else False)
    except PathMissingError as error:
        return BranchOrPathMissing(f"the commit has no directory {error}", sha)
    except TreeRejectedError as error:
        return CommitRejected(str(error), sha)
    except ContentUnavailableError as error:
        return RepositoryUnreachable(str(error))
    except MemoryError:
        return CommitRejected(
            f"reading the commit exceeds the memory limit of {limits.memory_bytes >> 20} MiB", sha
        )
    except FetchTooLargeError:
        return CommitRejected(
            f"fetching the commit exceeds the limit of {limits.fetched_bytes >> 20} MiB", sha
        )


def _check_rewrite(
    manifests: CommitManifests,
    rules: ReadRules,
    check_history: Callable[[], bool | None],
) -> CommitManifests | CommitRejected:
    """Check whether a branch was force-pushed, and if so, record the previous head in the commit's
    result.

    An undetermined history is not reported as a rewrite, but is rejected if the source forbids
    rewrites.
    """
    if not rules.since or rules.since == manifests.sha:
        return manifests
    try:
        is_rewritten = check_history()
    except Exception:  # noqa: BLE001  # an untrusted server, and the manifests were already read
        is_rewritten = None
    if rules.linear and is_rewritten is not False:
        how = "does not descend from" if is_rewritten else "cannot be verified to descend from"
        return CommitRejected(
            f"the branch was rewritten, which this source does not allow: "
            f"{manifests.sha[:7]} {how} {rules.since[:7]}",
            manifests.sha,
        )
    return msgspec.structs.replace(manifests, rewrites=rules.since) if is_rewritten else manifests


def check_ancestry(target: CheckAncestry, limits: GitReadLimits) -> Ancestry:
    """Check whether `target.commit` descends from `target.ancestor`."""
    try:
        if target.location.kind == "local":
            with open_local_repo(target) as repo:
                is_unrelated = detect_history_rewrite(
                    target.commit, target.ancestor, lambda sha: _find_local_object(repo, sha)
                )
        else:
            is_unrelated = _detect_remote_rewrite(target, target.ancestor, limits)
    except FetchTooLargeError:
        is_unrelated = None
    return Ancestry(is_descendant=is_unrelated is False)


def _find_local_object(repo: Repo, sha: ObjectID) -> ShaFile | None:
    try:
        return repo.object_store[sha]
    except KeyError:
        return None  # a shallow clone ends there


def _detect_remote_rewrite(target: GitTarget, since: str, limits: GitReadLimits) -> bool | None:
    """Return True if the head does not descend from `since`, or None if that is unknown.
    Fetches commits without their trees.
    """
    for depth in HISTORY_FETCH_DEPTHS:
        fetched = fetch_pack(target, limits, depth, b"tree:0")
        if fetched is None:
            return False
        is_rewritten = detect_history_rewrite(fetched[0].decode(), since, fetched[1].get)
        if is_rewritten is not None:
            return is_rewritten
    return None


def unreachable_result_from_error(error: Exception, target: GitTarget) -> RepositoryUnreachable:
    """Convert an exception from a git query into a `RepositoryUnreachable` result, with a readable
    reason and the server's retry delay.
    """
    wait_s = next(
        (cause.wait_s for cause in _iter_causes(error) if isinstance(cause, GitRateLimitedError)),
        0.0,
    )
    return RepositoryUnreachable(describe_git_error(error, target), wait_s)


def _list_branches(target: GitTarget) -> list[str]:
    """Return the repository's branch names for an error message, or [] if they cannot be listed."""
    try:
        if target.location.kind == "local":
            with open_local_repo(target) as repo:
                names = [name.decode() for name in read_refs(repo).keys(base=Ref(b"refs/heads"))]
        else:
            names = [
                name.removeprefix(_BRANCH_REF_PREFIX).decode()
                for name in list_remote_refs(target, _BRANCH_REF_PREFIX)
            ]
    except Exception:  # noqa: BLE001  # an untrusted server; the missing branch is reported anyway
        return []
    return sorted(sanitize_first_line(name.encode()) for name in names)


def _missing_branch_result(target: GitTarget, others: Sequence[str] = ()) -> BranchOrPathMissing:
    if target.commit:
        return BranchOrPathMissing(f"the repository has no commit {target.commit}")
    if target.branch == HEAD:
        return BranchOrPathMissing("the repository has no commit yet")
    listed = ", ".join(others[:MAX_LISTED_BRANCHES]) + (
        ", …" if len(others) > MAX_LISTED_BRANCHES else ""
    )
    return BranchOrPathMissing(
        f"the repository has no branch {target.branch}" + (f"; it has {listed}" if listed else "")
    )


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


def peel_tag(lookup: ObjectLookup, sha: ObjectID) -> ObjectID:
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


def create_git_client(target: GitTarget) -> SshClient | HttpClient:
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
            thin_packs=False,
            quiet=True,
        )
    return create_http_client(target)


def create_http_client(target: GitTarget) -> HttpClient:
    """Create a client for the HTTP server of this repository."""
    origin = target.location.origin
    return HttpClient(
        origin,
        pool_manager=GitHttpPool(origin, target.credentials, SOCKET_READ_TIMEOUT_S),
        # An empty configuration: the machine's own could redirect URLs or run credential helpers.
        config=ConfigFile(),
        thin_packs=False,
        quiet=True,
    )


_http_ref_poller = HttpRefPoller(create_http_client)


def fetch_pack(
    target: GitTarget,
    limits: GitReadLimits,
    depth: int = 1,
    filter_: bytes = b"",
    commits: Sequence[str] = (),
) -> tuple[ObjectID, dict[ObjectID, ShaFile]] | None:
    """Fetch `commits`, or else the target, with `depth` commits of history and without large blobs.
    Return None if the branch does not exist.
    """
    heads: list[ObjectID] = []
    pack = io.BytesIO()

    def wants(refs: Mapping[Ref, ObjectID], depth: int | None = None) -> list[ObjectID]:
        heads.extend(
            [ObjectID(object_id.encode()) for object_id in commits]
            if commits
            else [ObjectID(target.commit.encode())]
            if target.commit
            else [sha for name, sha in refs.items() if name == full_ref_name(target)]
        )
        # Over protocol v0, a server sends only what a ref points to directly, so the commit of an
        # annotated tag must be requested through the tag.
        tags_by_commit = {
            sha: refs.get(Ref(name.removesuffix(PEELED_SUFFIX)), sha)
            for name, sha in refs.items()
            if name.endswith(PEELED_SUFFIX)
        }
        return [tags_by_commit.get(sha, sha) for sha in heads]

    def keep(data: bytes) -> int:
        if pack.tell() + len(data) > limits.fetched_bytes:
            raise FetchTooLargeError
        return pack.write(data)

    filter_spec = filter_ or b"blob:limit=%d" % (limits.file_bytes + 1)
    client = create_git_client(target)
    client.filter_v0.set_filter_for_next_fetch(depth, filter_spec)
    fetched = client.fetch_pack(
        target.location.path.encode(),
        wants,
        MemoryRepo().get_graph_walker(),
        keep,
        depth=depth,
        ref_prefix=[full_ref_name(target)],
        filter_spec=filter_spec,
    )
    if not heads:
        return None
    # A server that names no format uses SHA-1; git 3 defaults to SHA-256 for new repositories.
    format_ = get_object_format(fetched.object_format or DEFAULT_OBJECT_FORMAT.name)
    return heads[0], _unpack_objects(pack, format_, limits)


def _unpack_objects(
    pack: io.BytesIO, format_: ObjectFormat, limits: GitReadLimits
) -> dict[ObjectID, ShaFile]:
    """Return the objects in a pack, except oversized blobs, which a server may send despite the
    filter.
    """
    size = pack.tell()
    pack.seek(0)
    data = PackData.from_file(pack, format_, size)
    data.check()
    objects: dict[ObjectID, ShaFile] = {}
    for git_object in PackInflater.for_pack_data(data):
        if not isinstance(git_object, Blob) or git_object.raw_length() <= limits.file_bytes:
            objects[ObjectID(git_object.get_id(format_))] = git_object
    return objects


def _load_commit_manifests(
    lookup: ObjectLookup, sha: ObjectID, target: ReadCommit, limits: GitReadLimits
) -> CommitManifests:
    git_object = lookup(peel_tag(lookup, sha))
    if not isinstance(git_object, Commit):
        kind = "tag" if target.branch.startswith(TAG_REF_PREFIX) else "branch"
        raise TreeRejectedError(f"the {kind} does not point at a commit")
    rules = target.rules
    if rules.signers and (problem := find_signature_problem(git_object, rules.signers)):
        raise TreeRejectedError(f"commit {sha.decode()[:7]} was rejected: {problem}")
    files = read_manifests(lookup, git_object, split_manifest_path(target.path), limits)
    files = add_referenced_files(
        CommitCheckout(lookup, git_object, target, limits, trees_only=True), files, rules.variables
    )
    return CommitManifests(
        sha.decode(),
        files,
        author=sanitize_first_line(git_object.author),
        subject=sanitize_first_line(git_object.message.strip()),
    )


def sanitize_first_line(text: bytes) -> str:
    """Return the first line of untrusted text, truncated and with control characters replaced."""
    first = text[: 4 * MAX_LINE_CHARS].decode(errors="replace").partition("\n")[0].rstrip("\r")
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in first)[
        :MAX_LINE_CHARS
    ]


def describe_git_error(error: BaseException, target: GitTarget) -> str:
    """Return a readable, stable message for an error, without memory addresses, ports
    or secrets.
    """
    display_name = target.location.display_name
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


# Detecting a rewritten branch, whose head does not descend from its previous head.
#
# Only commits are fetched, without trees and files, and at most MAX_HISTORY_COMMITS. Beyond that,
# or if the server sends too much or disconnects, the result is unknown.


HISTORY_FETCH_DEPTHS = (100, 10_000)
"""Most pushes add few commits. The second, deeper fetch is for a source that was not polled for a
long time.
"""
MAX_HISTORY_COMMITS = HISTORY_FETCH_DEPTHS[-1]


def detect_history_rewrite(
    head: str, since: str, find: Callable[[ObjectID], ShaFile | None]
) -> bool | None:
    """Return True if `since` is not an ancestor of `head`, and False if it is. Return None if a
    parent is missing or there are too many commits to tell.
    """
    pending, seen, is_complete = [ObjectID(head.encode())], set[ObjectID](), True
    while pending:
        object_id = pending.pop()
        if object_id == since.encode():
            return False
        if object_id in seen:
            continue
        seen.add(object_id)
        commit = find(object_id)
        if len(seen) > MAX_HISTORY_COMMITS:
            return None
        if isinstance(commit, Commit):
            pending += commit.parents
        else:
            is_complete = False
    return True if is_complete else None


# Verifying commit signatures, with the same programs that `git verify-commit` uses.


_VERIFY_TIMEOUT_S = 20


def find_signature_problem(commit: Commit, signers: str) -> str:
    """Return the reason why a commit is not validly signed by one of `signers`, or "" if it is."""
    signature = commit.gpgsig
    if not signature:
        return "it is not signed"
    payload = commit.raw_without_sig()
    if b"BEGIN SSH SIGNATURE" in signature:
        return _find_ssh_signature_problem(signature, payload, signers, commit.commit_time)
    return _find_openpgp_signature_problem(signature, payload, signers)


def _find_ssh_signature_problem(
    signature: bytes, payload: bytes, signers: str, commit_time_s: int
) -> str:
    if PGP_PUBLIC_KEY_RE.search(signers):
        return "it is signed with an ssh key, but the source allows only OpenPGP keys"
    time_option = f"verify-time={time.strftime('%Y%m%d%H%M%S', time.gmtime(commit_time_s))}Z"
    files = (
        "-s",
        create_memory_file(signature),
        "-f",
        create_memory_file(signers.encode()),
        "-O",
        time_option,
    )
    principals = _run_verifier(b"", "ssh-keygen", "-Y", "find-principals", *files)
    for principal in principals.stdout.decode(
        errors="replace"
    ).splitlines():  # names may have blanks
        verification = _run_verifier(
            payload, "ssh-keygen", "-Y", "verify", "-n", "git", "-I", principal, *files
        )
        if verification.returncode == 0:
            return ""
    return "it is not signed by an allowed signer"


def _find_openpgp_signature_problem(signature: bytes, payload: bytes, signers: str) -> str:
    keys = [_decode_armored_block(block) for block in PGP_PUBLIC_KEY_RE.findall(signers)]
    if not keys:
        return "it is signed with an OpenPGP key, but the source allows only ssh keys"
    verification = _run_verifier(
        payload,
        "gpgv",
        "--status-fd",
        "1",
        "--keyring",
        create_memory_file(b"".join(keys)),
        create_memory_file(signature),
        "-",
    )
    # gpgv also exits with 0 for revoked and expired keys, but git accepts only GOODSIG.
    for status, problem in ((b"REVKEYSIG", "was revoked"), (b"EXPKEYSIG", "has expired")):
        if b"[GNUPG:] %s " % status in verification.stdout:
            return f"it is signed with a key that {problem}"
    good = verification.returncode == 0 and b"[GNUPG:] GOODSIG " in verification.stdout
    return "" if good else "it is not signed by an allowed signer"


def _decode_armored_block(block: str) -> bytes:
    try:
        return base64.b64decode("".join(block.split()), validate=True)
    except binascii.Error:
        return b""


def _run_verifier(data: bytes, *argv: str) -> subprocess.CompletedProcess[bytes]:
    env = {"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"}
    return subprocess.run(
        argv, input=data, capture_output=True, check=False, env=env, timeout=_VERIFY_TIMEOUT_S
    )
