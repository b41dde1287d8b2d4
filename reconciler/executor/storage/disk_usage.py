"""Free disk space: how it is measured, and the thresholds at which cleanup starts early.

Both thresholds lie above the reserve (a tenth of the disk, at most 10 GiB) below which a node
rejects images.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from reconciler.util.disk_limits import MAX_DISK_RESERVE_BYTES, compute_disk_reserve_bytes

MIN_FREE_BYTES = 512 << 20
"""On a small disk, this leaves room for the reserve and for the smallest build disk."""


def measure_free_bytes(directory: Path) -> int:
    """Return the free space, including that of files that were just deleted. Blocks briefly.

    ext4 counts deleted blocks as free only after its next journal commit, which fsync forces.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return shutil.disk_usage(directory).free


def is_nearly_full(total_bytes: int, free_bytes: int) -> bool:
    """Return True if a disk has so little free space that the build cache and old logs must be
    deleted.
    """
    return free_bytes < max(2 * compute_disk_reserve_bytes(total_bytes), MIN_FREE_BYTES)


def is_low_on_space(total_bytes: int, free_bytes: int) -> bool:
    """Return True if a few more images could fill the disk, so that unused images should be deleted
    immediately.
    """
    return free_bytes < MAX_DISK_RESERVE_BYTES or is_nearly_full(total_bytes, free_bytes)
