"""Identify a build context, the directory that an image is built from, by its files' git ids."""

from __future__ import annotations

import hashlib
import json
import os
import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from reconciler.errors import MillError
from reconciler.util.jvm_build_files import has_jvm_build_file_name

if TYPE_CHECKING:
    from _hashlib import _HashObject

# A build context is stored among the cluster's images, as an OCI artifact with one blob. Pure.
#
# It has its own repository, named after its content hash, and no tag. It is not shown to users, and
# is removed two hours after its upload.


CONTEXT_REPOSITORY_PREFIX = "mill.folder"
"""Not a valid service name, so it cannot collide with a service's repository."""
MANIFEST_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
EMPTY_CONFIG = b"{}"
"""The empty config blob that accompanies the files, because every manifest must reference a config.
"""
_CONTEXT_MEDIA_TYPE = "application/vnd.mill.folder.v1.tar+gzip"


def build_context_repository_name(context_hash: str) -> str:
    """Return the name of the repository that stores the build context with this hash."""
    return f"{CONTEXT_REPOSITORY_PREFIX}/{context_hash}"


def build_context_manifest(digest: str, size: int) -> tuple[str, bytes]:
    """Return the digest and bytes of the OCI manifest for a build context's archive blob."""
    empty = {
        "mediaType": "application/vnd.oci.empty.v1+json",
        "size": len(EMPTY_CONFIG),
        "digest": _sha256_digest(EMPTY_CONFIG),
    }
    body = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPE,
            "artifactType": _CONTEXT_MEDIA_TYPE,
            "config": empty,
            "layers": [{"mediaType": _CONTEXT_MEDIA_TYPE, "digest": digest, "size": size}],
        }
    ).encode()
    return _sha256_digest(body), body


def _sha256_digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


# Identifying a build context by the git ids of its files. Pure.
#
# With git's blob ids, a directory on a laptop and the same one in a commit have the same hash.
# Sources need not fetch a file to identify it, and unchanged input is not rebuilt, however it
# arrives.


FILE_MODE = 0o100644
EXECUTABLE_MODE = 0o100755
SYMLINK_MODE = 0o120000
MAX_CONTEXT_FILES = 50_000
MAX_CONTEXT_BYTES = 512 << 20
MANIFEST_SUFFIX = ".mill"
"""Manifests describe how an image runs and are left out of the context, so that changing `replicas`
causes no rebuild.
"""
EMPTY_DIRECTORY_MARKER = "..//directory/"
HIDDEN_FILE_MARKER = "..//hidden/"
"""A marker is one of these prefixes and a path. It names a directory without files, or a file that
is sent for the builder but ignored for the image.

Markers are hashed and packed as empty files outside the context. So a context that needs none has
the hash of its files, and an older node verifies the markers and then discards them.
"""
_SHA256_HEX_CHARS = 64


class BuildContextEntry(NamedTuple):
    """A file or symlink in a build context: its relative path, its git file mode and its git blob
    id.
    """

    path: str
    mode: int
    blob: str

    def encode(self) -> bytes:
        """Return the entry's part of the text that the context hash is computed from."""
        return f"{self.mode:o} {self.blob} {self.path}\0".encode("utf-8", "surrogateescape")


class LfsPointer(NamedTuple):
    """A Git LFS pointer: the SHA-256 and size of the file's real content."""

    oid: str
    size: int

    @property
    def text(self) -> bytes:
        """Return the pointer file's content, as git-lfs writes it."""
        return b"version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize %d\n" % (
            self.oid.encode(),
            self.size,
        )


MAX_LFS_POINTER_BYTES = 200
"""No Git LFS pointer file is longer."""
_LFS_POINTER_RE = re.compile(
    rb"version https://git-lfs\.github\.com/spec/v1\n(?:.*\n)*?"
    rb"oid sha256:([0-9a-f]{64})\nsize (\d{1,15})\n?"
)


def parse_lfs_pointer(text: bytes) -> LfsPointer | None:
    """Parse a Git LFS pointer file. Return None if `text` is not one."""
    match = _LFS_POINTER_RE.fullmatch(text)
    return LfsPointer(match[1].decode(), int(match[2])) if match else None


GIT_OBJECT_FORMATS = ("sha1", "sha256")
"""The hash algorithms for git object ids, named as in `git init --object-format`."""


def new_git_blob_hasher(size: int, object_format: str = GIT_OBJECT_FORMATS[0]) -> _HashObject:
    """Return a hash object that yields git's blob id once it has been updated with `size` bytes of
    content.
    """
    return hashlib.new(object_format, b"blob %d\0" % size, usedforsecurity=False)


def compute_context_hash(entries: Sequence[BuildContextEntry], markers: Sequence[str] = ()) -> str:
    """Return the hash, as 64 hex digits, that identifies a build context with these entries and
    markers.
    """
    all_entries = list(entries)
    if markers:
        object_format = "sha256" if len(entries[0].blob) == _SHA256_HEX_CHARS else "sha1"
        empty_blob = new_git_blob_hasher(0, object_format).hexdigest()
        all_entries += [BuildContextEntry(marker, FILE_MODE, empty_blob) for marker in markers]
    return hashlib.sha256(b"".join(map(BuildContextEntry.encode, sorted(all_entries)))).hexdigest()


def is_manifest_path(path: str) -> bool:
    """Return True for a mill manifest. JVM build files are recognized only by name, since a context
    is listed without reading its files.
    """
    return path.endswith(MANIFEST_SUFFIX) and not has_jvm_build_file_name(path)


def is_outside_context(path: str) -> bool:
    """Return whether a normalized relative path leaves the directory that it starts from."""
    return path.partition("/")[0] == ".."


def list_parent_directories(paths: Iterable[str]) -> set[str]:
    """Return every directory that contains one of these relative paths, at any depth."""
    directories = set[str]()
    for path in paths:
        directory = path.rpartition("/")[0]
        while directory and directory not in directories:
            directories.add(directory)
            directory = directory.rpartition("/")[0]
    return directories


READ_CHUNK_BYTES = 1 << 20


class ContextFileContent(NamedTuple):
    """The size and streamed content of one file in a build context.

    If `is_lfs`, the file is stored in Git LFS and identified by its pointer's blob id.
    """

    size: int
    content: Iterator[bytes]
    is_lfs: bool = False


class BuildContextChangedError(MillError):
    """A file changed while it was being read, or a received build context is corrupt or does not
    match its hash.
    """

    problem_type = "changed"


def read_context_entry(
    path: str, name: str, object_format: str = GIT_OBJECT_FORMATS[0]
) -> BuildContextEntry:
    """Hash the file or symlink at `path`, and return its context entry under `name`."""
    status = os.lstat(path)
    if stat.S_ISLNK(status.st_mode):
        target = os.fsencode(os.readlink(path))
        digest = new_git_blob_hasher(len(target), object_format)
        digest.update(target)
        return BuildContextEntry(name, SYMLINK_MODE, digest.hexdigest())
    digest = new_git_blob_hasher(status.st_size, object_format)
    for chunk in read_file_chunks(path):
        digest.update(chunk)
    return BuildContextEntry(
        name, EXECUTABLE_MODE if status.st_mode & 0o100 else FILE_MODE, digest.hexdigest()
    )


def read_file_chunks(path: str) -> Iterator[bytes]:
    """Yield a file's content in chunks."""
    with open(path, "rb") as file:
        while chunk := file.read(READ_CHUNK_BYTES):
            yield chunk
