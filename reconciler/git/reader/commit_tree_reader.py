"""Read files, manifests and submodules from a commit's tree, inside a reader process. The
walk is bounded.

All names and contents are untrusted. Names are used only as labels, never as paths on disk.
"""

from __future__ import annotations

import io
import posixpath
import stat
from functools import lru_cache

from dulwich.config import ConfigFile, parse_submodules
from dulwich.objects import Blob, Commit, ObjectID, Tree

from reconciler.errors import MillError
from reconciler.git.reader.lfs_files import LfsFiles, parse_pointer_blob
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.reader_messages import GitReadLimits, GitTarget
from reconciler.git.reader.remote_fetch import ContentUnavailableError
from reconciler.git.reader.repositories import ObjectLookup, RemoteRepository, expect_file
from reconciler.git.repository_url import GitLocation, parse_location
from reconciler.oci.build_context import ContextFileContent
from reconciler.util.jvm_build_files import is_jvm_build_file

MANIFEST_SUFFIX = ".mill"
MAX_SKIPPED_BYTES = 16 << 20
"""Bounds the time spent on files that are read only to find that they are not manifests."""
_FORBIDDEN_NAMES = frozenset({b"", b".", b"..", b".git"})


class TreeRejectedError(Exception):
    """Raised if a commit's git tree has forbidden content or exceeds a limit."""


class PathMissingError(Exception):
    """Raised if a commit does not contain the requested directory. The message is the directory's
    path.
    """


def read_manifests(
    checkout: CommitCheckout, parts: tuple[str, ...], limits: GitReadLimits
) -> dict[str, bytes]:
    """Return every regular `*.mill` file below the directory `parts`, by its path in the
    repository, except for the build files of the JVM build tool Mill.
    """
    files: dict[str, bytes] = {}
    total = skipped_bytes = 0
    for name, mode, sha in _list_manifest_entries(checkout, parts, limits):
        data = checkout.read_file(name, mode, sha, limits)
        path = _decode_manifest_path(name)
        if is_jvm_build_file(path, data):
            skipped_bytes += len(data)
            if skipped_bytes > MAX_SKIPPED_BYTES:
                raise TreeRejectedError(
                    f"the commit has over {MAX_SKIPPED_BYTES >> 20} MiB of JVM build files, such "
                    f"as {path}; point the source's path at the directory with the manifests"
                )
            continue
        files[path] = data
        total += len(data)
        check_manifest_totals(path, len(files), total, limits)
    return dict(sorted(files.items()))


def _list_manifest_entries(
    checkout: CommitCheckout, parts: tuple[str, ...], limits: GitReadLimits
) -> list[tuple[bytes, int, ObjectID]]:
    """Return the path, mode and id of each `*.mill` entry below the directory `parts`."""
    base = "".join(f"{part}/" for part in parts)
    entries = []
    visited = 0
    suffix = MANIFEST_SUFFIX.encode()
    stack = [(_find_subtree(checkout.lookup, checkout.commit.tree, parts), base.encode())]
    while stack:
        tree_id, prefix = stack.pop()
        tree = checkout.read_tree(tree_id)
        visited += len(tree)
        if visited > limits.entries:
            raise TreeRejectedError(
                f"the directory /{base} has more than {limits.entries:,} files and "
                "directories; point the source's path at the directory with the manifests"
            )
        for name in tree:
            mode, sha = tree[name]
            if name.lower() in _FORBIDDEN_NAMES or b"/" in name:
                raise TreeRejectedError(
                    f"the commit contains a file name that git forbids: {name[:80]!r}"
                )
            if stat.S_ISDIR(mode):
                stack.append((sha, prefix + name + b"/"))
            elif name.endswith(suffix):
                entries.append((prefix + name, mode, sha))
                if stat.S_ISREG(mode):
                    expect_file(checkout.lookup, sha, _decode_manifest_path(prefix + name))
    return entries


