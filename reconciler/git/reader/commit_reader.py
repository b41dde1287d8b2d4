"""Read a branch's head, or a commit's manifests, inside a reader process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
from dulwich.objects import Commit, ObjectID
from dulwich.refs import Ref

from reconciler.git.reader.commit_build_contexts import (
    LocalDirectoryAsGitCommit,
    add_referenced_files,
)
from reconciler.git.reader.commit_log import detect_history_rewrite
from reconciler.git.reader.commit_signatures import find_signature_problem
from reconciler.git.reader.commit_tree_reader import (
    CommitCheckout,
    PathMissingError,
    TreeRejectedError,
    read_manifests,
)
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.reader_messages import (
    BranchHead,
    BranchOrPathMissing,
    CommitManifests,
    CommitRejected,
    GitReadLimits,
    GitTarget,
    ReadCommit,
    ReadHead,
    ReadRules,
)
from reconciler.git.reader.reftable import read_refs
from reconciler.git.reader.remote_fetch import (
    FetchTooLargeError,
    full_ref_name,
    list_remote_refs,
    open_local_repo,
    peel_tag,
    resolve_commit_in_local_repo,
    sanitize_first_line,
)
from reconciler.git.reader.repositories import GitRepository, ObjectLookup, open_repository
from reconciler.git.repository_url import HEAD, TAG_REF_PREFIX, split_manifest_path

MAX_LISTED_BRANCHES = 10
"""The number of branch names listed in an error message."""
_BRANCH_REF_PREFIX = b"refs/heads/"


def read_branch_head(
    target: ReadHead, limits: GitReadLimits, remote_refs: Mapping[Ref, ObjectID]
) -> BranchHead | BranchOrPathMissing:
    """Return a branch's head, which for a remote repository is among `remote_refs`."""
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
        sha = remote_refs.get(full_ref_name(target))
    return (
        BranchHead(sha.decode()) if sha else _missing_branch_result(target, _list_branches(target))
    )


def read_commit(
    target: ReadCommit, cache: GitObjectCache
) -> CommitManifests | BranchOrPathMissing | CommitRejected:
    """Read the newest commit of a branch and its manifests."""
    sha = ""
    rules = target.rules
    limits = cache.limits
    try:
        if target.location.kind == "folder":
            directory = LocalDirectoryAsGitCommit(target.location.path, limits, rules.variables)
            head = directory.compute_synthetic_commit_id()
            return _load_commit_manifests(directory.get_git_object, head, target, cache)
        with open_repository(target, cache) as repository:
            commit = repository.open_commit(target.listed_head)
            if commit is None:
                return _missing_branch_result(target)
            sha = commit.decode()
            manifests = _load_commit_manifests(repository, commit, target, cache)
            return _check_rewrite(manifests, rules, repository)
    except PathMissingError as error:
        return BranchOrPathMissing(f"the commit has no directory {error}", sha)
    except (TreeRejectedError, FetchTooLargeError) as error:
        return CommitRejected(str(error), sha)
    except MemoryError:
        return CommitRejected(
            f"reading the commit exceeds the memory limit of {limits.memory_bytes >> 20} MiB", sha
        )


def _check_rewrite(
    manifests: CommitManifests, rules: ReadRules, repository: GitRepository
) -> CommitManifests | CommitRejected:
    """Check whether a branch was force-pushed, and if so, record the previous head in the commit's
    result.

    An undetermined history is not reported as a rewrite, but is rejected if the source forbids
    rewrites.
    """
    if not rules.since or rules.since == manifests.sha:
        return manifests
    try:
        is_rewritten = detect_history_rewrite(repository, manifests.sha, rules.since)
    except Exception:  # an untrusted server, and the manifests were already read
        if rules.linear:  # a failed request says nothing about the commit, so it is retried
            raise
        is_rewritten = None
    if rules.linear and is_rewritten is not False:
        how = "does not descend from" if is_rewritten else "cannot be verified to descend from"
        return CommitRejected(
            f"the branch was rewritten, which this source does not allow: "
            f"{manifests.sha[:7]} {how} {rules.since[:7]}",
            manifests.sha,
        )
    return msgspec.structs.replace(manifests, rewrites=rules.since) if is_rewritten else manifests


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


def _load_commit_manifests(
    lookup: ObjectLookup, sha: ObjectID, target: ReadCommit, cache: GitObjectCache
) -> CommitManifests:
    git_object = lookup(peel_tag(lookup, sha))
    if not isinstance(git_object, Commit):
        kind = "tag" if target.branch.startswith(TAG_REF_PREFIX) else "branch"
        raise TreeRejectedError(f"the {kind} does not point at a commit")
    rules = target.rules
    if rules.signers and (problem := find_signature_problem(git_object, rules.signers)):
        raise TreeRejectedError(f"commit {sha.decode()[:7]} was rejected: {problem}")
    checkout = CommitCheckout(lookup, git_object, target, cache)
    checkout.share_trees()
    files = read_manifests(checkout, split_manifest_path(target.path), cache.limits)
    files = add_referenced_files(checkout, files, rules.variables)
    return CommitManifests(
        sha.decode(),
        files,
        author=sanitize_first_line(git_object.author),
        subject=sanitize_first_line(git_object.message.strip()),
    )
