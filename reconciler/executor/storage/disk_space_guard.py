"""Reject a push that would fill the node's disk."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec

from reconciler.errors import MillError
from reconciler.executor.rpc.resource_usage import DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES
from reconciler.language.value_formatting import format_approximate_size


class PushRejectedError(MillError):
    """The cluster rejects a pushed image or repository, and an immediate retry would not help (HTTP
    403).
    """

    problem_type = "declined"
    status = 403


class DiskSpaceGuard(msgspec.Struct, frozen=True):
    """Rejects writes that would use the reserved free space on the disk of `directory`.

    `node` and `purpose` appear in the error message.
    """

    node: str
    directory: Path
    purpose: str = "this image"

    def check_space_available(self, incoming_bytes: int = 0) -> None:
        """Raise `PushRejectedError` if storing `incoming_bytes` more would use the
        disk's reserve.
        """
        disk = shutil.disk_usage(self.directory)
        reserve_bytes = min(disk.total // DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES)
        if disk.free - incoming_bytes < reserve_bytes:
            raise self.disk_full_error(disk.free)

    def disk_full_error(self, free_bytes: int | None = None) -> PushRejectedError:
        """Return the error that reports a lack of disk space."""
        free = shutil.disk_usage(self.directory).free if free_bytes is None else free_bytes
        return PushRejectedError(
            f"not enough disk space on {self.node} for {self.purpose}: "
            f"{format_approximate_size(free)} free at {self.directory}",
            hint="free disk space, then push again",
        )
