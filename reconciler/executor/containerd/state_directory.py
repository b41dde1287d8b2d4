"""Keep containerd's state directory in memory, so that commands start in containers on a full disk.

For each `mill exec` and each health command, runc writes a pid file into the container's bundle,
which is below this directory. The directory is a symlink, so that containerd's configuration is the
same whether or not the machine has a tmpfs.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import tempfile
from pathlib import Path

MEMORY_MOUNT_POINTS = ("/run", "/dev/shm")  # noqa: S108  # only `mkdtemp` writes there


def link_state_to_memory(state: Path) -> None:
    """Replace a state directory that has no tasks by a link to a new directory on a tmpfs.

    Without a usable tmpfs, containerd creates the directory on disk.
    """
    remove_state_directory(state)
    mounts = [line.split() for line in Path("/proc/self/mounts").read_bytes().splitlines()]
    types = {os.fsdecode(mount[1]): mount[2] for mount in mounts}
    for mount_point in MEMORY_MOUNT_POINTS:
        if types.get(mount_point) == b"tmpfs" and os.access(mount_point, os.W_OK):
            with contextlib.suppress(OSError):
                state.symlink_to(tempfile.mkdtemp(prefix="mill-state-", dir=mount_point))
                return


def drop_stale_state_link(state: Path) -> None:
    """Remove a link whose directory a reboot has cleared, or another user has created since."""
    if not state.is_symlink():
        return
    with contextlib.suppress(OSError):
        status = state.readlink().lstat()
        if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
            return
    state.unlink(missing_ok=True)


def remove_state_directory(state: Path) -> None:
    """Delete the state directory, and its link if it has one. It must have no mounts below it."""
    drop_stale_state_link(state)
    shutil.rmtree(state.resolve(), ignore_errors=True)
    if state.is_symlink():
        state.unlink(missing_ok=True)
