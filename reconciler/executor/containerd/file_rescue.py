"""Rescue the data that a service wrote outside its volumes, before its writable layer is deleted.

Rescues have their own directory, because an older version would take one among the anonymous
volumes for a complete directory, and replace a volume with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import glob
import hashlib
import os
import shutil
import time
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path, PurePosixPath

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import MillError, Unavailable
from reconciler.executor.containerd.anonymous_volumes import DATA_DIR, METADATA_FILE, SERVICE_LABEL
from reconciler.executor.containerd.client import ContainerdClient, RuntimeUnavailableError
from reconciler.executor.containerd.generated import containers_pb2
from reconciler.executor.containerd.rescue_record import MAX_NAMED_FILES, Rescue, WrittenDatabase
from reconciler.executor.containerd.rootfs import (
    ALL_DATABASES_LABEL,
    ANONYMOUS_VOLUMES_LABEL,
    CGROUP_LABEL,
    SnapshotLayers,
    get_container_record,
    get_snapshot_mounts,
    list_recorded_mounts,
)
from reconciler.executor.containerd.written_files import (
    DirectoryToRescue,
    WrittenFileSearch,
    to_valid_text,
)
from reconciler.util.disk_limits import compute_disk_reserve_bytes
from reconciler.util.files import sync_directory, write_private_file
from reconciler.util.processes import pids_in_cgroup

log = structlog.get_logger()

MAX_RESCUES_PER_CONTAINER = 20
MAX_OPEN_FILES = 20_000
MAX_HEALTH_CHANGES = 1001
"""The limit on recorded health changes. It is odd so that the last record means "healthy": all
later writes then count as data.
"""
RESCUE_DISK_DIVISOR = 4
QUOTA_FAILURE = "rescues may use at most a quarter of the node's disk"
SHORT_DISK_FAILURE = "the node's disk is short of space"
_HEALTH_DIR = ".health"


def rescues_dir(data_dir: str | Path) -> Path:
    return Path(data_dir) / "rescues"


def get_rescue_limit_bytes(total_bytes: int, free_bytes: int, *, is_database: bool = False) -> int:
    """Return the space that all rescues may use on a disk.

    On a nearly full disk, small rescues are kept, because deleting them would lose data and free
    little space. A database of any size is kept until the disk's reserve is in use.
    """
    reserve_bytes = compute_disk_reserve_bytes(total_bytes)
    if free_bytes < reserve_bytes:
        return 0
    if free_bytes < 2 * reserve_bytes and not is_database:
        return reserve_bytes // 10
    return total_bytes // RESCUE_DISK_DIVISOR


def describe_excess(
    used_bytes: int, total_bytes: int, free_bytes: int, *, is_database: bool = False
) -> str:
    """Return why rescues of `used_bytes` cannot stay on a disk, or "" if they can."""
    if used_bytes <= get_rescue_limit_bytes(total_bytes, free_bytes, is_database=is_database):
        return ""
    return QUOTA_FAILURE if used_bytes > total_bytes // RESCUE_DISK_DIVISOR else SHORT_DISK_FAILURE


def record_health_change(
    client: ContainerdClient, container_id: str, *, is_healthy: bool, ago_s: float = 0.0
) -> None:
    """Record that a container has become healthy, or is restarting.

    Only a container with such a record is searched for data. The record is a file, because another
    process removes the containers at a shutdown.
    """
    if client.rescues_dir is None:
        return
    path = client.rescues_dir / _HEALTH_DIR / container_id
    try:
        changes = _read_health_changes(path)
        if len(changes) % 2 != is_healthy and len(changes) < MAX_HEALTH_CHANGES:
            client.rescues_dir.mkdir(mode=0o700, exist_ok=True)
            path.parent.mkdir(exist_ok=True)
            with path.open("a") as file:
                file.write(f" {time.time_ns() - round(ago_s * 1e9)}")
    except OSError as error:
        log.warning("file_rescue_failed", container=container_id, reason=str(error))


def forget_health_changes(directory: Path) -> None:
    """Delete the health records in a rescue directory, once the node has no containers."""
    shutil.rmtree(directory / _HEALTH_DIR, ignore_errors=True)


def _read_health_changes(path: Path) -> list[int]:
    with contextlib.suppress(FileNotFoundError):
        return sorted(int(word) for word in path.read_bytes().split() if word.isdigit())
    return []


async def rescue_written_files(client: ContainerdClient, container_id: str) -> None:
    """Move a stopped container's data to the rescue directory.

    Raises an error only if containerd is unreachable, because no other failure may block the
    container's removal.
    """
    if client.rescues_dir is None:
        return
    health_path = client.rescues_dir / _HEALTH_DIR / container_id
    try:
        if changes := _read_health_changes(health_path):
            await _search_and_keep(client, container_id, client.rescues_dir, changes)
    except RuntimeUnavailableError:
        raise
    except (MillError, OSError, msgspec.MsgspecError) as error:
        log.warning("file_rescue_failed", container=container_id, reason=str(error))
    with contextlib.suppress(OSError):
        health_path.unlink()


async def _search_and_keep(
    client: ContainerdClient, container_id: str, directory: Path, changes: Sequence[int]
) -> None:
    record = await get_container_record(client, container_id)
    layers = SnapshotLayers(await get_snapshot_mounts(client, container_id))
    if len(layers.directories) < 2:
        return  # the snapshot was lost, and replaced by an empty one
    template = Rescue(
        id=f"{container_id} {changes[0]}",  # the same for a second attempt after a crash
        service=record.labels.get(SERVICE_LABEL, "") or container_id.rpartition("-")[0],
        alloc=container_id,
        path="/",
        since_ms=time.time_ns() // 1_000_000,
        has_anonymous_volumes=record.labels.get(ANONYMOUS_VOLUMES_LABEL) != "[]",
    )

    def search_and_keep() -> list[Rescue]:
        search = _create_search(record, layers, changes)
        layer = layers.directories[0]
        return list(
            keep_found_data(search, layer, directory, template, is_limited=client.limits_rescues)
        )

    if rescues := await asyncio.to_thread(search_and_keep):
        client.on_files_rescued(rescues)


async def find_written_databases(
    client: ContainerdClient, container_id: str
) -> list[WrittenDatabase]:
    """Return the databases that a rescue would keep if a running container were removed.

    Raises MillError if the container does not exist, or cannot be searched.
    """
    record = await get_container_record(client, container_id)
    layers = SnapshotLayers(await get_snapshot_mounts(client, container_id))
    if client.rescues_dir is None or len(layers.directories) < 2:
        return []
    health_path = client.rescues_dir / _HEALTH_DIR / record.id

    def search() -> list[WrittenDatabase]:
        changes = _read_health_changes(health_path)
        if not changes:
            return []
        open_files = _list_open_files(record.labels.get(CGROUP_LABEL, ""))
        databases = _create_search(record, layers, changes, open_files).find_databases()
        covers_all = ALL_DATABASES_LABEL in record.labels
        return [item for item in databases if covers_all or item.kind == "SQLite"]

    try:
        return await asyncio.to_thread(search)
    except OSError as error:
        raise Unavailable(f"cannot search the files of {record.id}: {error.strerror}") from error


def _list_open_files(cgroup: str) -> set[PurePosixPath]:
    """Return the paths, as the container sees them, of the files that its processes have open."""
    links = (link for pid in pids_in_cgroup(cgroup) for link in glob.iglob(f"/proc/{pid}/fd/*"))
    paths = set()
    for link in islice(links, MAX_OPEN_FILES):
        with contextlib.suppress(OSError):
            paths.add(PurePosixPath(os.readlink(link)))
    return {path for path in paths if path.is_absolute()}


def _create_search(
    record: containers_pb2.Container,
    layers: SnapshotLayers,
    changes: Sequence[int],
    open_files: Collection[PurePosixPath] = (),
) -> WrittenFileSearch:
    def resolve(path: str) -> PurePosixPath:
        return PurePosixPath(layers.resolve_symlinks(path))

    workdir = msgspec.json.decode(record.spec.value).get("process", {}).get("cwd", "/")
    mounts = {resolve(mount.destination) for mount in list_recorded_mounts(record)}
    return WrittenFileSearch(layers.directories, resolve(workdir), mounts, changes, open_files)


def keep_found_data(
    search: WrittenFileSearch,
    layer: Path,
    directory: Path,
    template: Rescue,
    *,
    is_limited: bool = True,
) -> Iterator[Rescue]:
    """Move the data in a writable layer to `directory`, and yield a rescue for each part, also for
    one that could not be kept. Their IDs are derived from that of `template`. Unless
    `is_limited`, data of any size is kept. Blocks.
    """

    def make_id(key: object) -> str:
        digest = hashlib.sha256(os.fsencode(f"{template.id} {key}")).hexdigest()
        return f"{template.service}.{digest[:8]}"

    parts = sorted(search.find_data(), key=lambda data: (not data.has_database, -data.bytes))

    def keep(data: DirectoryToRescue, *, is_remainder: bool = False) -> Rescue:
        rescue = replace(
            template,
            id=make_id("" if is_remainder else data.path),
            is_search_incomplete=is_remainder,
            path=to_valid_text(str(data.path)),
            bytes=data.bytes,
            new_path=search.suggest_new_path(data.path) if data.names else "",
            names=tuple(map(to_valid_text, data.names[: MAX_NAMED_FILES + 1])),
            has_database=data.has_database,
        )
        try:
            disk = shutil.disk_usage(layer)
            # The container's other files may be disposable, and then make room for these.
            free_bytes = disk.free + sum(other.bytes for other in parts if other is not data)
            reason = describe_excess(
                data.bytes, disk.total, free_bytes, is_database=data.has_database
            )
            if is_limited and reason:
                rescue = record_failure(directory, rescue, reason)
            else:
                _move_data(data, layer, directory, rescue)
                log.info("files_rescued", id=rescue.id, path=rescue.path)
        except OSError as error:
            reasons: dict[int | None, str] = {
                errno.EXDEV: f"containerd's directory and {directory} are on different mounts",
                errno.ENOSPC: SHORT_DISK_FAILURE,
            }
            rescue = record_failure(
                directory, rescue, reasons.get(error.errno, f"{error.strerror}")
            )
        return rescue

    rescued = parts[:MAX_RESCUES_PER_CONTAINER]
    yield from map(keep, rescued)
    try:
        if remainder := search.find_remainder(rescued, parts[len(rescued) :]):
            yield keep(remainder, is_remainder=True)
    except OSError as error:
        notice = replace(template, id=make_id(""), is_search_incomplete=True)
        yield record_failure(directory, notice, f"{error.strerror}")


def _move_data(data: DirectoryToRescue, layer: Path, directory: Path, rescue: Rescue) -> None:
    write_private_file(directory / rescue.id / METADATA_FILE, msgspec.json.encode(rescue))
    source = layer / data.path.relative_to("/")
    destination = directory / rescue.id / DATA_DIR
    if data.entries:
        for parent in {(destination / name).parent for name in data.entries}:
            parent.mkdir(parents=True, exist_ok=True)
        for name in data.entries:
            (source / name).rename(destination / name)
    else:
        source.rename(destination)
    sync_directory(destination.parent)


def record_failure(directory: Path, rescue: Rescue, reason: str) -> Rescue:
    """Return a rescue that only says why its files were not kept, and store it if possible."""
    log.warning("file_rescue_failed", container=rescue.alloc, path=rescue.path, reason=reason)
    rescue = replace(rescue, failure=reason, bytes=0)
    with contextlib.suppress(OSError):
        write_private_file(directory / rescue.id / METADATA_FILE, msgspec.json.encode(rescue))
    return rescue
