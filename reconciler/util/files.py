"""Write private files atomically, and read the kernel's files."""

from __future__ import annotations

import os
import stat
from pathlib import Path


def write_private_file(path: Path, data: bytes) -> None:
    """Atomically replace a file, make it readable only by its owner and sync it to disk."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.parent.chmod(stat.S_IRWXU)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that renames into it survive a power failure."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_same_file(path: str, other: str | Path) -> bool:
    """Return True if the paths are the same file or have equal contents. Follows symlinks,
    including /proc/PID/exe.
    """
    import filecmp  # every command imports this module

    return os.path.samefile(path, other) or filecmp.cmp(path, other, shallow=False)


def owner_only_file_opener(path: str, flags: int) -> int:
    """Open a file that is created with mode 0600. For use as the `opener` of `open`."""
    return os.open(path, flags, 0o600)


def read_kernel_file(path: str) -> str:
    """Return the first 16 KiB of a file in /proc or /sys. Raises OSError.

    This takes three system calls, and a fraction of the time of `Path.read_text`.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, 16 << 10).decode()
    finally:
        os.close(descriptor)
