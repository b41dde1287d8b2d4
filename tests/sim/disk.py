"""A simulated disk that loses unsynced data and tears writes in a crash.

It can also fill up and fail. After a failed sync the pages stay in the cache as if written, and no
later sync writes them, as on ext4 and XFS. The same applies to directory entries.
"""

from __future__ import annotations

import errno
import random


class SimFile:
    """One inode, with its durable content and its content in the page cache."""

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk
        self.durable = bytearray()
        self.current = bytearray()
        self._writes: list[tuple[int, bytes]] = []

    def write_at(self, offset: int, data: bytes) -> None:
        try:
            self._disk.check_space()
        except OSError:
            self._write(offset, data[: self._disk.rng.randrange(len(data) + 1)])
            raise
        self._write(offset, data)

    def _write(self, offset: int, data: bytes) -> None:
        _write_into(self.current, offset, data)
        self._writes.append((offset, bytes(data)))

    def preallocate(self, offset: int, length: int) -> None:
        self._disk.check_space()
        # Kept small: the real figure would only make each simulated crash copy megabytes.
        length = min(length, 4096)
        _write_into(self.current, offset, bytes(length))
        _write_into(self.durable, offset, bytes(length))

    def sync(self) -> None:
        self._disk.syncs += 1
        try:
            self._disk.check_sync()
        except OSError:
            self._persist_random_parts(self._disk.rng)
            raise
        if self._disk.ignores_sync:
            return
        for offset, data in self._writes:
            _write_into(self.durable, offset, data)
        self._writes.clear()

    def close(self) -> None:
        """Do nothing, because the page cache outlives the descriptor."""

    def evict_clean_pages(self) -> None:
        """Drop all cached data except pending writes."""
        self.current = bytearray(self.durable)
        for offset, data in self._writes:
            _write_into(self.current, offset, data)

    def crash(self, rng: random.Random) -> None:
        self._persist_random_parts(rng)
        self.current = bytearray(self.durable)

    def _persist_random_parts(self, rng: random.Random) -> None:
        """Persist random parts of each unsynced write, in any order, and discard the rest."""
        for offset, data in self._writes:
            kind = rng.random()
            if kind < 0.4:
                continue
            if kind < 0.7:
                _write_into(self.durable, offset, data[: rng.randrange(len(data) + 1)])
                continue
            sector = rng.choice((16, 64, 512))
            for start in range(0, len(data), sector):
                if rng.random() < 0.7:
                    _write_into(self.durable, offset + start, data[start : start + sector])
        self._writes.clear()


class SimDisk:
    """One node's data directory; implements `reconciler.raft.disk.Disk`."""

    def __init__(self, name: str, rng: random.Random | None = None) -> None:
        self._name = name
        self.rng = rng or random.Random(name)
        self._names: dict[str, SimFile] = {}
        self._durable_names: dict[str, SimFile] = {}
        self._changes: list[tuple[str, str | None, SimFile]] = []  # name, old name, inode
        self._lost: set[str] = set()  # names that exist only in the cache after a failed sync
        self.full = False
        self.broken = False
        self.failure_rate = 0.0  # probability that a write or sync fails
        self.dir_sync_failure_rate = 0.0  # probability that a directory sync fails
        self.ignores_sync = False
        self.syncs = 0

    @property
    def faulty(self) -> bool:
        return (
            self.full or self.broken or self.failure_rate > 0.0 or self.dir_sync_failure_rate > 0.0
        )

    def repair(self) -> None:
        """Clear all faults. Lost data stays lost."""
        self.full, self.broken, self.failure_rate = False, False, 0.0
        self.dir_sync_failure_rate = 0.0

    def check_space(self) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self._maybe_fail()

    def check_sync(self) -> None:
        if self.broken:
            raise OSError(errno.EIO, "Input/output error")
        self._maybe_fail()

    def _maybe_fail_dir_sync(self) -> None:
        if self.dir_sync_failure_rate and self.rng.random() < self.dir_sync_failure_rate:
            raise OSError(errno.EIO, "Input/output error")

    def _maybe_fail(self) -> None:
        if self.failure_rate and self.rng.random() < self.failure_rate:
            raise OSError(errno.EIO, "Input/output error")

    def read(self, name: str) -> bytes | None:
        file = self._names.get(name)
        return None if file is None else bytes(file.current)

    def read_all(self) -> dict[str, bytes]:
        """Return a snapshot of the disk."""
        return {name: bytes(file.current) for name, file in self._names.items()}

    def read_uncached(self, name: str) -> bytes | None:
        if name in self._names:
            self._names[name].evict_clean_pages()
        return self.read(name)

    def create(self, name: str) -> SimFile:
        self.check_space()
        self._lost.discard(name)
        file = self._names[name] = SimFile(self)
        self._changes.append((name, None, file))
        return file

    def open(self, name: str) -> SimFile:
        if name not in self._names:
            raise FileNotFoundError(errno.ENOENT, "No such file", name)
        return self._names[name]

    def rename(self, old: str, new: str) -> None:
        file = self._names.pop(old)
        self._names[new] = file
        self._lost.discard(new)
        self._changes.append((new, old, file))

    def remove(self, name: str) -> None:
        self._names.pop(name, None)

    def sync_directory(self) -> None:
        try:
            self.check_sync()
            self._maybe_fail_dir_sync()
        except OSError:
            if self.rng.random() < 0.5:
                self._lost.update(name for name, _, _ in self._changes)
                self._changes.clear()
            raise
        if not self.ignores_sync:
            for name, file in self._names.items():
                if name not in self._lost:
                    self._durable_names[name] = file
            for name in self._durable_names.keys() - self._names.keys() - self._lost:
                del self._durable_names[name]
            self._changes.clear()

    def full_path_of(self, name: str) -> str:
        return f"{self._name}/{name}"

    def crash(self, rng: random.Random) -> None:
        """Simulate a power cut: a prefix of the directory changes survives, and unsynced bytes
        survive in any order.
        """
        for name, old, file in self._changes[: rng.randrange(len(self._changes) + 1)]:
            self._durable_names[name] = file
            if old is not None:
                self._durable_names.pop(old, None)
        self._changes.clear()
        self._lost.clear()
        self._names = dict(self._durable_names)
        for name in sorted(self._names):
            self._names[name].crash(rng)

    def flip(self, name: str, offset: int, mask: int) -> None:
        """Simulate bit rot by changing one byte on disk and in the cache."""
        file = self._names[name]
        file.durable[offset] ^= mask
        file.current[offset] ^= mask


def _write_into(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content += bytes(offset - len(content))
    content[offset : offset + len(data)] = data
