"""Read manifests, submodules and Git LFS files from a commit's tree, inside a reader process. The
walk is bounded.

All names and contents are untrusted. Names are used only as labels, never as paths on disk.
"""

from __future__ import annotations

import io
import posixpath
import shlex
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec
from dulwich.config import ConfigFile, parse_submodules
from dulwich.errors import GitProtocolError
from dulwich.objects import Blob, Commit, ObjectID, Tree
from urllib3.exceptions import HTTPError

from reconciler.errors import MillError
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.reader_messages import GitReadLimits, GitTarget
from reconciler.git.reader.remote_fetch import ContentUnavailableError
from reconciler.git.reader.repositories import ObjectLookup, RemoteRepository, expect_file
from reconciler.git.reader.transport import GitHttpPool, GitRateLimitedError, IsolatedSshVendor
from reconciler.git.repository_url import GitCredentials, GitLocation, parse_location
from reconciler.oci.build_context import LfsPointer, read_file_chunks
from reconciler.util.jvm_build_files import is_jvm_build_file
from reconciler.versioned_structs import DECODE_ERRORS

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
    lookup: ObjectLookup, commit: Commit, parts: tuple[str, ...], limits: GitReadLimits
) -> dict[str, bytes]:
    """Return every regular `*.mill` file below the directory `parts`, by its path in the
    repository, except for the build files of the JVM build tool Mill.

    `lookup` raises KeyError for an object that was not fetched because it exceeds the size limit.
    """
    files: dict[str, bytes] = {}
    total = skipped_bytes = 0
    for name, mode, sha in _list_manifest_entries(lookup, commit, parts, limits):
        data = read_blob(lookup, name, mode, sha, limits)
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
    lookup: ObjectLookup, commit: Commit, parts: tuple[str, ...], limits: GitReadLimits
) -> list[tuple[bytes, int, ObjectID]]:
    """Return the path, mode and id of each `*.mill` entry below the directory `parts`."""
    base = "".join(f"{part}/" for part in parts)
    entries, visited, suffix = [], 0, MANIFEST_SUFFIX.encode()
    stack = [(_find_subtree(lookup, commit.tree, parts), base.encode())]
    while stack:
        tree_id, prefix = stack.pop()
        tree = read_tree(lookup, tree_id)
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
                    expect_file(lookup, sha, _decode_manifest_path(prefix + name))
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


def read_blob(
    lookup: ObjectLookup, path: bytes, mode: int, sha: ObjectID, limits: GitReadLimits
) -> bytes:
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
    expect_file(lookup, sha, label)
    try:
        blob = lookup(sha)
    except KeyError as error:
        raise too_large from error
    if not isinstance(blob, Blob):
        raise TreeRejectedError(
            f"the repository is corrupted: {label} does not point to a blob object"
        )
    if blob.raw_length() > limits.file_bytes:
        raise too_large
    return blob.data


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


# Content that a commit references but does not contain: submodules and Git LFS files. The source's
# credentials are sent only to the source's own server.

MAX_SUBMODULE_DEPTH = 5
LFS_BATCH_SIZE = 100
"""The number of files per batch request, as in git-lfs."""
LFS_CHUNK_BYTES = 1 << 20
LFS_READ_TIMEOUT_S = 30.0
_GITMODULES_FILE = b".gitmodules"
_LFS_MEDIA_TYPE = "application/vnd.git-lfs+json"


class _LfsAction(msgspec.Struct):
    href: str
    header: dict[str, str] = {}


class _LfsObjectFailure(msgspec.Struct):
    message: str = ""


class _LfsObject(msgspec.Struct):
    oid: str
    actions: dict[str, _LfsAction] = {}
    error: _LfsObjectFailure | None = None


class _LfsBatchResponse(msgspec.Struct):
    objects: list[_LfsObject]


class CommitCheckout(NamedTuple):
    """One commit of a repository or submodule, with access to its objects."""

    lookup: ObjectLookup
    commit: Commit
    target: GitTarget
    cache: GitObjectCache
    depth: int = 0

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
            branch="",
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
        try:
            mode, sha = read_tree(self.lookup, self.commit.tree)[_GITMODULES_FILE]
            text = read_blob(self.lookup, _GITMODULES_FILE, mode, sha, self.cache.limits)
            urls = {
                module_path.decode(): url.decode()
                for module_path, url, _ in parse_submodules(ConfigFile.from_file(io.BytesIO(text)))
            }
            url, parent = urls[path], self.target.location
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
        return location


