"""Run queries inside a git reader process: list refs, read commit times, send build contexts and
create commits.

As in `remote_fetch.py`, everything here may use any amount of time or memory; the child's resource
limits are the guard.
"""

from __future__ import annotations

import os
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from dulwich.object_format import SHA1
from dulwich.objects import Blob, Commit, ObjectID, ShaFile, Tag, Tree
from dulwich.pack import UnpackedObject, pack_objects_to_data
from dulwich.refs import Ref
from dulwich.repo import Repo

from reconciler.git.reader.commit_build_contexts import (
    CommitBuildContexts,
    FoundBuildContext,
    LocalDirectoryAsGitCommit,
    last_hashed_contexts,
)
from reconciler.git.reader.commit_log import (
    detect_history_rewrite,
    read_commit_log,
    read_commit_times,
    read_first_parents,
)
from reconciler.git.reader.commit_reader import read_branch_head, read_commit
from reconciler.git.reader.commit_tree_reader import (
    CommitCheckout,
    PathMissingError,
    TreeRejectedError,
    read_manifests,
    read_tree,
)
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.pipeline_files import list_pipeline_files
from reconciler.git.reader.reader_messages import (
    Ancestry,
    AnyGitQuery,
    BranchHead,
    BranchOrPathMissing,
    BuildContextFiles,
    CheckAncestry,
    CommitHistory,
    CommitRejected,
    FilePaths,
    FindHighestTag,
    GitQueryResult,
    GitReadLimits,
    ListBuildContext,
    ListFiles,
    ListFirstParents,
    ListRefs,
    ReadCommit,
    ReadCommitTimes,
    ReadHead,
    ReadLog,
    RefListing,
    RefQuery,
    RepositoryUnreachable,
    SendBuildContext,
    SharedPoll,
    SharedPollResults,
    WriteCommit,
)
from reconciler.git.reader.reftable import read_refs, uses_reftable
from reconciler.git.reader.remote_fetch import (
    FetchTooLargeError,
    create_git_client,
    full_ref_name,
    list_remote_refs,
    open_local_repo,
    sanitize_first_line,
    unreachable_result_from_error,
)
from reconciler.git.reader.remote_tags import read_highest_tag
from reconciler.git.reader.repositories import ObjectLookup, RemoteRepository, open_repository
from reconciler.git.reader.transport import first_error_line
from reconciler.git.repository_url import TAG_REF_PREFIX, split_manifest_path
from reconciler.oci.build_context import BuildContextChangedError, BuildContextEntry

MAX_REFS = 5_000
"""The limit on matching refs. A repository with more needs a narrower branch pattern."""


def run_query(
    query: AnyGitQuery, limits: GitReadLimits, send: Callable[[bytes], object]
) -> GitQueryResult:
    """Run a query in the reader process. Errors are returned as results, except MemoryError.

    `send` receives the chunks of a build context, and an empty chunk whenever a fetch progresses.
    """
    try:
        with GitObjectCache(query.cache, limits, partial(send, b"")) as cache:
            match query:
                case ReadHead() | ListRefs() | FindHighestTag():
                    return next(_run_ref_queries([query], limits))
                case SharedPoll():
                    return SharedPollResults(tuple(_run_ref_queries(query.queries, limits)))
                case ReadCommit():
                    return read_commit(query, cache)
                case CheckAncestry() | ListFirstParents() | ReadLog() | ReadCommitTimes():
                    return _run_history_query(query, cache)
                case ListFiles():
                    return _list_files(query, cache)
                case WriteCommit():
                    return _write_commit(query, cache)
                case ListBuildContext() | SendBuildContext():
                    return _read_build_context(query, cache, send)
    except MemoryError:
        raise
    except TreeRejectedError as error:  # a plain directory is read before it has a commit id
        return RepositoryUnreachable(str(error))
    # an untrusted server can make dulwich raise anything
    except Exception as error:  # noqa: BLE001
        return unreachable_result_from_error(error, query)


