"""Read Git LFS files, inside a reader process.

A file is downloaded into the git cache, which keeps it for as long as its pointer. It is checked
against the pointer's SHA-256 whenever it is read.
"""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import cached_property, partial
from http import HTTPStatus
from itertools import islice
from pathlib import Path
from typing import BinaryIO
from urllib.parse import urlsplit

import msgspec
from dulwich.errors import GitProtocolError
from dulwich.objects import Blob, ObjectID, ShaFile
from urllib3 import BaseHTTPResponse
from urllib3.exceptions import HTTPError

from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.reader_messages import GitTarget
from reconciler.git.reader.remote_fetch import ContentUnavailableError, describe_git_error
from reconciler.git.reader.transport import GitHttpPool, GitRateLimitedError, IsolatedSshVendor
from reconciler.git.repository_url import GitCredentials
from reconciler.oci.build_context import MAX_LFS_POINTER_BYTES, LfsPointer, parse_lfs_pointer
from reconciler.versioned_structs import DECODE_ERRORS

LFS_BATCH_SIZE = 100
"""The number of files per batch request, as in git-lfs."""
LFS_CHUNK_BYTES = 1 << 20
LFS_READ_TIMEOUT_S = 30.0
_LFS_MEDIA_TYPE = "application/vnd.git-lfs+json"
_UPLOAD_HINT = "upload it with git lfs push, or add it to .dockerignore if only a build uses it"
_REQUEST_ERRORS = (
    ContentUnavailableError,
    GitProtocolError,
    HTTPError,
    GitRateLimitedError,
    *DECODE_ERRORS,
)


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


def parse_pointer_blob(git_object: ShaFile | None) -> LfsPointer | None:
    """Return the Git LFS pointer that a git object contains, or None."""
    if isinstance(git_object, Blob) and git_object.raw_length() <= MAX_LFS_POINTER_BYTES:
        return parse_lfs_pointer(git_object.data)
    return None


class LfsFiles:
    """The Git LFS files of one repository.

    `expected_files` has the ids of the blobs that will be read. The pointers among them are looked
    up in batches.
    """

    def __init__(
        self, target: GitTarget, cache: GitObjectCache, expected_files: Iterable[ObjectID]
    ) -> None:
        self._target = target
        self._cache = cache
        self._expected_files = expected_files
        self._examined_files: set[ObjectID] = set()
        self._objects: dict[str, _LfsObject] = {}

    def read(self, path: str, pointer_id: ObjectID, pointer: LfsPointer) -> Iterator[bytes]:
        """Stream the LFS file at `path`, whose pointer is the blob `pointer_id`. Raises
        ContentUnavailableError on failure.
        """
        with self._open(path, pointer_id, pointer) as file:
            yield from iter(partial(file.read, LFS_CHUNK_BYTES), b"")

    def _open(self, path: str, pointer_id: ObjectID, pointer: LfsPointer) -> BinaryIO:
        if self._target.location.kind not in ("http", "ssh"):
            # git-lfs stores its files next to git's objects.
            name = f"lfs/objects/{pointer.oid[:2]}/{pointer.oid[2:4]}/{pointer.oid}"
            root = Path(self._target.location.path)
            for stored_path in (root / ".git" / name, root / name):
                if file := _open_if_intact(stored_path, pointer):
                    return file
            raise self._download_error(path, f"object not found; {_UPLOAD_HINT}")
        cached_path = self._cache.get_lfs_path(pointer_id)
        if file := _open_if_intact(cached_path, pointer):
            return file
        with self._cache.writing():
            self._cache.add_lfs_file(pointer_id, self._download(path, pointer_id, pointer))
        if file := _open_if_intact(cached_path, pointer):
            return file
        raise self._download_error(path, "the content that arrived does not match its pointer")

    def _download(self, path: str, pointer_id: ObjectID, pointer: LfsPointer) -> Iterator[bytes]:
        self._examined_files.add(pointer_id)
        try:
            if pointer.oid not in self._objects:
                self._request_batch([pointer, *islice(self._iter_missing(), LFS_BATCH_SIZE - 1)])
            lfs_object = self._objects.get(pointer.oid, _LfsObject(pointer.oid))
            if "download" not in lfs_object.actions:
                reason = lfs_object.error.message if lfs_object.error else "object not found"
                raise ContentUnavailableError(f"{reason}; {_UPLOAD_HINT}")
            action = lfs_object.actions["download"]
            response = self._http.request("GET", action.href, action.header, preload_content=False)
            with closing(_check_status(response)):
                received_bytes = 0
                for chunk in response.stream(LFS_CHUNK_BYTES):
                    received_bytes += len(chunk)
                    if received_bytes > pointer.size:
                        raise ContentUnavailableError("it is larger than its pointer says")
                    yield chunk
        except _REQUEST_ERRORS as error:
            raise self._download_error(path, describe_git_error(error, self._target)) from error

    def _iter_missing(self) -> Iterator[LfsPointer]:
        """Yield the pointers of expected files that are neither stored nor looked up yet."""
        for sha in self._expected_files:
            if sha not in self._examined_files and sha in self._cache:
                self._examined_files.add(sha)
                pointer = parse_pointer_blob(self._cache.find(sha))
                if pointer and not self._cache.get_lfs_path(sha).exists():
                    yield pointer

    def _request_batch(self, pointers: Sequence[LfsPointer]) -> None:
        request = {
            "operation": "download",
            "transfers": ["basic"],
            "objects": [pointer._asdict() for pointer in pointers],
        }
        response = self._http.request(
            "POST",
            f"{self._server.href.rstrip('/')}/objects/batch",
            {"Accept": _LFS_MEDIA_TYPE, "Content-Type": _LFS_MEDIA_TYPE, **self._server.header},
            body=msgspec.json.encode(request),
        )
        batch = msgspec.json.decode(_check_status(response).data, type=_LfsBatchResponse)
        self._objects |= {lfs_object.oid: lfs_object for lfs_object in batch.objects}

    @cached_property
    def _http(self) -> GitHttpPool:
        target = self._target
        return GitHttpPool(target.location.origin, target.credentials, LFS_READ_TIMEOUT_S)

    @cached_property
    def _server(self) -> _LfsAction:
        """The LFS server's address, as described in "Server discovery" in the git-lfs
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
        except DECODE_ERRORS as error:
            raise ContentUnavailableError(
                "git-lfs-authenticate failed there; check that the server supports Git LFS"
            ) from error
        finally:
            process.close()

    def _download_error(self, path: str, reason: str) -> ContentUnavailableError:
        server = self._target.location.display_name
        return ContentUnavailableError(
            f"cannot download the Git LFS file {path} from {server}: {reason}"
        )


def _check_status(response: BaseHTTPResponse) -> BaseHTTPResponse:
    if response.status != HTTPStatus.OK:
        raise ContentUnavailableError(f"the Git LFS server returned HTTP status {response.status}")
    return response


def _open_if_intact(path: Path, pointer: LfsPointer) -> BinaryIO | None:
    """Open a stored LFS file. Return None if it is missing or does not match its pointer."""
    with suppress(OSError):
        if path.is_file() and path.stat().st_size == pointer.size:
            file = path.open("rb")
            if hashlib.file_digest(file, "sha256").hexdigest() == pointer.oid:
                file.seek(0)
                return file
            file.close()
    return None
