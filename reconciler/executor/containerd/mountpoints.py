"""Set file ownership and create mount points, so that a container's user can write to the volumes
in its manifest.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from reconciler.executor.containerd.oci_runtime_spec import ContainerUser

DIRECTORY_MODE = 0o755
TMPFS_MODE = 0o1777
"""Before 1.1.8, runc ignores `mode=` and gives a tmpfs the mode of an existing mount point."""
WRITE_ACCESS = os.W_OK | os.X_OK
_OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def user_has_path_access(user: ContainerUser, path: Path, access: int) -> bool:
    """Return whether the mode of `path` grants `user` all bits of `access`, as in access(2)."""
    status = path.lstat()
    shift = (
        6 if status.st_uid == user.uid else 3 if status.st_gid in (user.gid, *user.groups) else 0
    )
    return user.uid == 0 or status.st_mode >> shift & access == access


def make_directory_writable_by_user(directory: Path, user: ContainerUser) -> None:
    """Make `user` the owner of a fresh copy of an image's directory, unless `user` can already
    write to it.

    Entries are transferred too if they have the directory's owner. Links are never followed.
    """
    if user_has_path_access(user, directory, WRITE_ACCESS):
        return
    owner = directory.lstat().st_uid
    for parent, directories, files in os.walk(directory):
        for name in (*directories, *files):
            entry = Path(parent, name)
            if entry.lstat().st_uid == owner:
                os.chown(entry, user.uid, user.gid, follow_symlinks=False)
    os.chown(directory, user.uid, user.gid)
    directory.chmod(stat.S_IMODE(directory.stat().st_mode) | stat.S_IRWXU)


def find_enclosing_mount(target: str, mounts: Iterable[str]) -> str | None:
    """Return the innermost of `mounts` that contains `target`, other than `target` itself."""
    parents = PurePosixPath(target).parents
    return max(
        (mount for mount in mounts if PurePosixPath(mount) in parents), key=len, default=None
    )


def create_mountpoint_in_volume(
    volume: Path, names: Iterable[str], user: ContainerUser, *, tmpfs: bool
) -> None:
    """Create the directories `names`, each inside the previous one, for a mount inside a volume.

    runc would create them for root, and cannot create them in a read-only volume. Containers
    control a volume's content, so links are never followed: runc resolves or rejects those.
    """
    with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
        current = os.open(volume, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        stack.callback(os.close, current)
        for name in names:
            if name == "..":
                return
            created = False
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, dir_fd=current)
                created = True
            current = os.open(name, _OPEN_DIRECTORY_FLAGS, dir_fd=current)
            stack.callback(os.close, current)
            if created:
                os.fchown(current, user.uid, user.gid)
                os.fchmod(current, DIRECTORY_MODE)
        if tmpfs:
            os.fchmod(current, TMPFS_MODE)
