"""Discard what a stopped container has written outside its volumes, such as a stale pid file.

The writable layer is emptied in place, because it also holds the image's `VOLUME` directories and
the ephemeral volumes. Their data never moves, so a crash in between cannot lose it.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterable
from pathlib import Path, PurePosixPath

from reconciler.executor.containerd.rootfs import ROOTFS_DIR, RecordedMount, SnapshotLayers


def clear_writable_layer(layers: SnapshotLayers, mounts: Iterable[RecordedMount]) -> None:
    """Delete everything in an unmounted snapshot's top layer, except its volumes. Blocks.

    The directories that lead to a mount stay too, because they got their permissions when the
    container was created.
    """
    if len(layers.directories) < 2:
        return  # the only layer holds the image's own files
    volumes = set[PurePosixPath]()
    mount_points = set[PurePosixPath]()
    for mount in mounts:
        mount_points.add(PurePosixPath(layers.resolve_symlinks(mount.destination)))
        if mount.source.startswith(f"{ROOTFS_DIR}/"):
            volumes.add(PurePosixPath(mount.source.removeprefix(ROOTFS_DIR)))
    parents = {parent for path in volumes | mount_points for parent in path.parents}
    _clear_directory(layers.directories[0], PurePosixPath("/"), volumes, parents | mount_points)


def _clear_directory(
    directory: Path,
    path: PurePosixPath,
    volumes: Collection[PurePosixPath],
    emptied: Collection[PurePosixPath],
) -> None:
    for entry in list(directory.iterdir()):
        if entry.is_symlink() or not entry.is_dir():
            entry.unlink()
        elif path / entry.name in volumes:
            continue
        elif path / entry.name in emptied:
            _clear_directory(entry, path / entry.name, volumes, emptied)
        else:
            shutil.rmtree(entry)
