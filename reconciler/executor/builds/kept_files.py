"""Remember which files BuildKit keeps from each service's last build.

The files are on the build disk, where BuildKit removes them like any other cache. mill stores only
their listing. BuildKit reuses a file if its size and modification time are unchanged, so a time is
never given to two versions of a file.

A build takes the listing away, and returns it only if BuildKit's copy is known to match. After an
overlapping, cancelled or killed build there is no listing, and the next build starts a new copy.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

MAX_LISTINGS_BYTES = 32 << 20
"""The size of all listings of a node. One of 2,000 files takes about 250 KB."""
_CHECKSUM_BYTES = hashlib.sha256().digest_size


class KeptFile(NamedTuple):
    """A file that was verified against its git id `blob`, and sent to BuildKit with this time."""

    path: bytes
    mode: int
    blob: str
    size: int
    mtime_ns: int


class KeptCopy(msgspec.Struct):
    """One of BuildKit's copies of a build context, with its files by fingerprint.

    `name` is random, so only a build that was given the listing can use the copy.
    """

    name: str = msgspec.field(default_factory=lambda: secrets.token_hex(16))
    files: dict[bytes, KeptFile] = {}
    is_complete: bool = True
    """False from the start of a transfer until its end."""


class KeptFileListings:
    """The listings of a node, in `directory`. A missing or damaged one only costs a transfer."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def read(self, stack: str, service: str) -> KeptCopy:
        """Return the copy of a service's last build, or a new one."""
        with suppress(OSError, msgspec.DecodeError):
            data = self._locate(stack, service).read_bytes()
            body = data[_CHECKSUM_BYTES:]
            if hashlib.sha256(body).digest() == data[:_CHECKSUM_BYTES]:
                return msgspec.msgpack.decode(body, type=KeptCopy)
        return KeptCopy()

    @contextmanager
    def borrow(self, stack: str, service: str) -> Iterator[KeptCopy]:
        """Yield a service's copy for one build, which no other build gets meanwhile."""
        copy = self.read(stack, service)
        path = self._locate(stack, service)
        try:
            path.unlink()
        except OSError:
            copy = KeptCopy()
        try:
            yield copy
        except asyncio.CancelledError:
            copy.is_complete = False  # BuildKit may be killed before it has recorded the transfer
            raise
        finally:
            if copy.is_complete:
                with suppress(OSError):
                    self._write(path, copy)

    def clear(self) -> None:
        """Forget all copies."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def _locate(self, stack: str, service: str) -> Path:
        return self._directory / hashlib.sha256(f"{stack}\0{service}".encode()).hexdigest()

    def _write(self, path: Path, copy: KeptCopy) -> None:
        """Store a listing, and delete the oldest ones beyond the limit."""
        body = msgspec.msgpack.encode(copy)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        path.write_bytes(hashlib.sha256(body).digest() + body)
        statuses = {listing: listing.stat() for listing in self._directory.iterdir()}
        total_bytes = 0
        for listing in sorted(statuses, key=lambda listing: -statuses[listing].st_mtime_ns):
            total_bytes += max(statuses[listing].st_size, statuses[listing].st_blksize)
            if total_bytes > MAX_LISTINGS_BYTES:
                listing.unlink()
