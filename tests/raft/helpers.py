"""Helpers that several test modules share."""

from __future__ import annotations

import contextlib
import errno
from pathlib import Path

import pytest

from reconciler.raft.journal import JOURNAL_FILE, Journal, RaftEntry
from tests.sim.disk import SimDisk


def fill_disk(directory: Path) -> Path:
    """Use up all free space, and return the file that occupies it."""
    ballast = directory / "ballast"
    with ballast.open("wb", buffering=0) as file:
        for size in (1 << 20, 4096):
            with contextlib.suppress(OSError):
                while file.write(bytes(size)) == size:
                    pass
    with pytest.raises(OSError, match="No space") as full:
        (directory / "one more").write_bytes(bytes(8192))
    assert full.value.errno == errno.ENOSPC
    (directory / "one more").unlink()
    return ballast


def make_entry(index: int, term: int = 1) -> RaftEntry:
    return RaftEntry(b"\0command %d" % index, index, term)


def write_batches(batches: int, batch_size: int = 3) -> tuple[SimDisk, list[int]]:
    """Return a disk with `batches` synced batches and no clean close, and each batch's
    end offset.
    """
    disk = SimDisk("node-1")
    journal = Journal(disk)
    ends = [journal.size_bytes]
    index = 1
    for _ in range(batches):
        for _ in range(batch_size):
            journal.append(make_entry(index))
            index += 1
        journal.sync()
        ends.append(journal.size_bytes)
    journal.close_without_sync()
    return disk, ends


def journal_bytes(disk: SimDisk) -> bytes:
    data = disk.read(JOURNAL_FILE)
    assert data is not None
    return data