class LfsClient:
    """Downloads the Git LFS files of one repository."""

    def __init__(self, target: GitTarget) -> None:
        self._target = target
        self._http = GitHttpPool(target.location.origin, target.credentials, LFS_READ_TIMEOUT_S)
        self._server: _LfsAction | None = None
        self._objects: dict[str, _LfsObject] = {}

    def read(
        self, path: str, pointer: LfsPointer, others: Callable[[], Iterable[LfsPointer]]
    ) -> Iterator[bytes]:
        """Stream the content of the LFS file at `path`, looking up `others` in the same batch
        request. Raises ContentUnavailableError on failure.
        """
        if self._target.location.kind == "local":
            return self._read_local_object(path, pointer)
        try:
            if pointer.oid not in self._objects:
                self._request_batch(
                    [
                        pointer,
                        *(
                            other
                            for other in others()
                            if other.oid not in self._objects and other.oid != pointer.oid
                        ),
                    ]
                )
            lfs_object = self._objects[pointer.oid]
            if "download" not in lfs_object.actions:
                raise ContentUnavailableError(
                    lfs_object.error.message if lfs_object.error else "object not found"
                )
            action = lfs_object.actions["download"]
            response = self._http.request("GET", action.href, action.header, preload_content=False)
            if response.status != HTTPStatus.OK:
                raise ContentUnavailableError(
                    f"the Git LFS server returned HTTP status {response.status}"
                )
        except (
            ContentUnavailableError,
            KeyError,
            GitProtocolError,
            HTTPError,
            GitRateLimitedError,
            *DECODE_ERRORS,
        ) as error:
            raise self._download_error(path, str(error)) from error
        return response.stream(LFS_CHUNK_BYTES)

    def _request_batch(self, pointers: Sequence[LfsPointer]) -> None:
        server = self._server = self._server or self._discover_server()
        request = {
            "operation": "download",
            "transfers": ["basic"],
            "objects": [pointer._asdict() for pointer in pointers[:LFS_BATCH_SIZE]],
        }
        response = self._http.request(
            "POST",
            f"{server.href.rstrip('/')}/objects/batch",
            {"Accept": _LFS_MEDIA_TYPE, "Content-Type": _LFS_MEDIA_TYPE, **server.header},
            body=msgspec.json.encode(request),
        )
        if response.status != HTTPStatus.OK:
            raise ContentUnavailableError(
                f"the Git LFS server returned HTTP status {response.status}"
            )
        self._objects |= {
            lfs_object.oid: lfs_object
            for lfs_object in msgspec.json.decode(response.data, type=_LfsBatchResponse).objects
        }

    def _discover_server(self) -> _LfsAction:
        """Return the LFS server's address, as described in "Server discovery" in the git-lfs
        documentation.
        """
        location = self._target.location
        if location.kind == "http":
            path = location.path.rstrip("/").removesuffix(".git")
            return _LfsAction(f"{location.origin}{path}.git/info/lfs")
        url = urlsplit(location.origin)
        assert url.hostname is not None, "it was parsed"
        command = f"git-lfs-authenticate {shlex.quote(location.path.lstrip('/'))} download"
        process = IsolatedSshVendor(self._target.credentials or GitCredentials()).run_command(
            url.hostname, command.encode(), url.username, url.port
        )
        try:
            return msgspec.json.decode(process.read(), type=_LfsAction)
        finally:
            process.close()

    def _read_local_object(self, path: str, pointer: LfsPointer) -> Iterator[bytes]:
        """Stream an LFS object from a local repository, where git-lfs stores it next to git's
        objects.
        """
        name = f"lfs/objects/{pointer.oid[:2]}/{pointer.oid[2:4]}/{pointer.oid}"
        root = Path(self._target.location.path)
        for file in (root / ".git" / name, root / name):
            if file.is_file():
                return read_file_chunks(str(file))
        raise self._download_error(path, "object not found")

    def _download_error(self, path: str, reason: str) -> ContentUnavailableError:
        return ContentUnavailableError(
            f"cannot download the Git LFS file {path} from {self._target.location.display_name}: "
            f"{reason}; upload it with git lfs push, or add it to .dockerignore"
        )
