"""List, limit and delete this node's rescues (`containerd/file_rescue.py`)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import stat
import subprocess
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from itertools import filterfalse
from pathlib import Path

import msgspec
from msgspec.structs import replace

from reconciler.errors import NotFound
from reconciler.executor.containerd.anonymous_volumes import DATA_DIR, METADATA_FILE
from reconciler.executor.containerd.file_rescue import (
    RESCUE_DISK_DIVISOR,
    describe_excess,
    get_rescue_limit_bytes,
    record_failure,
)
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.rpc.rescue_messages import DeleteRescueRequest
from reconciler.executor.storage.disk_usage import measure_free_bytes
from reconciler.util.clock_jumps import settled_time_ms

MAX_REPORTED_RESCUES = 200
"""The limit on reported rescues, because every heartbeat lists them. Further rescues stay on disk,
and are reported once there is room in the list.
"""
INODE_FAILURE = "rescues had too many files for the inodes of the node's disk"
WRITE_FAILURE = "the node's disk is short of space for a new image or push"


class RescueStore:
    """The rescues in `directory`. `on_change` is called when `reports` changes.

    `is_disposable` must not block, and returns False if it cannot tell.
    """

    def __init__(
        self,
        directory: Path,
        measure: Callable[[Path], Awaitable[int]],
        on_change: Callable[[], None],
    ) -> None:
        self.directory = directory
        self._measure = measure
        self._on_change = on_change
        self._rescues: dict[str, Rescue] = {}
        self._unmeasured: set[str] = set()
        self._inodes: dict[Rescue, int] = {}
        self._readers: list[str] = []
        self._is_loaded = False
        self._lock = asyncio.Lock()
        self.reports: tuple[Rescue, ...] = ()
        self.is_disposable: Callable[[Rescue], bool] = lambda _rescue: False

    def add(self, rescues: Iterable[Rescue]) -> None:
        """Report new rescues at once, so that the leader has them before their deploy ends."""
        for rescue in rescues:
            self._rescues[rescue.id] = rescue
            self._unmeasured.add(rescue.id)
        self._publish()

    @property
    def used_bytes(self) -> int:
        return sum(rescue.bytes for rescue in self._rescues.values())

    def _is_irreplaceable(self, rescue: Rescue) -> bool:
        return rescue.is_irreplaceable(is_disposable=self.is_disposable(rescue))

    async def prune(self, missing_bytes: int = 0, *, spares_databases: bool = False) -> int:
        """Delete expired rescues, and then others while they exceed a limit, or until
        `missing_bytes` are freed: in the order of `_order_for_eviction`. Return
        the bytes that were freed for lack of space.
        """
        async with self._lock:
            if not self._is_loaded:
                self.add(await asyncio.to_thread(self._load))
                self._is_loaded = True
            if not self._rescues:
                return 0
            for rescue in list(self._rescues.values()):
                if self._has_expired(rescue) and rescue.id not in self._readers:
                    await self._remove(rescue.id)
                elif rescue.id in self._unmeasured:
                    self._unmeasured.discard(rescue.id)
                    size = await self._measure(self.directory / rescue.id / DATA_DIR)
                    self._rescues[rescue.id] = replace(rescue, bytes=max(size, 0))
            freed_bytes = await self._free_space(missing_bytes, spares_databases)
            freed_bytes += await self._free_inodes()
            self._publish()
            return freed_bytes

    def _has_expired(self, rescue: Rescue) -> bool:
        return rescue.until_ms <= settled_time_ms() and not self._is_irreplaceable(rescue)

    async def _free_space(self, missing_bytes: int, spares_databases: bool) -> int:
        disk = await asyncio.to_thread(shutil.disk_usage, self.directory.parent)
        databases = set(filter(self._is_irreplaceable, self._rescues.values()))
        database_bytes = sum(rescue.bytes for rescue in databases)
        max_bytes = get_rescue_limit_bytes(disk.total, disk.free + self.used_bytes - database_bytes)
        quota_bytes = disk.total // RESCUE_DISK_DIVISOR

        # A database's first rescue has the data from before any container started without it.
        by_age = sorted(databases, key=lambda rescue: rescue.since_ms)
        firsts = {(rescue.service, rescue.path): rescue for rescue in reversed(by_age)}
        first_ids = {rescue.id for rescue in firsts.values()}
        oldest_first = sorted(
            self._rescues.values(), key=lambda rescue: (rescue.id in first_ids, rescue.since_ms)
        )
        sizes = {rescue: rescue.bytes for rescue in oldest_first if rescue.bytes}
        # A rescue that can never fit must not push out the others first.
        too_large = {r for r in sizes if r.bytes > (quota_bytes if r in databases else max_bytes)}
        freed_bytes = 0
        deferred_bytes = 0
        for rescue in self._order_for_eviction(sizes, too_large):
            is_database = rescue in databases
            if is_database and spares_databases:
                continue
            used_bytes = self.used_bytes - deferred_bytes
            if not is_database and used_bytes <= quota_bytes:
                used_bytes -= database_bytes  # only the quota covers both kinds
            excess = describe_excess(
                used_bytes, disk.total, disk.free + freed_bytes, is_database=is_database
            )
            if freed_bytes + deferred_bytes >= missing_bytes and not excess:
                continue
            if rescue.id in self._readers:
                deferred_bytes += rescue.bytes  # being read: delete it later, not another rescue
            else:
                await self._evict(rescue, excess or WRITE_FAILURE)
                freed_bytes += rescue.bytes
        if freed_bytes:  # so that the space counts before anything else is deleted
            await asyncio.to_thread(measure_free_bytes, self.directory)
        return freed_bytes

    def _order_for_eviction(
        self, sizes: Mapping[Rescue, int], too_large: Collection[Rescue] = ()
    ) -> list[Rescue]:
        """Return rescues in the order in which they make room.

        After the disposable ones and those that are `too_large`, the service that has most gives
        one up, but its only one goes after those of all services that have several. Databases go
        after other files, and otherwise each service loses its rescues in the order of `sizes`.
        """
        worthless = dict.fromkeys(filter(self.is_disposable, sizes))
        worthless |= dict.fromkeys(filterfalse(self._is_irreplaceable, too_large))
        remaining = Counter[str]()
        ranks = {}
        others = sorted(
            (rescue for rescue in sizes if rescue not in worthless),
            key=lambda rescue: (self._is_irreplaceable(rescue), rescue not in too_large),
        )
        for rescue in reversed(others):
            is_only = rescue.service not in remaining and rescue not in too_large
            remaining[rescue.service] += sizes[rescue]
            ranks[rescue] = (is_only, self._is_irreplaceable(rescue), -remaining[rescue.service])
        return [*worthless, *sorted(others, key=ranks.__getitem__)]

    async def _free_inodes(self) -> int:
        """Apply the limits for bytes to inodes, and return the bytes that this frees.

        Small files in a quarter of a default ext4 disk use all of its inodes. A service first loses
        its rescues with the most files, because the others would free few inodes.
        """
        disk = await asyncio.to_thread(os.statvfs, self.directory.parent)
        free_inodes = disk.f_favail
        if disk.f_files - free_inodes <= get_rescue_limit_bytes(disk.f_files, free_inodes):
            return 0  # all files together are within the limit, or the disk has no inode limit
        counts: dict[Rescue, int] = {}
        for rescue in list(self._rescues.values()):
            if rescue in self._inodes:
                counts[rescue] = self._inodes[rescue]
            elif not rescue.failure:
                counts[rescue] = await asyncio.to_thread(_count_inodes, self.directory / rescue.id)
        self._inodes = counts
        freed_bytes = 0
        largest_first = sorted(counts.items(), key=lambda item: (-item[1], item[0].since_ms))
        for rescue in self._order_for_eviction(dict(largest_first)):
            if sum(counts.values()) <= get_rescue_limit_bytes(disk.f_files, free_inodes):
                break
            free_inodes += counts.pop(rescue)  # a rescue that is being read is deleted later
            if rescue.id not in self._readers:
                await self._evict(rescue, INODE_FAILURE)
                freed_bytes += rescue.bytes
        return freed_bytes

    async def _evict(self, rescue: Rescue, reason: str) -> None:
        await self._remove(rescue.id)
        if self._is_irreplaceable(rescue):  # the notice of its loss must not expire at once
            rescue = replace(rescue, since_ms=max(rescue.since_ms, settled_time_ms()))
        self._rescues[rescue.id] = record_failure(self.directory, rescue, reason)

    def _load(self) -> list[Rescue]:
        for path in self.directory.glob(f"*/{DATA_DIR}"):
            if not path.with_name(METADATA_FILE).exists():
                remove_tree(path.parent)  # a crash interrupted its deletion
        return load_rescues(self.directory)

    def _publish(self) -> None:
        """Report the newest rescues of each directory, so that a busy service hides no other."""
        counts = Counter[tuple[str, str]]()
        ranks = {}
        for rescue in sorted(self._rescues.values(), key=lambda item: -item.since_ms):
            counts[rescue.service, rescue.path] += 1
            ranks[rescue] = counts[rescue.service, rescue.path]
        reports = tuple(sorted(ranks, key=ranks.__getitem__)[:MAX_REPORTED_RESCUES])
        if reports != self.reports:
            self.reports = reports
            self._on_change()

    @contextlib.contextmanager
    def read(self, rescue_id: str) -> Iterator[Path]:
        """Yield the directory of a rescue's files, and keep it from being pruned meanwhile."""
        if rescue_id not in self._rescues or self._rescues[rescue_id].failure:
            raise NotFound(
                f"the files of {rescue_id[:64]} no longer exist",
                hint="list the remaining data with: mill volume list",
            )
        self._readers.append(rescue_id)
        try:
            yield self.directory / rescue_id / DATA_DIR
        finally:
            self._readers.remove(rescue_id)

    async def delete(self, request: DeleteRescueRequest) -> None:
        """Delete some or all files of a rescue, and the rescue itself with its last file."""
        async with self._lock:
            if request.id not in self._rescues:
                return
            data = self.directory / request.id / DATA_DIR
            is_partial = bool(request.source or request.spared)
            if is_partial and await asyncio.to_thread(_trim, data, request):
                self._unmeasured.add(request.id)
            else:
                await self._remove(request.id)
            self._publish()

    async def _remove(self, rescue_id: str) -> None:
        (self.directory / rescue_id / METADATA_FILE).unlink(missing_ok=True)
        del self._rescues[rescue_id]
        self._unmeasured.discard(rescue_id)
        await asyncio.to_thread(remove_tree, self.directory / rescue_id)


