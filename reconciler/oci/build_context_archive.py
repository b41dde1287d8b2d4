"""Pack a build context into one stream, and read it back.

The stream is a gzipped tar without owners or timestamps. It may omit the files that its receiver
has, and then names them by fingerprint. The receiver verifies the result against the context hash.
"""

from __future__ import annotations

import hashlib
import os
import tarfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import IO

from reconciler.oci.build_context import (
    EXECUTABLE_MODE,
    FILE_MODE,
    MAX_CONTEXT_BYTES,
    MAX_CONTEXT_FILES,
    READ_CHUNK_BYTES,
    SYMLINK_MODE,
    BuildContextChangedError,
    BuildContextEntry,
    ContextFileContent,
)
from reconciler.oci.dockerignore import DOCKERIGNORE

GZIP_LEVEL = 1
"""gzip's fastest level, because the link to the cluster is usually faster than the default level.
"""
OMITTED_FILES_MEMBER = "..//omitted"
"""The member with the fingerprints of the files that the archive omits."""
FINGERPRINT_BYTES = 8
"""Short, because a collision only makes the context hash differ, and then all files are sent."""
_LFS_MODE_BIT = 0o1000
"""The bit in a tar member's mode that marks a Git LFS file. Files and symlinks have no other use
for it.
"""
_MAX_TAR_OVERHEAD_BYTES = 1 << 13
"""The most that a file adds to the archive besides its content. A long name needs an extra header.
"""


def compute_fingerprint(entry: BuildContextEntry) -> bytes:
    """Return a short digest of a file's path, mode and id."""
    return hashlib.blake2b(entry.encode(), digest_size=FINGERPRINT_BYTES).digest()


def split_fingerprints(joined: bytes) -> list[bytes]:
    """Split concatenated fingerprints."""
    starts = range(0, len(joined), FINGERPRINT_BYTES)
    return [joined[start : start + FINGERPRINT_BYTES] for start in starts]


def omit_known_entries(
    entries: list[BuildContextEntry], known: bytes
) -> tuple[list[BuildContextEntry], bytes]:
    """Return the entries whose fingerprints are not in `known`, and those of the others."""
    if not known:
        return entries, b""
    known_fingerprints = set(split_fingerprints(known))
    unknown = []
    omitted = []
    for entry in entries:
        fingerprint = compute_fingerprint(entry)
        if fingerprint in known_fingerprints:
            omitted.append(fingerprint)
        else:
            unknown.append(entry)
    return unknown, b"".join(omitted)


def pack_build_context(
    entries: Iterable[BuildContextEntry],
    open_entry: Callable[[BuildContextEntry], ContextFileContent],
    markers: Iterable[str],
    omitted: bytes,
) -> Iterator[bytes]:
    """Yield the reproducible archive of a build context's files and markers.

    `omitted` has the fingerprints of its other files.
    """
    writer = _TarGzWriter()
    # Older nodes apply the ignore files while they read, so these come first.
    for entry in sorted(entries, key=lambda item: (not item.path.endswith(DOCKERIGNORE), item)):
        yield from writer.add(entry, open_entry(entry))
    members = dict.fromkeys(markers, b"")
    if omitted:
        members[OMITTED_FILES_MEMBER] = omitted
    for path, data in members.items():
        content = ContextFileContent(len(data), iter((data,)))
        yield from writer.add(BuildContextEntry(path, FILE_MODE, ""), content)
    yield writer.finish()


class _TarGzWriter:
    """A streaming writer for a gzipped tar."""

    def __init__(self) -> None:
        self._compressor = zlib.compressobj(GZIP_LEVEL, wbits=31)

    def add(self, entry: BuildContextEntry, opened: ContextFileContent) -> Iterator[bytes]:
        """Yield the compressed bytes for one file or symlink."""
        info = tarfile.TarInfo(entry.path)
        size = opened.size
        content = opened.content
        info.mode = 0o755 if entry.mode == EXECUTABLE_MODE else 0o644
        if opened.is_lfs:
            info.mode |= _LFS_MODE_BIT
        if entry.mode == SYMLINK_MODE:
            info.type = tarfile.SYMTYPE
            info.linkname = os.fsdecode(b"".join(content))
            size = 0
            content = iter(())
        info.size = size
        yield self._compressor.compress(info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape"))
        for chunk in content:
            size -= len(chunk)
            yield self._compressor.compress(chunk)
        if size:
            raise BuildContextChangedError(
                f"cannot pack the build context: {entry.path} changed while it was being read",
                hint="try again",
            )
        yield self._compressor.compress(b"\0" * (-info.size % tarfile.BLOCKSIZE))

    def finish(self) -> bytes:
        """Return the end-of-archive marker and the remaining compressed bytes."""
        return self._compressor.compress(b"\0" * 2 * tarfile.BLOCKSIZE) + self._compressor.flush()


def read_archive_members(stream: IO[bytes]) -> Iterator[tuple[str, int, ContextFileContent]]:
    """Yield the path, mode and content of each archive member. Raises `BuildContextChangedError` if
    the archive is invalid.
    """
    try:
        # tarfile needs only `read` in this mode.
        with tarfile.open(
            fileobj=_BoundedGzipReader(stream),
            mode="r|",
            encoding="utf-8",  # type: ignore[call-overload]
            errors="surrogateescape",
        ) as tar:
            for info in tar:
                if info.issym():
                    target = os.fsencode(info.linkname)
                    yield info.name, SYMLINK_MODE, ContextFileContent(len(target), iter((target,)))
                elif info.isreg() and (file := tar.extractfile(info)) is not None:
                    yield (
                        info.name,
                        EXECUTABLE_MODE if info.mode & 0o100 else FILE_MODE,
                        ContextFileContent(
                            info.size,
                            iter(partial(file.read, READ_CHUNK_BYTES), b""),
                            bool(info.mode & _LFS_MODE_BIT),
                        ),
                    )
                else:
                    raise BuildContextChangedError(
                        f"build context contains {info.name}, which is not a regular "
                        "file or a symlink"
                    )
    except (tarfile.TarError, zlib.error, ValueError, OSError) as error:
        raise BuildContextChangedError(
            f"build context is incomplete or corrupt: {error}",
            hint="deploy again to upload it again",
        ) from error


class _BoundedGzipReader:
    """A file-like reader that decompresses a packed build context, and enforces the context size
    limit.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._decompressor = zlib.decompressobj(wbits=31)
        self._total_bytes = 0

    def read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size and not self._decompressor.eof:
            compressed = self._decompressor.unconsumed_tail or self._stream.read(READ_CHUNK_BYTES)
            if not compressed:
                break
            data += self._decompressor.decompress(compressed, size - len(data))
        self._total_bytes += len(data)
        if self._total_bytes > MAX_CONTEXT_BYTES + _MAX_TAR_OVERHEAD_BYTES * MAX_CONTEXT_FILES:
            raise BuildContextChangedError(
                "build context exceeds the size limit",
                hint="exclude large files in .dockerignore, then deploy again",
            )
        return bytes(data)
