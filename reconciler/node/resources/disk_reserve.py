"""Set disk space aside, so that a container that has filled the disk can still be replaced.

The program that filled the disk usually keeps writing, and takes whatever is free. The reserve is
therefore released in small parts and only while the node needs them, and that program's container
is paused while a deploy replaces it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.storage.disk_usage import is_low_on_space
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import StateSource
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.asyncio_helpers import completes_within

PARTS, MAX_PART_BYTES, RESERVE_DIVISOR = 256, 512 << 10, 32
"""The reserve is a 32nd of the disk, at most 128 MiB. Each part is a file, and holds an inode."""
START_PARTS, START_INODES = 4, 64
"""The room that starting or removing a container needs at any one moment."""
RAFT_LOG_PARTS = 64
"""The room for reopening the Raft log, which copies its journal."""
SMALL_DISK_BYTES = 32 << 30
"""A larger disk gets its reserve only once it is low on space."""
CHECK_INTERVAL_S = 4.0
FULL_CHECK_INTERVAL_S = 0.1
REFILL_INTERVAL_S = 15.0


class DiskReserve:
    """Preallocated files in `directory`. All methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def refill(self) -> None:
        """Create the missing parts, if the disk may need them and has room for them."""
        status = os.statvfs(self._directory.parent)
        total = status.f_blocks * status.f_frsize
        free = status.f_bavail * status.f_frsize
        is_low_on_inodes = status.f_favail < status.f_files // 2
        if total > SMALL_DISK_BYTES and not (is_low_on_space(total, free) or is_low_on_inodes):
            return
        part_bytes = _part_bytes(status)
        if free < 2 * PARTS * part_bytes or (status.f_files and status.f_favail < 4 * PARTS):
            return
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for name in {str(number) for number in range(PARTS)} - set(os.listdir(self._directory)):
            descriptor = os.open(self._directory / name, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.posix_fallocate(descriptor, 0, part_bytes)
            finally:
                os.close(descriptor)

    def is_tight(self, room_parts: int) -> bool:
        """Return True if the file system reports less room than this."""
        status = os.statvfs(self._directory.parent)
        return status.f_bavail * status.f_frsize < room_parts * _part_bytes(status) or (
            status.f_files > 0 and status.f_ffree < START_INODES
        )

    def make_room(self, room_parts: int, keep: int = 0) -> bool:
        """Delete parts until there is this much room, but leave `keep`. Return True if there is."""
        while not self._has_room(room_parts):
            names = os.listdir(self._directory)[keep:][:START_PARTS]
            if not names:
                return False
            for name in names:
                (self._directory / name).unlink(missing_ok=True)
        return True

    def _has_room(self, room_parts: int) -> bool:
        """Try to allocate the room, because no reported number says how much root may use: ext4
        hides the blocks that it reserves for root, and counts those that it keeps for itself.
        """
        if not self.is_tight(room_parts):
            return True
        status = os.statvfs(self._directory.parent)
        if status.f_files and status.f_ffree < START_INODES:
            return False
        try:
            with tempfile.TemporaryFile(dir=self._directory.parent) as file:
                os.posix_fallocate(file.fileno(), 0, room_parts * _part_bytes(status))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            return False
        return True


def _part_bytes(status: os.statvfs_result) -> int:
    share = status.f_blocks * status.f_frsize // RESERVE_DIVISOR // PARTS
    return max(status.f_frsize, min(share, MAX_PART_BYTES))


PauseContainers = Callable[[tuple[str, ...]], AbstractAsyncContextManager[None]]


class NodeDiskReserves:
    """Keeps a reserve on each file system of a node's `directories`, and releases it as needed.

    `list_largest_containers` returns the containers that are the largest user of a file system.
    """

    def __init__(
        self,
        directories: Sequence[Path],
        node: str,
        source: StateSource,
        is_log_closed: Callable[[], bool],
        list_largest_containers: Callable[[], Sequence[str]],
    ) -> None:
        self._list_largest_containers = list_largest_containers
        self._node = node
        self._source = source
        self._is_log_closed = is_log_closed
        self._directories = directories
        self._reserves: list[DiskReserve] = []

    def make_room(self) -> bool:
        """Release as much as the node's current work needs. Return True if it has that room."""
        room_parts, keep = _decide_release(
            self._source.state, self._node, is_log_closed=self._is_log_closed()
        )
        try:
            return room_parts > 0 and all(
                reserve.make_room(room_parts, keep) for reserve in self._reserves
            )
        except OSError:  # The disk filled up before it had a reserve.
            return False

    async def run(self, supervisor: AllocSupervisor, pause: PauseContainers) -> None:
        """Refill the reserves while there is space, and release them while there is none."""
        by_device = {path.stat().st_dev: path for path in reversed(self._directories)}
        self._reserves = [
            DiskReserve(path / f"reserve-{self._node}") for path in by_device.values()
        ]
        loop = asyncio.get_running_loop()
        refill_at = 0.0
        while True:
            state = self._source.state
            if not any(reserve.is_tight(RAFT_LOG_PARTS) for reserve in self._reserves):
                for reserve in self._reserves if loop.time() >= refill_at else ():
                    refill_at = loop.time() + REFILL_INTERVAL_S
                    with contextlib.suppress(OSError):  # Something else has taken the space.
                        await asyncio.to_thread(reserve.refill)
                await sleep_until_next_tick(CHECK_INTERVAL_S)
            elif writers := self._list_replaced_writers(supervisor):
                async with pause(writers):
                    while self._list_replaced_writers(supervisor) == writers:
                        await asyncio.to_thread(self.make_room)
                        await asyncio.sleep(FULL_CHECK_INTERVAL_S)
            elif await asyncio.to_thread(self.make_room):
                await asyncio.sleep(FULL_CHECK_INTERVAL_S)
            else:
                await completes_within(CHECK_INTERVAL_S, self._source.wait_for_change(state))

    def _list_replaced_writers(self, supervisor: AllocSupervisor) -> tuple[str, ...]:
        """Return the containers that have filled a disk, from the start of the deploy that replaces
        them until they get their stop signal.
        """
        if not any(reserve.is_tight(RAFT_LOG_PARTS) for reserve in self._reserves):
            return ()
        state = self._source.state
        return tuple(
            alloc
            for alloc in self._list_largest_containers()
            if supervisor.is_wanted(alloc) and _is_being_replaced(state, alloc)
        )


def _is_being_replaced(state: State, alloc_id: str) -> bool:
    alloc = state.allocations.get(alloc_id)
    if alloc is None or alloc.status == "stopping":
        return alloc is not None
    deploy = state.running_deploy_for_workload(alloc.service)
    if deploy is None or deploy.failure or deploy.id == alloc.deploy:
        return False
    change = deploy.find_service_change(alloc.service)
    return (
        change is not None
        and all(slot.keep != alloc_id for slot in change.slots)
        # Builds, pulls and migrations may take minutes, and the container serves meanwhile.
        and any(new.deploy == deploy.id for new in state.active_allocs_of_service(alloc.service))
    )


def _decide_release(state: State, node: str, *, is_log_closed: bool) -> tuple[int, int]:
    """Return the room that the node needs now, and how many parts must be left for a deploy."""
    if is_log_closed:
        return RAFT_LOG_PARTS, PARTS // 4
    if state.active_deploy:
        return START_PARTS, 0
    is_changing = any(record.status != "healthy" for record in state.active_allocs_on_node(node))
    return START_PARTS if is_changing else 0, PARTS // 2