def _find_subtree(lookup: ObjectLookup, tree_id: ObjectID, parts: tuple[str, ...]) -> ObjectID:
    for number, part in enumerate(parts, 1):
        try:
            mode, tree_id = read_tree(lookup, tree_id)[part.encode()]
        except KeyError as error:
            raise PathMissingError("/" + "/".join(parts[:number])) from error
        if not stat.S_ISDIR(mode):
            raise PathMissingError("/" + "/".join(parts[:number]))
    return tree_id


def read_tree(lookup: ObjectLookup, tree_id: ObjectID) -> Tree:
    """Return a tree object. Raises TreeRejectedError if it is missing or is not a tree."""
    try:
        tree = lookup(tree_id)
    except KeyError as error:
        raise TreeRejectedError("the repository is incomplete: a tree object is missing") from error
    if not isinstance(tree, Tree):
        raise TreeRejectedError(
            "the repository is corrupted: a directory entry does not point to a tree object"
        )
    return tree


def _decode_manifest_path(path: bytes) -> str:
    try:
        label = path.decode()
    except UnicodeDecodeError as error:
        raise TreeRejectedError(f"a manifest's name is not UTF-8: {path[:200]!r}") from error
    if not label.isprintable() or "\\" in label:
        raise TreeRejectedError(f"a manifest's name is not printable: {label[:200]!r}")
    return label


def check_manifest_totals(path: str, files: int, total: int, limits: GitReadLimits) -> None:
    """Raise TreeRejectedError if the manifests up to `path` are too many or too large."""
    if files > limits.files:
        raise TreeRejectedError(
            f"{path}: the commit exceeds the limit of {limits.files:,} manifests"
        )
    if total > limits.total_bytes:
        raise TreeRejectedError(
            f"{path}: the total size of the manifests exceeds the limit of "
            f"{limits.total_bytes // 1024} KiB"
        )


MAX_SUBMODULE_DEPTH = 5
MAX_CACHED_TREES = 8_192
"""Directories are searched for manifests, and then again for each build context."""
_GITMODULES_FILE = b".gitmodules"


@lru_cache(1)
def _get_shared_trees(_repository: str, _commit: ObjectID) -> dict[ObjectID, Tree]:
    """Return a commit's cache of trees. One reader checks a push, polls it and sends its files."""
    return {}


