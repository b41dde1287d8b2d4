"""Look up the file system that a path is on."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

MOUNTINFO_PATH = Path("/proc/self/mountinfo")


class FileSystemInfo(NamedTuple):
    """`is_read_only`: no mount of the file system can write, as after an I/O error."""

    type: str = ""
    is_read_only: bool = False


def find_file_system(path: Path, mountinfo: Path = MOUNTINFO_PATH) -> FileSystemInfo:
    """Return the file system of `path`. Its type is "" if the mount table does not list it."""
    device = path.stat().st_dev
    for line in mountinfo.read_text().splitlines():
        fields, _, superblock = line.partition(" - ")
        if fields.split()[2] == f"{os.major(device)}:{os.minor(device)}":
            name, *_, options = superblock.split()
            return FileSystemInfo(name, not {"ro", "emergency_ro"}.isdisjoint(options.split(",")))
    return FileSystemInfo()
