"""Measure file systems, and find out what fills them."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import printable
from reconciler.executor.rpc.resource_usage import (
    USER_CONTAINER,
    USER_FOLDER,
    USER_OTHER,
    USER_VOLUME,
    FileSystemUsage,
    ResourceUser,
)
from reconciler.util.disposable_processes import start_disposable_process

MAX_REPORTED_USERS = 3
MAX_REPORTED_PATH_CHARS = 200
LARGE_FILE_DIVISOR = 4
"""A file is named if it takes a quarter of its container's or volume's space."""


class DirectoryOwner(NamedTuple):
    """A directory whose contents count for one user of a file system."""

    kind: str
    name: str
    directory: Path


def read_file_systems(directories: Iterable[tuple[str, Path]]) -> dict[int, FileSystemUsage]:
    """Return the file systems of the directories by device, skipping missing directories. Blocks.

    Each directory comes with the name of what it holds.
    """
    by_device: dict[int, FileSystemUsage] = {}
    for holds, directory in directories:
        try:
            device = os.stat(directory).st_dev
            if known := by_device.get(device):
                by_device[device] = replace(known, holds=(*known.holds, holds))
                continue
            status = os.statvfs(directory)
        except OSError:
            continue
        by_device[device] = FileSystemUsage(
            directory=str(directory),
            holds=(holds,),
            total_bytes=status.f_blocks * status.f_frsize,
            free_bytes=status.f_bavail * status.f_frsize,
            inodes=status.f_files,
            free_inodes=status.f_favail,
        )
    return by_device


async def measure_largest_users(
    device: int, usage: FileSystemUsage, owners: Sequence[DirectoryOwner]
) -> tuple[ResourceUser, ...]:
    """Return the largest users of a file system. Reads all of their directories.

    A directory inside another one must be listed first, and then counts only for its own owner.
    """
    by_path, used = await asyncio.to_thread(_select_owners_on_device, device, usage, owners)
    unit = "--inodes" if usage.is_short_of_inodes else "--block-size=1"
    rows = await _run_listing("du", "-s", "-x", "--null", unit, *by_path) if by_path else []
    amounts: dict[tuple[str, str], int] = {}
    for amount, path in rows:
        key = by_path[path].kind, by_path[path].name
        amounts[key] = amounts.get(key, 0) + amount
    amounts[USER_OTHER, ""] = used - sum(amounts.values())
    users = sorted(
        (ResourceUser(*key, amount) for key, amount in amounts.items() if amount > 0),
        key=lambda user: -user.amount,
    )[:MAX_REPORTED_USERS]
    if (
        users
        and users[0].kind in (USER_CONTAINER, USER_VOLUME, USER_FOLDER)
        and not usage.is_short_of_inodes
    ):
        top = users[0]
        directory = next(
            path for path, owner in by_path.items() if owner[:2] == (top.kind, top.name)
        )
        users[0] = replace(top, file=await _find_large_file(directory, top.amount))
    return tuple(users)


def _select_owners_on_device(
    device: int, usage: FileSystemUsage, owners: Sequence[DirectoryOwner]
) -> tuple[dict[str, DirectoryOwner], int]:
    """Return the owners on a file system by directory, and its used bytes or inodes."""
    by_path: dict[str, DirectoryOwner] = {}
    for owner in owners:
        if device in read_file_systems([("", owner.directory)]):
            by_path.setdefault(os.path.realpath(owner.directory), owner)
    status = os.statvfs(usage.directory)  # Blocks that are reserved for root are not used.
    if usage.is_short_of_inodes:
        return by_path, status.f_files - status.f_ffree
    return by_path, (status.f_blocks - status.f_bfree) * status.f_frsize


async def _find_large_file(directory: str, directory_bytes: int) -> str:
    size = f"+{directory_bytes // LARGE_FILE_DIVISOR}c"
    rows = await _run_listing(
        "find", directory, "-xdev", "-type", "f", "-size", size, "-printf", r"%b\t%P\0"
    )
    blocks, path = max(rows, default=(0, ""))
    if blocks * 512 < directory_bytes // LARGE_FILE_DIVISOR:  # a sparse file
        return ""
    return printable(os.fsencode(path).decode(errors="replace"))[:MAX_REPORTED_PATH_CHARS]


async def _run_listing(*command: str) -> list[tuple[int, str]]:
    """Run a command at low priority, and parse its NUL-terminated rows of a number and a path."""
    process = await start_disposable_process(
        "nice", *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    rows = (row.partition(b"\t") for row in output.split(b"\0"))
    return [(int(number), os.fsdecode(path)) for number, _, path in rows if number.isdigit()]
