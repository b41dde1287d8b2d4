"""Watch the file systems that a node or its containers write to, its memory and its kernel limits.

The results travel in the node's heartbeats, and `alarms/resource_rules.py` turns them into alarms.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from itertools import count
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.agent.metrics import read_machine_usage
from reconciler.executor.containerd.cgroups import (
    count_threads,
    read_container_usage,
    read_memory_limit_bytes,
    read_unreclaimable_memory_bytes,
)
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.daemon import daemon_paths
from reconciler.executor.containerd.rootfs import SnapshotLayers, get_snapshot_mounts
from reconciler.executor.rpc import resource_usage as names
from reconciler.executor.rpc.messages import MachineUsage
from reconciler.executor.rpc.resource_usage import (
    ContainerMemoryUsage,
    FileSystemUsage,
    KernelLimitUsage,
    ResourceUser,
    is_memory_low,
)
from reconciler.executor.storage.disk_usage import is_nearly_full
from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.node.config import NodeConfig
from reconciler.node.resources.file_systems import (
    MAX_REPORTED_USERS,
    DirectoryOwner,
    measure_largest_users,
    read_file_systems,
)
from reconciler.node.resources.kernel_limits import THREADS_LIMIT, read_kernel_limits
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.processes import pids_in_cgroup

POLL_INTERVAL_S = 4.0
POLLS_PER_FULL_CHECK = 5
"""Containers' file systems, host directories and kernel limits cost more, and are read less often.
"""
MEASURE_INTERVAL_S, MEASURE_BACKOFF_FACTOR = 15.0, 20
"""Finding the largest users reads every directory, so it waits this many times its duration."""
EARLY_MEASURE_FACTOR = 10
"""A disk may stay nearly full for months, so it waits this much longer until it is low."""
CLEANUP_POLLS = 2
"""A nearly full disk is reported once this many polls in a row have seen no space being freed."""
RECOVERY_MARGIN_DIVISOR = 20
"""It stays reported until it is this part above the level, so that log rotation ends no alarm."""
SLOW_READ_WAIT_S = 3.0
"""How long an alarm is delayed for the names of the largest users, or for a network file system."""
MAX_REPORTED_FILE_SYSTEMS = 20
POLLS_PER_MEMORY_CHECK = 2
MAX_REPORTED_CONTAINERS = 10
"""Keeps heartbeats small. An omitted container uses under a tenth of the memory in use."""
SHM_PATH = "/dev/shm"  # noqa: S108  # a path inside the container


class _Measurement(NamedTuple):
    task: asyncio.Task[None]
    mode: tuple[bool, bool]
    """Whether it counts inodes, and whether the file system is already low."""


class _NearlyFullDisk(NamedTuple):
    free_bytes: int
    polls_without_relief: int


class ResourceMonitor:
    """Keeps a node's report of the resources that are running out.

    `list_envoy_pids` returns the processes of the edge proxy. While `is_building` returns True, the
    node's cleanup cannot delete the build cache.
    """

    def __init__(
        self,
        config: NodeConfig,
        get_state: Callable[[], State],
        list_envoy_pids: Callable[[], Iterable[int]],
        is_building: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_building = is_building
        self._nearly_full: dict[int, _NearlyFullDisk] = {}
        self._config = config
        self._get_state = get_state
        self._list_envoy_pids = list_envoy_pids
        self._data = Path(config.data)
        self._containerd = daemon_paths(config.containerd_dir)
        self._file_systems: tuple[FileSystemUsage, ...] = ()
        self._container_file_systems: tuple[FileSystemUsage, ...] = ()
        self._limits: tuple[KernelLimitUsage, ...] = ()
        self._memory_users: tuple[ResourceUser, ...] = ()
        self._container_memory: ContainerMemoryUsage | None = None
        self._external_reads: dict[tuple[str, Path], Future[dict[int, FileSystemUsage]]] = {}
        self._measurements: dict[int, _Measurement] = {}
        self._users: dict[int, tuple[ResourceUser, ...]] = {}

    def report(self) -> MachineUsage | None:
        """Return the machine's usage for a heartbeat, or None if it cannot be read."""
        usage = read_machine_usage(self._data)
        return usage and replace(
            usage,
            file_systems=(*self._file_systems, *self._container_file_systems)[
                :MAX_REPORTED_FILE_SYSTEMS
            ],
            limits=self._limits,
            memory_users=self._memory_users,
            container_memory=self._container_memory,
        )

    def list_largest_containers(self) -> list[str]:
        """Return the containers that are the largest user of a file system that is running out."""
        largest = (users[0] for users in self._users.values() if users)
        return [user.name for user in largest if user.kind == names.USER_CONTAINER]

    async def run(self, client: ContainerdClient) -> None:
        """Update the report until cancelled."""
        try:
            for number in count():
                state = self._get_state()
                if number % POLLS_PER_FULL_CHECK == 0:
                    await asyncio.to_thread(self._check_containers_and_kernel, state)
                    await self._read_external_directories(state)
                if number % POLLS_PER_MEMORY_CHECK == 0:
                    self._container_memory = await asyncio.to_thread(self._measure_memory, state)
                await self._check_file_systems(client, state)
                await sleep_until_next_tick(POLL_INTERVAL_S)
        finally:
            for measurement in self._measurements.values():
                measurement.task.cancel()

    # -- file systems ------------------------------------------------------------------------------

    async def _check_file_systems(self, client: ContainerdClient, state: State) -> None:
        by_device = read_file_systems(self._list_own_directories())
        for read in self._external_reads.values():
            for device, usage in (read.result() if read.done() else {}).items():
                known = by_device.get(device)
                by_device[device] = (
                    replace(known, holds=known.holds + usage.holds) if known else usage
                )
        by_device = {
            device: self._mark_if_nearly_full(device, u) for device, u in by_device.items()
        }
        low = {device: usage for device, usage in by_device.items() if usage.needs_alarm}
        for device, (task, mode) in list(self._measurements.items()):
            if device not in low or mode != _get_measuring_mode(low[device]):
                task.cancel()
                self._users.pop(device, None)
            if device not in self._users and (task.done() or task.cancelling()):
                del self._measurements[device]
        for device, usage in low.items():
            if device not in self._measurements or self._measurements[device].task.done():
                await self._start_measuring(client, state, device, usage)
        self._file_systems = tuple(
            replace(usage, users=self._users.get(device, ()))
            if device in low
            else replace(usage, holds=usage.holds[:1])
            for device, usage in by_device.items()
            if device in low or names.HOLDS_NODE in usage.holds
        )

    def _mark_if_nearly_full(self, device: int, usage: FileSystemUsage) -> FileSystemUsage:
        """Mark a file system that releases write to, if it is nearly full despite the cleanup."""
        before = self._nearly_full.pop(device, None)
        is_marked = before is not None and before.polls_without_relief >= CLEANUP_POLLS
        margin_bytes = usage.free_bytes // RECOVERY_MARGIN_DIVISOR if is_marked else 0
        if not (
            {names.HOLDS_NODE, names.HOLDS_CONTAINERS, names.HOLDS_BUILDS}.intersection(usage.holds)
            and is_nearly_full(usage.total_bytes, usage.free_bytes - margin_bytes)
        ):
            return usage
        polls = 1
        if is_marked:
            polls = CLEANUP_POLLS
        elif self._is_building():
            polls = 0
        elif before is not None and usage.free_bytes <= before.free_bytes:
            polls = before.polls_without_relief + 1
        self._nearly_full[device] = _NearlyFullDisk(usage.free_bytes, polls)
        return replace(usage, stays_nearly_full=polls >= CLEANUP_POLLS)

    def _list_own_directories(self) -> list[tuple[str, Path]]:
        return [
            (names.HOLDS_NODE, self._data),
            (names.HOLDS_RAFT_LOG, self._data / "log"),
            (names.HOLDS_CONTAINERS, self._containerd.root),
            (names.HOLDS_VOLUMES, self._data / "volumes"),
            (names.HOLDS_LOGS, self._data / "logs"),
            (names.HOLDS_BUILDS, self._data / "builds"),
            (names.HOLDS_RUNTIME_FILES, Path(self._config.run)),
            (names.HOLDS_RUNTIME_FILES, self._containerd.state),
            (names.HOLDS_RUNTIME_FILES, Path(tempfile.tempdir or "/tmp")),  # noqa: S108
        ]

    def _list_external_directories(self, state: State) -> Iterator[DirectoryOwner]:
        """Yield the directories that an admin may have put on another file system."""
        node = self._config.name
        for volume in state.volumes.values():
            if volume.node == node and volume.folder:
                directory = self._data / "volumes" / volume.folder
                yield DirectoryOwner(names.USER_VOLUME, volume.folder, directory)
        specs = [state.spec_of_alloc(alloc) for alloc in state.active_allocs_on_node(node)]
        written = {
            mount.name
            for spec in (*specs, *state.task_specs.values())
            for mount in (spec.folders if spec else ())
            if not mount.read_only
        }
        for folder in state.folders.values():
            if node in folder.nodes and folder.name in written:
                yield DirectoryOwner(names.USER_FOLDER, folder.name, Path(folder.path))
        locations = {
            volume.backup.to
            for spec in specs
            for volume in persistent_volumes(spec)
            if volume.backup
        }
        for location in sorted(locations | {state.store.location if state.store else ""}):
            if location.startswith("/"):
                yield DirectoryOwner(names.USER_BACKUPS, location, Path(location))

    async def _read_external_directories(self, state: State) -> None:
        """Read each directory in a thread of its own, because a network file system can hang."""
        reads = {}
        started = []
        for kind, name, directory in self._list_external_directories(state):
            key = f"{kind}:{name}", directory
            if kind == names.USER_VOLUME and not os.path.ismount(directory):  # noqa: ASYNC240
                continue
            read = self._external_reads.get(key)
            if read is None or read.done():
                read = Future()
                read.set_running_or_notify_cancel()
                threading.Thread(target=_read_into, args=(read, key), daemon=True).start()
                started.append(asyncio.wrap_future(read))
            reads[key] = read
        self._external_reads = reads
        if started:
            await asyncio.wait(started, timeout=SLOW_READ_WAIT_S)

    async def _start_measuring(
        self, client: ContainerdClient, state: State, device: int, usage: FileSystemUsage
    ) -> None:
        measured = asyncio.Event()

        async def measure() -> None:
            loop = asyncio.get_running_loop()
            started_at = loop.time()
            with contextlib.suppress(OSError):  # The alarm is raised without the names.
                owners = await self._list_owners(client, state)
                self._users[device] = await measure_largest_users(device, usage, owners)
            measured.set()
            elapsed_s = loop.time() - started_at
            delay_s = max(MEASURE_INTERVAL_S, MEASURE_BACKOFF_FACTOR * elapsed_s)
            await asyncio.sleep(delay_s if usage.is_low else EARLY_MEASURE_FACTOR * delay_s)

        self._measurements[device] = _Measurement(
            asyncio.create_task(measure()), _get_measuring_mode(usage)
        )
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(measured.wait(), SLOW_READ_WAIT_S)

    async def _list_owners(self, client: ContainerdClient, state: State) -> list[DirectoryOwner]:
        owners = []
        for container in self._list_containers(state):
            with contextlib.suppress(MillError):  # It has not started, or containerd is down.
                layers = SnapshotLayers(await get_snapshot_mounts(client, container))
                owners += [
                    DirectoryOwner(names.USER_CONTAINER, container, directory)
                    for directory in layers.directories[:1]
                ]
        hanging = {key[1] for key, read in self._external_reads.items() if not read.done()}
        return [
            *owners,
            *(
                owner
                for owner in self._list_external_directories(state)
                if owner.directory not in hanging
            ),
            DirectoryOwner(names.USER_IMAGES, "", self._containerd.root),
            DirectoryOwner(names.USER_BUILDS, "", self._data / "builds"),
            DirectoryOwner(names.USER_LOGS, "", self._data / "logs"),
            DirectoryOwner(names.USER_NODE, "", self._data),
        ]

    # -- containers and the kernel -----------------------------------------------------------------

    def _list_containers(self, state: State) -> list[str]:
        return sorted(record.id for record in state.active_allocs_and_runs(self._config.name))

    def _cgroup_of(self, container: str) -> str:
        return f"/mill-{self._config.tag}/{container}"

    def _check_containers_and_kernel(self, state: State) -> None:
        """Read the containers' tmpfs mounts, kernel limits and the users of memory. Blocks."""
        self._container_file_systems = tuple(self._find_low_tmpfs_mounts(state))
        programs = {os.getpid(): "mill", **dict.fromkeys(self._list_envoy_pids(), "Envoy")}
        netns = Path(self._config.network_layout.node_netns_path)
        self._limits = tuple(
            replace(limit, users=self._rank_containers(state, count_threads))
            if limit.name == THREADS_LIMIT
            else limit
            for limit in read_kernel_limits(netns, programs)
            if limit.is_low
        )
        usage = read_machine_usage(self._data)
        # Twice the alarm's level, so that the names are usually known when it is raised.
        is_low = usage is not None and is_memory_low(
            2 * usage.memory_bytes, usage.memory_free_bytes
        )
        self._memory_users = self._rank_containers(state, _read_memory_bytes) if is_low else ()

    def _measure_memory(self, state: State) -> ContainerMemoryUsage | None:
        """Measure the containers' memory, and how much is free within their limit. Blocks."""
        usage = read_machine_usage(self._data)
        if usage is None:
            return None
        users = self._rank_containers(state, read_unreclaimable_memory_bytes, limit=None)
        free_bytes = usage.memory_free_bytes
        if limit_bytes := read_memory_limit_bytes(self._cgroup_of("")):
            free_bytes = min(free_bytes, limit_bytes - sum(user.amount for user in users))
        return ContainerMemoryUsage(max(0, free_bytes), users[:MAX_REPORTED_CONTAINERS])

    def _find_low_tmpfs_mounts(self, state: State) -> Iterator[FileSystemUsage]:
        for alloc in state.active_allocs_on_node(self._config.name):
            spec = state.spec_of_alloc(alloc)
            pids = pids_in_cgroup(self._cgroup_of(alloc.id))
            for path in (SHM_PATH, *spec.tmpfs) if spec and pids else ():
                holds = f"{names.HOLDS_TMPFS}:{alloc.id}"
                directory = f"/proc/{pids[0]}/root{path}"
                for usage in read_file_systems([(holds, Path(directory))]).values():
                    if usage.is_low:
                        yield replace(usage, directory=path)

    def _rank_containers(
        self,
        state: State,
        read_amount: Callable[[str], int],
        limit: int | None = MAX_REPORTED_USERS,
    ) -> tuple[ResourceUser, ...]:
        amounts = {
            container: read_amount(self._cgroup_of(container))
            for container in self._list_containers(state)
        }
        largest = sorted(amounts, key=amounts.__getitem__, reverse=True)[:limit]
        return tuple(
            ResourceUser(names.USER_CONTAINER, name, amounts[name])
            for name in largest
            if amounts[name]
        )


def _get_measuring_mode(usage: FileSystemUsage) -> tuple[bool, bool]:
    return usage.is_short_of_inodes, usage.is_low


def _read_into(result: Future[dict[int, FileSystemUsage]], directory: tuple[str, Path]) -> None:
    result.set_result(read_file_systems([directory]))


def _read_memory_bytes(cgroup: str) -> int:
    usage = read_container_usage(cgroup)
    return usage[1] if usage else 0
