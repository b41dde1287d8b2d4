"""Run queries inside a git reader process: list refs, read commit times, send build contexts and
create commits.

As in `remote_fetch.py`, everything here may use any amount of time or memory; the child's resource
limits are the guard.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager
from pathlib import Path

from dulwich.object_format import SHA1
from dulwich.object_store import BaseObjectStore
from dulwich.objects import Blob, Commit, ObjectID, ShaFile, Tag, Tree
from dulwich.pack import UnpackedObject, pack_objects_to_data
from dulwich.refs import Ref
from dulwich.repo import Repo

from reconciler.git.reader.commit_build_contexts import (
    CommitBuildContexts,
    LocalDirectoryAsGitCommit,
)
from reconciler.git.reader.commit_log import read_commit_log
from reconciler.git.reader.commit_tree_reader import (
    CommitCheckout,
    ContentUnavailableError,
    ObjectLookup,
    PathMissingError,
    TreeRejectedError,
    read_manifests,
    read_tree,
)
from reconciler.git.reader.reader_messages import (
    AnyGitQuery,
    BranchHead,
    BranchOrPathMissing,
    CheckAncestry,
    CommitHistory,
    CommitRejected,
    CommitTimestamps,
    FindHighestTag,
    GitQueryResult,
    GitReadLimits,
    ListFirstParents,
    ListRefs,
    ReadCommit,
    ReadCommitTimes,
    ReadHead,
    ReadLog,
    RefListing,
    RepositoryUnreachable,
    SendBuildContext,
    WriteCommit,
)
from reconciler.git.reader.reftable import read_refs, uses_reftable
from reconciler.git.reader.remote_fetch import (
    FetchTooLargeError,
    check_ancestry,
    create_git_client,
    fetch_pack,
    full_ref_name,
    list_remote_refs,
    open_local_repo,
    read_branch_head,
    read_commit,
    resolve_commit_in_local_repo,
    sanitize_first_line,
    unreachable_result_from_error,
)
from reconciler.git.reader.remote_tags import read_highest_tag
from reconciler.git.reader.transport import first_error_line
from reconciler.git.repository_url import split_manifest_path
from reconciler.oci.build_context import BuildContextChangedError

MAX_REFS = 5_000
"""The limit on matching refs. A repository with more needs a narrower branch pattern."""


def run_query(
    query: AnyGitQuery, limits: GitReadLimits, send: Callable[[bytes], object]
) -> GitQueryResult:
    """Run a query in the reader process. Errors are returned as results, except MemoryError.

    `send` receives the chunks of a build context.
    """
    try:
        match query:
            case ReadHead():
                return read_branch_head(query, limits)
            case ListRefs():
                return _read_refs(query)
            case FindHighestTag():
                return read_highest_tag(query)
            case ReadCommit():
                return read_commit(query, limits)
            case CheckAncestry():
                return check_ancestry(query, limits)
            case ListFirstParents():
                return _read_first_parents(query, limits)
            case ReadLog():
                return read_commit_log(query, limits)
            case ReadCommitTimes():
                return _read_commit_times(query, limits)
            case WriteCommit():
                return _write_commit(query, limits)
            case SendBuildContext():
                return _send_build_context(query, limits, send)
    except MemoryError:
        raise
    # an untrusted server can make dulwich raise anything
    except Exception as error:  # noqa: BLE001
        return unreachable_result_from_error(error, query)


def _read_refs(target: ListRefs) -> RefListing | RepositoryUnreachable:
    """List the refs with the prefixes `target.prefixes`, in one request."""
    prefixes = tuple(prefix.encode() for prefix in target.prefixes)
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            refs = read_refs(repo)
            matching = {name: refs[name] for name in refs.allkeys() if name.startswith(prefixes)}
    else:
        matching = list_remote_refs(target, *prefixes)
    commits = {
        name.decode(): sha.decode()
        for name, sha in sorted(matching.items())
        if _is_printable_ref(name)
    }
    if len(commits) > MAX_REFS:
        return RepositoryUnreachable(
            f"{target.location.display_name} has more than {MAX_REFS:,} matching branches; "
            "use a narrower pattern, such as --branches 'feature/*'"
        )
    return RefListing(commits)


def _read_first_parents(target: ListFirstParents, limits: GitReadLimits) -> CommitHistory:
    """List the commits before `target.commit`, as far as they can be fetched."""

    def walk(objects: BaseObjectStore | dict[ObjectID, ShaFile]) -> CommitHistory:
        commits: list[str] = []
        sha = ObjectID(target.commit.encode())
        while len(commits) < target.limit and sha in objects:
            commit = objects[sha]
            if not isinstance(commit, Commit) or not commit.parents:
                break
            sha = commit.parents[0]
            commits.append(sha.decode())
        return CommitHistory(tuple(commits))

    if target.location.kind == "folder":
        return CommitHistory(())
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            return walk(repo.object_store)
    try:
        fetched = fetch_pack(target, limits, target.limit, b"tree:0")
    except FetchTooLargeError:  # the server ignored the filter and sent trees too
        return CommitHistory(())
    return walk(fetched[1]) if fetched else CommitHistory(())


def _read_commit_times(target: ReadCommitTimes, limits: GitReadLimits) -> CommitTimestamps:
    object_ids = {commit_id: ObjectID(commit_id.encode()) for commit_id in target.commits}
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            store = repo.object_store
            commits = {
                commit_id: store[sha] for commit_id, sha in object_ids.items() if sha in store
            }
    else:
        try:
            fetched = fetch_pack(target, limits, filter_=b"tree:0", commits=target.commits)
        except FetchTooLargeError:  # the server ignored the filter and sent trees too
            return CommitTimestamps({})
        objects = fetched[1] if fetched else {}
        commits = {
            commit_id: objects[sha] for commit_id, sha in object_ids.items() if sha in objects
        }
    return CommitTimestamps(
        {
            commit_id: time_ms
            for commit_id, git_object in commits.items()
            if (time_ms := _object_time_ms(git_object)) is not None
        }
    )


def _object_time_ms(git_object: ShaFile) -> int | None:
    if isinstance(git_object, Tag):
        return git_object.tag_time * 1000 if git_object.tag_time else None
    return git_object.commit_time * 1000 if isinstance(git_object, Commit) else None


def _is_printable_ref(name: bytes) -> bool:
    """Return True if a ref name is printable and short enough to be used on a command line."""
    try:
        return name.decode().isprintable() and len(name) <= 255
    except UnicodeDecodeError:
        return False


# -- streaming a commit's build context ------------------------------------------------------------

_MANIFEST_LIMITS = GitReadLimits()


def _send_build_context(
    target: SendBuildContext, limits: GitReadLimits, send: Callable[[bytes], object]
) -> BranchHead | BranchOrPathMissing | CommitRejected | RepositoryUnreachable:
    """Stream the files of a build context to `send`, and return `BranchHead` once all are sent."""
    try:
        with _open_commit_objects(target, limits) as resolved:
            if resolved is None:
                return BranchOrPathMissing(
                    f"the repository has no commit {target.commit or target.branch}"
                )
            sha, lookup = resolved
            chunks = _build_context_chunks(lookup, sha, target, limits)
            if chunks is None:
                return CommitRejected("the build context is no longer in the commit", sha.decode())
            for chunk in chunks:
                send(chunk)
            return BranchHead(sha.decode())
    except (TreeRejectedError, PathMissingError, BuildContextChangedError) as error:
        return CommitRejected(str(error))
    except FetchTooLargeError:
        return CommitRejected(
            f"the commit exceeds the limit of {limits.fetched_bytes >> 20} MiB for "
            "building from a repository"
        )
    except ContentUnavailableError as error:
        return RepositoryUnreachable(str(error))


def _build_context_chunks(
    lookup: ObjectLookup, sha: ObjectID, target: SendBuildContext, limits: GitReadLimits
) -> Iterator[bytes] | None:
    commit = lookup(sha)
    while isinstance(commit, Tag):
        commit = lookup(commit.object[1])
    assert isinstance(commit, Commit), "it was read as one before"
    files = read_manifests(lookup, commit, split_manifest_path(target.path), _MANIFEST_LIMITS)
    checkout = CommitCheckout(lookup, commit, target, limits, trees_only=False)
    return CommitBuildContexts(checkout).stream_context(files, target.variables, target.folder)


@contextmanager
def _open_commit_objects(
    target: SendBuildContext, limits: GitReadLimits
) -> Iterator[tuple[ObjectID, ObjectLookup] | None]:
    if target.location.kind == "folder":
        directory = LocalDirectoryAsGitCommit(
            target.location.path, _MANIFEST_LIMITS, target.variables
        )
        yield directory.compute_synthetic_commit_id(), directory.get_git_object
    elif target.location.kind == "local":
        with open_local_repo(target) as repo:
            sha = resolve_commit_in_local_repo(repo, target)
            yield None if sha is None else (sha, repo.object_store.__getitem__)
    else:
        fetched = fetch_pack(target, limits)
        yield None if fetched is None else (fetched[0], fetched[1].__getitem__)


# -- creating commits ------------------------------------------------------------------------------

COMMIT_AUTHOR = b"mill <mill@localhost>"
PathSegments = tuple[bytes, ...]


class BranchMovedError(Exception):
    """Another push has moved the branch since it was read."""


def _write_commit(target: WriteCommit, limits: GitReadLimits) -> BranchHead | CommitRejected:
    """Commit `target.edits` on top of `target.commit`. Return the new head, or the reason for the
    failure.
    """
    old = ObjectID(target.commit.encode())
    if len(old) != SHA1.hex_length:
        return CommitRejected("committing to a SHA-256 repository is not supported")
    try:
        if target.location.kind == "local":
            with open_local_repo(target) as repo:
                return _commit_locally(repo, target, old)
        fetched = fetch_pack(target, limits)
        assert fetched is not None, "it was asked for by its id"
        return _push_commit(target, old, _build_commit_objects(fetched[1].__getitem__, old, target))
    except BranchMovedError:
        return CommitRejected("the branch was updated by another push")


def _commit_locally(repo: Repo, target: WriteCommit, old: ObjectID) -> BranchHead | CommitRejected:
    if not repo.bare:
        return CommitRejected(
            f"cannot commit to {target.location.display_name}: its work tree would become "
            "outdated; use a bare repository"
        )
    if uses_reftable(repo):  # dulwich would rewrite the tables without the refs it cannot read
        return CommitRejected(
            f"cannot commit to {target.location.display_name}, which uses reftable; access it "
            "over ssh, or run git refs migrate --ref-format=files"
        )
    owner = Path(target.location.path).stat()
    if os.geteuid() == 0:  # the repository's owner could not add to directories that root creates
        os.setegid(owner.st_gid)
        os.seteuid(owner.st_uid)
    new_objects = _build_commit_objects(repo.object_store.__getitem__, old, target)
    for git_object in new_objects:
        repo.object_store.add_object(git_object)
    if target.branch and not repo.refs.set_if_equals(
        full_ref_name(target), old, new_objects[-1].id
    ):
        raise BranchMovedError
    return BranchHead(new_objects[-1].id.decode())


def _push_commit(
    target: WriteCommit, old: ObjectID, new_objects: list[ShaFile]
) -> BranchHead | CommitRejected:
    ref, new = full_ref_name(target), new_objects[-1].id

    def update(refs: dict[Ref, ObjectID]) -> dict[Ref, ObjectID]:
        if refs.get(ref) != old:
            raise BranchMovedError
        return {ref: new}

    def pack(
        have: Set[ObjectID],
        want: Set[ObjectID],
        *,
        ofs_delta: bool = False,
        progress: Callable[[bytes], None] | None = None,
    ) -> tuple[int, Iterator[UnpackedObject]]:
        return pack_objects_to_data(new_objects)

    progress_output: list[bytes] = []
    result = create_git_client(target).send_pack(
        target.location.path.encode(), update, pack, progress=progress_output.append
    )
    rejection = (result.ref_status or {}).get(ref)
    if rejection:
        detail = sanitize_first_line(
            first_error_line(b"".join(progress_output).decode(errors="replace")).encode()
        )
        return CommitRejected(
            f"{target.location.display_name} rejected the commit: "
            f"{sanitize_first_line(str(rejection).encode())}" + (f" ({detail})" if detail else "")
        )
    return BranchHead(new.decode())


def _build_commit_objects(
    lookup: ObjectLookup, old: ObjectID, target: WriteCommit
) -> list[ShaFile]:
    """Return the new objects for a commit of `target.edits`, with the commit last."""
    parent = lookup(old)
    assert isinstance(parent, Commit), "manifests were read from it"
    new_objects: list[ShaFile] = []
    edits = {tuple(path.encode().split(b"/")): data for path, data in target.edits.items()}
    commit = Commit()
    commit.tree = _build_edited_tree(lookup, parent.tree, edits, new_objects)
    commit.parents = [old]
    commit.author = commit.committer = COMMIT_AUTHOR
    commit.author_time = commit.commit_time = int(time.time())
    commit.author_timezone = commit.commit_timezone = 0
    commit.message = target.message.encode()
    return [*new_objects, commit]


def _build_edited_tree(
    lookup: ObjectLookup,
    tree_id: ObjectID,
    edits: Mapping[PathSegments, bytes],
    new_objects: list[ShaFile],
) -> ObjectID:
    """Apply edits of existing files to a tree, append the new objects to `new_objects`, and return
    the new tree's id.
    """
    tree = read_tree(lookup, tree_id).copy()
    assert isinstance(tree, Tree)
    edits_by_entry: dict[bytes, dict[PathSegments, bytes]] = defaultdict(dict)
    for parts, data in edits.items():
        edits_by_entry[parts[0]][parts[1:]] = data
    for name, entry_edits in edits_by_entry.items():
        mode, sha = tree[name]
        if () in entry_edits:
            blob = Blob.from_string(entry_edits[()])
            new_objects.append(blob)
            tree[name] = (mode, blob.id)
        else:
            tree[name] = (mode, _build_edited_tree(lookup, sha, entry_edits, new_objects))
    new_objects.append(tree)
    return tree.id