class CommitCheckout:
    """One commit of a repository or submodule. Every file is read through `open_file`.

    The source's credentials are sent only to the source's own server.
    """

    def __init__(
        self,
        lookup: ObjectLookup,
        commit: Commit,
        target: GitTarget,
        cache: GitObjectCache,
        depth: int = 0,
    ) -> None:
        self.lookup = lookup
        self.commit = commit
        self.target = target
        self.cache = cache
        self.depth = depth
        self._trees: dict[ObjectID, Tree] = {}
        expected_files = lookup.expected_files if isinstance(lookup, RemoteRepository) else {}
        self._lfs_files = LfsFiles(target, cache, expected_files)

    def share_trees(self) -> None:
        """Share a local commit's cached trees with this reader's other jobs."""
        if self.target.location.kind == "local":
            self._trees = _get_shared_trees(self.target.location.path, self.commit.id)

    def read_tree(self, tree_id: ObjectID) -> Tree:
        """Return a tree object from the cache, or read it. Raises TreeRejectedError."""
        tree = self._trees.pop(tree_id, None)
        if tree is None:
            tree = read_tree(self.lookup, tree_id)
        self._trees[tree_id] = tree
        if len(self._trees) > MAX_CACHED_TREES:
            del self._trees[next(iter(self._trees))]
        return tree

    def open_file(self, path: str, sha: ObjectID) -> ContextFileContent:
        """Return the verified content of a file or symlink, whether it is in git or in Git LFS.

        A missing file is fetched together with the others that `expect_file` has declared. An LFS
        file is fetched only once its content is read, so the caller can check its size first.
        `path` is only for messages.

        Raises KeyError if the server omitted the file because of its size. A failed request raises
        another exception, such as ContentUnavailableError.
        """
        expect_file(self.lookup, sha, path)
        blob = self.lookup(sha)
        if not isinstance(blob, Blob):
            raise TreeRejectedError(
                f"the repository is corrupted: {path} does not point to a blob object"
            )
        if pointer := parse_pointer_blob(blob):
            content = self._lfs_files.read(path, sha, pointer)
            return ContextFileContent(pointer.size, content, is_lfs=True)
        return ContextFileContent(blob.raw_length(), iter(blob.chunked))

    def read_file(self, path: bytes, mode: int, sha: ObjectID, limits: GitReadLimits) -> bytes:
        """Return the content of a regular file. Raises TreeRejectedError if it is too large or of
        another type.
        """
        label = _decode_manifest_path(path)
        if stat.S_ISLNK(mode):
            raise TreeRejectedError(
                f"{label} is a symlink, which is not supported; commit a regular file instead"
            )
        if not stat.S_ISREG(mode):
            raise TreeRejectedError(f"{label} is a submodule, not a file")
        too_large = TreeRejectedError(f"{label} is larger than {limits.file_bytes // 1024} KiB")
        try:
            file = self.open_file(label, sha)
        except KeyError as error:
            raise too_large from error
        if file.size > limits.file_bytes:
            raise too_large
        return b"".join(file.content)

    def fetch_submodule(self, path: str, sha: ObjectID) -> CommitCheckout:
        """Fetch the submodule at `path`. Raises TreeRejectedError or ContentUnavailableError on
        failure.
        """
        if self.depth == MAX_SUBMODULE_DEPTH:
            raise TreeRejectedError(
                f"{path}: submodules are nested more than {MAX_SUBMODULE_DEPTH} levels deep"
            )
        location = self._submodule_location(path)
        same_server = (location.kind, location.host) == (
            self.target.location.kind,
            self.target.location.host,
        ) and location.is_encrypted >= self.target.location.is_encrypted
        target = GitTarget(
            location=location,
            commit=sha.decode(),
            credentials=self.target.credentials if same_server else None,
        )
        repository = RemoteRepository(self.cache, target, path)
        commit = repository(sha) if repository.open_commit() else None
        if not isinstance(commit, Commit):
            raise ContentUnavailableError(
                f"cannot fetch submodule {path}: {location.display_name} has no commit "
                f"{sha.decode()[:7]}; push that commit"
            )
        return CommitCheckout(repository, commit, target, self.cache, self.depth + 1)

    def _submodule_location(self, path: str) -> GitLocation:
        """Return a submodule's location from `.gitmodules`, resolving a relative URL against this
        repository's.
        """
        parent = self.target.location
        try:
            mode, sha = read_tree(self.lookup, self.commit.tree)[_GITMODULES_FILE]
            text = self.read_file(_GITMODULES_FILE, mode, sha, self.cache.limits)
            urls = {
                module_path.decode(): url.decode()
                for module_path, url, _ in parse_submodules(ConfigFile.from_file(io.BytesIO(text)))
            }
            url = urls[path]
            if url.startswith(("./", "../")):
                if parent.kind not in ("http", "ssh"):
                    raise TreeRejectedError(
                        f"submodule {path} has the relative URL {url}, which "
                        "requires a source on a git server; write its full URL in .gitmodules"
                    )
                resolved_path = posixpath.normpath(posixpath.join(parent.path, url))
                return GitLocation(parent.kind, parent.origin, resolved_path)
            location = parse_location(url)
        except (KeyError, ValueError) as error:
            raise TreeRejectedError(f"submodule {path} has no URL in .gitmodules") from error
        except MillError as error:
            raise TreeRejectedError(f"submodule {path}: {error}") from error
        if location.kind not in ("http", "ssh"):
            raise TreeRejectedError(
                f"submodule {path} is at {location.display_name}, which is not an http or ssh URL"
            )
        if (parent.kind, location.kind, location.host) == ("http", "ssh", parent.host):
            # The source has no key, but a forge serves the same path over HTTP.
            return GitLocation("http", parent.origin, "/" + location.path.lstrip("/"))
        return location