def _run_ref_queries(
    queries: Sequence[RefQuery], limits: GitReadLimits
) -> Iterator[GitQueryResult]:
    """Yield the results of queries for one repository, whose refs are requested only once."""
    listing = {}
    if queries[0].location.kind in ("http", "ssh"):
        all_prefixes = {prefix for query in queries for prefix in _list_ref_prefixes(query)}
        listing = list_remote_refs(queries[0], *sorted(all_prefixes))
    for query in queries:
        prefixes = _list_ref_prefixes(query)
        refs = {name: sha for name, sha in listing.items() if name.startswith(prefixes)}
        match query:
            case ReadHead():
                yield read_branch_head(query, limits, refs)
            case ListRefs():
                yield _read_refs(query, refs)
            case FindHighestTag():
                yield read_highest_tag(query, refs)


def _list_ref_prefixes(query: RefQuery) -> tuple[bytes, ...]:
    match query:
        case ReadHead():
            return (full_ref_name(query),)
        case ListRefs():
            return tuple(prefix.encode() for prefix in query.prefixes)
        case FindHighestTag():
            return ((TAG_REF_PREFIX + query.pattern.partition("*")[0]).encode(),)


def _read_refs(
    target: ListRefs, matching: Mapping[Ref, ObjectID]
) -> RefListing | RepositoryUnreachable:
    """List the refs with `target.prefixes`. `matching` has those of a remote repository."""
    prefixes = _list_ref_prefixes(target)
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            refs = read_refs(repo)
            matching = {name: refs[name] for name in refs.allkeys() if name.startswith(prefixes)}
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


def _list_files(query: ListFiles, cache: GitObjectCache) -> FilePaths | RepositoryUnreachable:
    prefixes = tuple(f"{directory}/" for directory in query.directories)
    paths = []
    with open_repository(query, cache) as repository:
        sha = repository.open_commit()
        commit = repository(sha) if sha else None
        if not isinstance(commit, Commit):
            return RepositoryUnreachable(f"the repository has no commit {query.commit}")
        if query.pipeline:
            return FilePaths(list_pipeline_files(repository, commit.tree, query.pipeline))
        pending = [("", commit.tree)]
        while pending:
            directory, tree = pending.pop()
            is_inside = directory.startswith(prefixes)
            if not is_inside and not any(prefix.startswith(directory) for prefix in prefixes):
                continue
            try:
                entries = read_tree(repository, tree).items()
            except TreeRejectedError as error:
                return RepositoryUnreachable(str(error))
            for entry in entries:
                path = directory + entry.path.decode(errors="replace")
                if stat.S_ISDIR(entry.mode):
                    pending.append((f"{path}/", entry.sha))
                elif is_inside:
                    paths.append(path)
    return FilePaths(tuple(paths))


def _run_history_query(
    query: CheckAncestry | ListFirstParents | ReadLog | ReadCommitTimes, cache: GitObjectCache
) -> GitQueryResult:
    if query.location.kind == "folder" and isinstance(query, ListFirstParents | ReadLog):
        return CommitHistory(())
    with open_repository(query, cache) as repository:
        match query:
            case CheckAncestry():
                is_unrelated = detect_history_rewrite(repository, query.commit, query.ancestor)
                return Ancestry(is_descendant=is_unrelated is False)
            case ListFirstParents():
                return read_first_parents(repository, query)
            case ReadLog():
                return read_commit_log(repository, query)
            case ReadCommitTimes():
                return read_commit_times(repository, query)


def _is_printable_ref(name: bytes) -> bool:
    """Return True if a ref name is printable and short enough to be used on a command line."""
    try:
        return name.decode().isprintable() and len(name) <= 255
    except UnicodeDecodeError:
        return False


# -- streaming a commit's build context ------------------------------------------------------------

_MANIFEST_LIMITS = GitReadLimits()


