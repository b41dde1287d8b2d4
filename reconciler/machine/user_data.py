"""Find the users' data in a node's data directory, which no cleanup of the machine deletes.

Only files are read, because the cluster and the node's state may be gone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from reconciler.executor.agent.rescue_store import load_rescues
from reconciler.executor.agent.volumes import DELETED_SUFFIX
from reconciler.executor.containerd.anonymous_volumes import (
    DATA_DIR,
    orphaned_volumes_dir,
    read_volume_metadata,
)
from reconciler.executor.containerd.file_rescue import rescues_dir
from reconciler.executor.containerd.rootfs import PARTIAL_SUFFIX

MAX_REPOSITORY_DEPTH = 4
"""How far below the data directory a repository is found. Deeper levels can be very large."""


def list_user_data(data_dir: Path) -> list[Path]:
    """Return the directories of all volumes, rescues, orphaned data and backup stores."""
    return [
        *list_volume_dirs(data_dir),
        *_list_container_data(rescues_dir(data_dir)),
        *_list_container_data(orphaned_volumes_dir(data_dir)),
        *list_backup_stores(data_dir),
    ]


def list_volume_dirs(data_dir: Path) -> list[Path]:
    return [path for path in _select_complete(data_dir.glob("volumes/*")) if _has_entries(path)]


def list_backup_stores(data_dir: Path) -> list[Path]:
    """Return the subdirectories into which a user has put a backup store."""
    own = {data_dir / "volumes", rescues_dir(data_dir), orphaned_volumes_dir(data_dir)}
    return sorted(filter(_has_restic_repository, set(data_dir.glob("*")) - own))


def _has_restic_repository(directory: Path) -> bool:
    return any(
        keys.with_name("snapshots").is_dir()
        for depth in range(MAX_REPOSITORY_DEPTH)
        for keys in directory.glob("*/" * depth + "keys")
    )


def describe_container_data(data_dir: Path) -> Iterator[tuple[Path, str]]:
    """Yield the directory and the description of each rescue and of all orphaned data."""
    kinds = {"rescue": rescues_dir(data_dir), "orphaned data": orphaned_volumes_dir(data_dir)}
    for kind, parent in kinds.items():
        for directory in _list_container_data(parent):
            metadata = read_volume_metadata(directory)  # a rescue's record has these fields too
            origin = f" ({metadata.path} of {metadata.service})" if metadata else ""
            yield directory, f"{kind} {directory.name}{origin}"


def describe_failed_rescues(data_dir: Path) -> list[str]:
    return sorted(
        {
            f"the rescue of {rescue.path} of {rescue.service} failed: {rescue.failure}"
            for rescue in load_rescues(rescues_dir(data_dir))
            if rescue.failure
        }
    )


def _list_container_data(parent: Path) -> list[Path]:
    return [path for path in _select_complete(parent.glob("*")) if _has_entries(path / DATA_DIR)]


def _select_complete(paths: Iterable[Path]) -> list[Path]:
    return sorted(
        path
        for path in paths
        if path.suffix not in (PARTIAL_SUFFIX, DELETED_SUFFIX) and not path.name.startswith(".")
    )


def _has_entries(path: Path) -> bool:
    return path.is_dir() and any(path.iterdir())