def load_rescues(directory: Path) -> list[Rescue]:
    """Return the rescues whose records are readable. Blocks."""
    rescues = []
    for path in directory.glob(f"*/{METADATA_FILE}"):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            rescues.append(msgspec.json.decode(path.read_bytes(), type=Rescue))
    return rescues


def find_subdirectory(directory: Path, names: Iterable[str]) -> Path | None:
    """Return a subdirectory, unless it is missing or the path to it has a link."""
    for name in names:
        directory /= name
        if directory.is_symlink() or not directory.is_dir():
            return None
    return directory


def _trim(data: Path, request: DeleteRescueRequest) -> bool:
    """Delete the files that a request names, and return True if others remain."""
    if source := find_subdirectory(data, request.source):
        spared = {source / os.fsdecode(path) for path in request.spared}
        _delete_except(source, spared, {parent for path in spared for parent in path.parents})
    return bool(request.spared) or any(files for _, _, files in os.walk(data))


def _delete_except(path: Path, spared: Collection[Path], parents: Collection[Path]) -> None:
    if path in spared:
        return
    if not stat.S_ISDIR(path.lstat().st_mode):
        path.unlink()
    elif path in parents:
        for entry in path.iterdir():
            _delete_except(entry, spared, parents)
    else:
        shutil.rmtree(path)


def _count_inodes(path: Path) -> int:
    """Return the number of inodes in a tree of any depth, or 0 on failure. Blocks."""
    argv = ["du", "--summarize", "--inodes", "--one-file-system", "--", str(path)]
    number = subprocess.run(argv, check=False, capture_output=True).stdout.partition(b"\t")[0]
    return int(number) if number.isdigit() else 0


def remove_tree(path: Path) -> None:
    """Delete a tree of any depth, which `shutil.rmtree` cannot. Blocks."""
    subprocess.run(["rm", "-rf", "--one-file-system", "--", path], check=False, capture_output=True)