def _read_build_context(
    target: ListBuildContext | SendBuildContext,
    cache: GitObjectCache,
    send: Callable[[bytes], object],
) -> BuildContextFiles | BranchHead | BranchOrPathMissing | CommitRejected:
    """List the files of a build context, or stream them to `send` and return `BranchHead`."""
    if isinstance(target, ListBuildContext) and target.folder in last_hashed_contexts:
        return _list_context_files(target, *last_hashed_contexts[target.folder])
    try:
        with _open_commit_objects(target, cache) as resolved:
            if resolved is None:
                return BranchOrPathMissing(
                    f"the repository has no commit {target.commit or target.branch}"
                )
            sha, lookup = resolved
            context = _find_build_context(lookup, sha, target, cache)
            if context is None:
                return CommitRejected("the build context is no longer in the commit", sha.decode())
            if isinstance(target, ListBuildContext):
                return _list_context_files(target, context.entries, context.markers)
            for chunk in context.stream_chunks(target.known):
                send(chunk)
            return BranchHead(sha.decode())
    except (TreeRejectedError, PathMissingError, BuildContextChangedError) as error:
        return CommitRejected(str(error))
    except FetchTooLargeError as error:
        return CommitRejected(
            f"{error}; list the files that the image does not need in .dockerignore, and check "
            "that the server allows partial clones"
        )


def _list_context_files(
    query: ListBuildContext, entries: list[BuildContextEntry], markers: list[str]
) -> BuildContextFiles:
    files = [(os.fsencode(path), mode, blob) for path, mode, blob in entries]
    if query.with_markers:
        files += [(os.fsencode(marker), 0, "") for marker in markers]
    return BuildContextFiles(files)


def _find_build_context(
    lookup: ObjectLookup,
    sha: ObjectID,
    target: ListBuildContext | SendBuildContext,
    cache: GitObjectCache,
) -> FoundBuildContext | None:
    commit = lookup(sha)
    while isinstance(commit, Tag):
        commit = lookup(commit.object[1])
    assert isinstance(commit, Commit), "it was read as one before"
    checkout = CommitCheckout(lookup, commit, target, cache)
    checkout.share_trees()
    files = read_manifests(checkout, split_manifest_path(target.path), _MANIFEST_LIMITS)
    return CommitBuildContexts(checkout).find_context(files, target.variables, target.folder)


@contextmanager
def _open_commit_objects(
    target: ListBuildContext | SendBuildContext, cache: GitObjectCache
) -> Iterator[tuple[ObjectID, ObjectLookup] | None]:
    if target.location.kind == "folder":
        directory = LocalDirectoryAsGitCommit(
            target.location.path, _MANIFEST_LIMITS, target.variables
        )
        yield directory.compute_synthetic_commit_id(), directory.get_git_object
    else:
        with open_repository(target, cache) as repository:
            sha = repository.open_commit()
            yield None if sha is None else (sha, repository)


# -- creating commits ------------------------------------------------------------------------------

COMMIT_AUTHOR = b"mill <mill@localhost>"
PathSegments = tuple[bytes, ...]


class BranchMovedError(Exception):
    """Another push has moved the branch since it was read."""


def _write_commit(target: WriteCommit, cache: GitObjectCache) -> BranchHead | CommitRejected:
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
        repository = RemoteRepository(cache, target)
        repository.open_commit()
        return _push_commit(target, old, _build_commit_objects(repository, old, target))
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
    if target.branch:
        for git_object in new_objects:
            repo.object_store.add_object(git_object)
        if not repo.refs.set_if_equals(full_ref_name(target), old, new_objects[-1].id):
            raise BranchMovedError
    else:
        # The Raft log will reference this commit, so it must survive a power cut, like a push.
        # A loose object could also be blocked by the lock file of a reader that was killed.
        repo.object_store.fsync_object_files = True
        repo.object_store.add_objects([(item, None) for item in dict.fromkeys(new_objects)])
    return BranchHead(new_objects[-1].id.decode())


def _push_commit(
    target: WriteCommit, old: ObjectID, new_objects: list[ShaFile]
) -> BranchHead | CommitRejected:
    ref = full_ref_name(target)
    new = new_objects[-1].id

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
