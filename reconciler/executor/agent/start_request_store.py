"""Store start requests on the node's disk, so that a restarted agent can adopt its containers.

A request's file also shows that the node ran the allocation and may restart it without a leader,
unless the file is marked as stopped.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from reconciler.executor.rpc.messages import StartRequest, encode
from reconciler.util.files import sync_directory
from reconciler.versioned_structs import DECODE_ERRORS

log = structlog.get_logger()

_SHUTDOWN_SUFFIX = ".shutdown"


def load_start_requests(directory: Path) -> dict[str, StartRequest]:
    """Return the last saved start request of each allocation, skipping unreadable files.

    Requests are saved on the node's disk, with their secrets encrypted, so that a restarted agent
    can adopt its containers without a leader and without restarting them.
    """
    requests = (
        {path.name: _read_start_request(path) for path in directory.iterdir()}
        if directory.is_dir()
        else {}
    )
    return {alloc: request for alloc, request in requests.items() if request is not None}


def save_start_request(directory: Path, request: StartRequest) -> None:
    """Save a start request atomically, so that a partial file is never read.

    Only requests that must not run twice are synced. The leader resends others after a power cut.
    """
    temp_path = directory / f".{request.alloc}"
    with open(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(encode(request))
        if request.once:
            file.flush()
            os.fsync(file.fileno())
    temp_path.rename(directory / request.alloc)
    if request.once:
        sync_directory(directory)


def mark_as_stopped(directory: Path, alloc: str) -> None:
    """Record that a leader has requested an allocation's stop, without a sync.

    The mark is the file's read-only mode. It needs no free space, and the request stays readable
    for its stop timeout.
    """
    try:
        (directory / alloc).chmod(stat.S_IRUSR)
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("stop_not_recorded", alloc=alloc, reason=str(error))


def mark_planned_shutdown(directory: Path) -> None:
    """Record for the next agent that the node's containers are being stopped on purpose."""
    with suppress(OSError):  # It only words their events.
        directory.with_suffix(_SHUTDOWN_SUFFIX).touch(0o600)


def take_planned_shutdown_mark(directory: Path) -> bool:
    """Return True if the last agent ended in a planned shutdown, and remove that record."""
    try:
        directory.with_suffix(_SHUTDOWN_SUFFIX).unlink()
    except OSError:
        return False
    return True


def list_allocs_not_stopped(directory: Path) -> set[str]:
    """Return the allocations that have a file, even an unreadable one, without the stop mark."""
    return {path.name for path in directory.iterdir() if path.stat().st_mode & stat.S_IWUSR}


def _read_start_request(path: Path) -> StartRequest | None:
    if path.name.startswith("."):
        path.unlink(missing_ok=True)
        return None
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=StartRequest)
    except DECODE_ERRORS as error:
        log.warning("order_unreadable", alloc=path.name, reason=str(error))
        return None
