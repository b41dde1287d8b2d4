"""Preserve anonymous volumes: directories that an image declares as `VOLUME` and the manifest does
not mount. Whenever a container is removed, their data is kept for a while as orphaned volumes.

The written files are in the container's writable layer, so they only need to be renamed. The
image's own files in the same directory are small, and are copied.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import os
import shutil
import stat
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.pull import get_declared_volumes
from reconciler.executor.containerd.rootfs import (
    ANONYMOUS_VOLUMES_LABEL,
    PARTIAL_SUFFIX,
    OverlayFileEntry,
    SnapshotLayers,
    copy_overlay_file_entry,
    find_overlay_directory_entry,
    get_container_record,
    get_snapshot_mounts,
    list_anonymous_volumes,
)
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.files import sync_directory, write_private_file

log = structlog.get_logger()

METADATA_FILE = "about.json"
DATA_DIR = "data"
SERVICE_LABEL = "mill.service"
REPORT_TIMEOUT_S = 1.0
"""How long a container's removal waits to report its orphaned data, so that a drain can list it."""
PathParts = tuple[str, ...]


class OrphanedVolumeMetadata(msgspec.Struct, frozen=True):
    """The origin of an orphaned volume (data that a removed container left behind), stored next to
    that data.

    `since_ms`: when it was orphaned. `kept`: the directory of the named volume that it was turned
    into, until the Raft log records that too.
    """

    service: str
    path: str
    since_ms: int
    kept: str = ""


def orphaned_volumes_dir(data_dir: str | Path) -> Path:
    """Return the directory that holds all orphaned volumes of a node."""
    return Path(data_dir) / "left"


async def preserve_anonymous_volumes(client: ContainerdClient, container_id: str) -> None:
    """Move the data in a container's anonymous volumes to the orphaned volumes directory.

    Call this before deleting the container's writable layer. Errors are only logged, so that they
    cannot block the removal indefinitely.
    """
    if client.orphaned_volumes_dir is None:
        return
    try:
        record = await get_container_record(client, container_id)
        label = record.labels.get(ANONYMOUS_VOLUMES_LABEL)
        # Containers of older mill versions lack the label, but their data matters too.
        volume_paths = (
            list_anonymous_volumes(record, await get_declared_volumes(client, record.image))
            if label is None
            else msgspec.json.decode(label, type=list[str])
        )
        if not volume_paths:
            return
        layers = SnapshotLayers(await get_snapshot_mounts(client, container_id))
        for volume_path in volume_paths:
            name = hashlib.sha256(f"{container_id}{volume_path}".encode()).hexdigest()[:8]
            service = record.labels.get(SERVICE_LABEL, "") or container_id.rpartition("-")[0]
            metadata = OrphanedVolumeMetadata(service, volume_path, time.time_ns() // 1_000_000)
            await asyncio.to_thread(
                _preserve_volume,
                client.orphaned_volumes_dir / f"{service}.{name}",
                metadata,
                layers,
            )
        if client.on_volumes_orphaned:
            await completes_within(REPORT_TIMEOUT_S, client.on_volumes_orphaned())
    except (MillError, OSError, subprocess.SubprocessError, msgspec.MsgspecError) as error:
        log.warning("not_set_aside", container=container_id, reason=str(error))


def _preserve_volume(
    orphan_dir: Path, metadata: OrphanedVolumeMetadata, layers: SnapshotLayers
) -> None:
    """Move one volume's data to `orphan_dir`, if the container wrote files there.

    Safe to repeat: data that an interrupted attempt has already moved stays in place.
    """
    merged = layers.find_file_entry(metadata.path)
    if (
        merged is None
        or not merged.layer_paths[0].is_relative_to(layers.directories[0])
        or not _contains_files(merged.layer_paths[0])
    ):
        return
    write_private_file(orphan_dir / METADATA_FILE, msgspec.json.encode(metadata))
    whiteouts = list[PathParts]()
    image_only = list[tuple[PathParts, OverlayFileEntry]]()
    _diff_against_image(merged, (), whiteouts, image_only)
    move_directory(merged.layer_paths[0], orphan_dir / DATA_DIR)
    for parts in whiteouts:
        (orphan_dir / DATA_DIR).joinpath(*parts).unlink()
    hard_links: dict[tuple[int, int], Path] = {}
    for parts, entry in image_only:
        copy_overlay_file_entry(entry, (orphan_dir / DATA_DIR).joinpath(*parts), hard_links)
    log.info("set_aside", folder=orphan_dir.name, service=metadata.service, path=metadata.path)


def move_directory(source: Path, destination: Path) -> None:
    """Move a directory tree, even across file systems. `destination` appears only once it is
    complete.
    """
    try:
        source.rename(destination)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        partial = destination.with_name(f"{destination.name}{PARTIAL_SUFFIX}")
        shutil.rmtree(partial, ignore_errors=True)
        for argv in (
            ["cp", "--archive", "--no-target-directory", str(source), str(partial)],
            ["sync", "--file-system", str(partial)],
        ):
            subprocess.run(argv, check=True, capture_output=True)
        partial.rename(destination)
        shutil.rmtree(source, ignore_errors=True)
    sync_directory(destination.parent)


def _contains_files(directory: Path) -> bool:
    """Return True if the tree contains any file. Directories and whiteouts do not count as data."""
    return any(not _is_whiteout(entry) for entry in _walk_files(directory))


def _walk_files(directory: Path) -> Iterator[os.DirEntry[str]]:
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from _walk_files(Path(entry.path))
            else:
                yield entry


def _is_whiteout(entry: os.DirEntry[str]) -> bool:
    """Return True if `entry` is an overlayfs whiteout, which marks an image file as deleted."""
    status = entry.stat(follow_symlinks=False)
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0


def _diff_against_image(
    merged: OverlayFileEntry,
    parts: PathParts,
    whiteouts: list[PathParts],
    image_only: list[tuple[PathParts, OverlayFileEntry]],
) -> None:
    """Compare a directory in the writable layer with the image's, recursively.

    Appends the whiteouts to `whiteouts`, and the entries that exist only in the image to
    `image_only`.
    """
    if len(merged.layer_paths) == 1:
        return
    upper_path = merged.layer_paths[0]
    with os.scandir(upper_path) as entries:
        whiteouts += [
            (*parts, entry.name)
            for entry in entries
            if not entry.is_dir(follow_symlinks=False) and _is_whiteout(entry)
        ]
    for name in sorted(
        {entry.name for layer_path in merged.layer_paths for entry in layer_path.iterdir()}
    ):
        entry = find_overlay_directory_entry(merged, name)
        if entry is None:
            continue
        if entry.layer_paths[0] != upper_path / name:
            image_only.append(((*parts, name), entry))
        else:
            _diff_against_image(entry, (*parts, name), whiteouts, image_only)


def read_volume_metadata(directory: Path) -> OrphanedVolumeMetadata | None:
    """Return an orphaned volume's metadata, or None if it is missing or unreadable."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(
            (directory / METADATA_FILE).read_bytes(), type=OrphanedVolumeMetadata
        )
    return None
