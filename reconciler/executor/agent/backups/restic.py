"""Run restic (0.14 or newer), with one process per operation and no secrets in arguments.

restic is killed when this process exits, so that it never completes a backup unsupervised.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from reconciler.errors import MillError, printable
from reconciler.executor.agent.backups import restic_activity
from reconciler.executor.agent.backups.restic_activity import ResticActivity, find_last_retry_error
from reconciler.executor.storage.mount_table import MOUNTINFO_PATH, find_file_system
from reconciler.fsm.apply_clock import CLOCK_TOLERANCE_MS
from reconciler.fsm.state_records import BackupSnapshot
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.disposable_processes import start_disposable_process
from reconciler.util.linux_syscalls import memfd_create

log = structlog.get_logger()

OPEN_TIMEOUT_S = 60.0
"""The timeout for opening a store while a user waits. restic itself would retry for 15 minutes."""
COMMAND_TIMEOUT_S = 24 * 3600.0
"""The timeout for one transfer, which allows for a terabyte at 12 MB/s."""
KILL_TIMEOUT_S = 5.0
"""How long a killed restic is waited for. On a mount that hangs, it may never exit."""
CHUNK_BYTES = 1 << 20
ORDER_TAG_PREFIX = "order="
SIZE_TAG_PREFIX = "bytes="
"""The size of a snapshot's files. Asking restic for it costs a start, with a key derivation."""
_DUMP_PATH = "/dump"
"""The only file in the snapshot of a stream."""
MAX_STDERR_LINE_CHARS = 600
_TAIL_LINES = 6
_DISK_FULL_MESSAGE = "no space left on device"
_NOT_REMOVED_MESSAGE = "unable to remove"
_NO_BUCKET_MESSAGE = "bucket does not exist"
_STORE_FULL_RE = re.compile(
    rf"(?i){_DISK_FULL_MESSAGE}|quota|storage cap|insufficient storage|minimum free (disk|drive)"
)
_KEY_REFUSED_RE = re.compile(
    r"(?i)access ?key ?id|signature (we calculated|validation failed)|SignatureDoesNotMatch"
    r"|access denied"
)
_READ_ONLY_RE = re.compile(r"read-only file system|permission denied")
_LASTING_ERROR_RES = (
    re.compile(_NO_BUCKET_MESSAGE),
    _STORE_FULL_RE,
    _KEY_REFUSED_RE,
    _READ_ONLY_RE,
)
"""Match the errors that no retry cures. restic 0.17 and newer retry them for 15 minutes."""
_PACK_PREFIX = "<data/"
_TEMPORARY_PACK_PREFIX = "restic-temp-pack-"
_NO_REPOSITORY_MESSAGES = (
    "no such file or directory",
    "key does not exist",
    "file does not exist",
    _NO_BUCKET_MESSAGE,
)
"""The errors that a directory, S3 and SFTP give for a repository that was never created."""
_GO_TRACE_RE = re.compile(r"\.(go|s):\d+$|^(main|runtime|github\.com/[\w./-]+)\.[\w.()*]+$")
"""Matches the lines of a Go stack trace, which follow some of restic's errors."""
_S3_OPTION_RE = re.compile(r"(?m)^[ \t]*([a-z][a-z0-9-]*)=([\w.-]+)[ \t\r]*$")
"""Matches the lines after an S3 key, which hold restic options that some providers need."""
_SSH_ERROR_PREFIX = "subprocess ssh: "
_SSH_FAILURE_RE = re.compile(r"sftp session|ssh command exited|connection lost|unexpected EOF")
_FILE_ERROR_PREFIX = "ignoring error for "
"""Starts the line for each file that a restore fails on. The last line only counts them."""
_SHORT_ID_CHARS = 8
"""The length of the snapshot IDs that users see and the cluster state records."""
_EXIT_INCOMPLETE = 3
"""restic's exit code if it created a snapshot but could not read every file."""
_INCOMPLETE_WARNING = (
    "Warning: at least one source file could not be read"  # other lines name the files
)
_EXIT_NOT_INSTALLED = 127
"""setpriv's exit code if restic is not installed."""
_READING_COMMANDS = ("cat", "snapshots", "ls", "stats", "restore", "dump")
_UNREADABLE_SNAPSHOT_RE = re.compile(r"(could not|failed to) load snapshot|^Ignoring ")
"""Matches the warning with which restic leaves a snapshot out of a listing, and still succeeds."""
_NETWORK_FILE_SYSTEM_RE = re.compile(
    r"nfs4?|cifs|smb3|ceph|lustre|afs|gfs2|ocfs2|9p|virtiofs"
    r"|fuse\.(sshfs|rclone|s3fs|gcsfuse|glusterfs|ceph|ceph-fuse|juicefs|mfs|seaweedfs)"
)


class BackupStoreError(MillError):
    """An operation on the backup store failed. The message includes restic's error."""

    problem_type = "store-failed"
    status = 502


class RepositoryNotFoundError(BackupStoreError):
    """No repository exists at the location."""

    problem_type = "no-repository"


class StoreDirectoryMissingError(BackupStoreError):
    """The directory of a local store does not exist on this node."""

    problem_type = "no-store-directory"


class DamagedSnapshotError(BackupStoreError):
    """The repository has a snapshot that cannot be listed, or whose data is gone."""

    problem_type = "damaged-snapshot"


class WrongStorePasswordError(BackupStoreError):
    """The repository is encrypted with another password."""

    problem_type = "wrong-password"


class StoreLockedError(BackupStoreError):
    """Another process has locked the repository."""

    problem_type = "store-locked"


class StoreFullError(BackupStoreError):
    """The backup store has no space left."""

    problem_type = "no-room"


class StoreTimeoutError(BackupStoreError):
    """The backup store did not respond, or kept failing."""

    problem_type = "store-timeout"


@dataclass(frozen=True)
class ResticRepository:
    """A restic repository, with its `location` in restic's syntax and its encryption `password`.

    `key` grants access to the location: `ID:SECRET` followed by option lines for S3, or a private
    key for SFTP. `state_dir` is a local directory for restic's cache and the known hosts. With
    `read_only`, restic takes no lock, and every operation that would write is refused. With
    `keeps_all`, no snapshot is pruned. `on_status` gets the progress and retries of a slow command.
    """

    location: str
    state_dir: Path
    password: str = field(repr=False)
    key: str = field(default="", repr=False)
    read_only: bool = False
    keeps_all: bool = field(default=False, compare=False)
    on_status: Callable[[str], None] = field(default=lambda _: None, repr=False, compare=False)
    restore_bytes: int = field(default=0, compare=False)
    """The size of the snapshot that is being restored, as the total for `on_status`."""
    max_silence_s: float = field(default=math.inf, compare=False)
    """Shortens the timeouts for opening the store, and for a transfer that has stalled."""

    def in_subdirectory(self, name: str) -> ResticRepository:
        """Return the repository in a subdirectory of this location."""
        return replace(self, location=f"{self.location.rstrip('/')}/{name}")


class ResticSnapshot(msgspec.Struct, frozen=True):
    """A snapshot as restic lists it."""

    id: str
    short_id: str
    time: datetime
    tags: tuple[str, ...] = ()
    order_ms: int = 0
    """Its place among the repository's snapshots, which `sort_snapshots` sets."""

    @property
    def started_at_ms(self) -> int:
        """The start time of the backup, in ms since the epoch."""
        return round(self.time.timestamp() * 1000)


class ResticSummary(msgspec.Struct, frozen=True):
    """The summary that restic prints at the end of a backup."""

    snapshot_id: str = ""
    total_bytes_processed: int = 0
    total_files_processed: int = 0
    files_unmodified: int = 0
    message_type: str = ""
    is_incomplete: bool = False
    is_unpaused: bool = False
    taken_at: datetime | None = None


class ParentSnapshot(NamedTuple):
    """The snapshot that must supply the content of `file_count` files, which match it in size and
    modification time.
    """

    id: str
    file_count: int


async def ensure_repository(repository: ResticRepository, *, create: bool = True) -> bool:
    """Open the repository, creating it if needed. Return True if it existed.

    Raises RepositoryNotFoundError if it is missing and `create` is false.
    """
    try:
        await _run_checked(repository, "cat", "config", timeout_s=OPEN_TIMEOUT_S)
    except RepositoryNotFoundError:
        if not create:
            raise
        init = asyncio.create_task(_run_checked(repository, "init", timeout_s=OPEN_TIMEOUT_S))
        try:
            await asyncio.shield(init)
        finally:  # A repository that is half created can be neither opened nor created.
            await asyncio.wait([init])
        return False
    return True


def is_remote_store(location: str, mountinfo: Path = MOUNTINFO_PATH) -> bool:
    """Return True if a store outlives this machine: it is a server, or a network file system."""
    if not location.startswith("/"):
        return True
    return bool(_NETWORK_FILE_SYSTEM_RE.fullmatch(find_file_system(Path(location), mountinfo).type))


async def back_up_directory(
    repository: ResticRepository,
    parent: Path,
    name: str,
    tags: tuple[str, ...],
    *,
    in_use: bool = False,
    reads_all: bool = False,
    reuse: ParentSnapshot | None = None,
    taken_at: datetime | None = None,
) -> ResticSummary:
    """Back up the directory `name` in `parent`, with owners, modes and attributes.

    Files that vanish or change meanwhile are skipped if `in_use`, and are an error otherwise. The
    snapshot is dated `taken_at`, or else now. With `reads_all`, unchanged times prove nothing.
    """
    taken_at = taken_at or datetime.now(UTC)
    options = ("--parent", reuse.id, "--ignore-inode") if reuse and reuse.id else ()
    args: tuple[str, ...] = ("backup", "--json", "--host", "mill", *options, *_time_args(taken_at))
    args += (*(("--force",) if reads_all else ()), *_tag_args(tags), name)
    code, stdout, stderr_lines = await _run_restic(repository, args, cwd=parent)
    if code not in (0, _EXIT_INCOMPLETE):
        raise _classify_error(repository, stderr_lines)
    summary = msgspec.structs.replace(
        _parse_summary(stdout), is_incomplete=bool(code), taken_at=taken_at
    )
    lacks_content = reuse is not None and summary.files_unmodified < reuse.file_count
    if lacks_content or (code and not in_use):
        # restic keeps the partial snapshot, which would count as the newest.
        await _run_checked(repository, "forget", summary.snapshot_id)
        raise BackupStoreError(
            "the backup is incomplete: "
            + (_select_error_line(stderr_lines) if code else "its first pass missed some files"),
            hint="try again; if it fails again, check the node's disk",
        )
    return summary


async def forget_snapshot(repository: ResticRepository, snapshot: str) -> None:
    """Delete a snapshot, and leave its data to the next prune."""
    await _run_checked(repository, "forget", snapshot)


async def measure_restore_bytes(repository: ResticRepository, snapshot: ResticSnapshot) -> int:
    """Return the size of a snapshot's files, counting hard links once, or 0 if it is unreadable."""
    if (size_bytes := read_number_tag(snapshot, SIZE_TAG_PREFIX)) is not None:
        return size_bytes
    code, stdout, _ = await _run_restic(repository, ("stats", "--json", snapshot.id))
    size = re.search(rb'"total_size":(\d+)', stdout)
    return int(size[1]) if size and not code else 0


async def list_files(repository: ResticRepository, snapshot: str) -> set[str]:
    """Return the paths of the regular files in a snapshot."""
    stdout = await _run_checked(replace(repository, read_only=True), "ls", "--json", snapshot)
    nodes = msgspec.json.Decoder(_ResticNode).decode_lines(stdout)
    return {node.path for node in nodes if node.type == "file"}


class _ResticNode(msgspec.Struct):
    type: str = ""
    path: str = ""


async def back_up_files(
    repository: ResticRepository, parent: Path, names: Sequence[str], tags: tuple[str, ...]
) -> ResticSummary:
    """Back up the named files below `parent` as one snapshot, and fail if any is missing.

    restic itself would skip missing files.
    """
    args = ("backup", "--json", "--host", "mill", *_tag_args(tags), *names)
    code, stdout, stderr_lines = await _run_restic(repository, args, cwd=parent)
    if code not in (0, _EXIT_INCOMPLETE):
        raise _classify_error(repository, stderr_lines)
    summary = _parse_summary(stdout)
    if code or summary.total_files_processed != len(names):
        await _run_checked(repository, "forget", summary.snapshot_id)
        raise BackupStoreError(
            f"the backup is incomplete: {len(names) - summary.total_files_processed} of "
            f"{len(names)} files could not be read at {parent}: {_select_error_line(stderr_lines)}"
        )
    return summary


async def back_up_stream(
    repository: ResticRepository,
    source: AsyncGenerator[bytes],
    tags: tuple[str, ...],
    started_at: datetime | None = None,
) -> ResticSummary:
    """Back up the bytes from `source`. The snapshot is dated `started_at`, or else now.

    If `source` raises, no snapshot remains, because restic is killed before it writes one.
    """
    args = (
        "backup",
        "--json",
        "--host",
        "mill",
        "--stdin",
        "--stdin-filename",
        _DUMP_PATH[1:],
        *(_time_args(started_at) if started_at else ()),
        *_tag_args(tags),
    )
    code, stdout, stderr_lines = await _run_restic(repository, args, source=source)
    if code:
        raise _classify_error(repository, stderr_lines)
    return _parse_summary(stdout)


async def list_snapshots(
    repository: ResticRepository, *, require_all: bool = False
) -> list[ResticSnapshot]:
    """Return the readable snapshots, oldest first.

    With `require_all`, raise DamagedSnapshotError if one is unreadable: it may be the newest.
    """
    warnings: list[str] = []
    args = ("snapshots", "--json")
    try:
        stdout = await _run_checked(repository, *args, timeout_s=OPEN_TIMEOUT_S, warnings=warnings)
    except StoreLockedError:  # A node that died while pruning leaves a lock for half an hour.
        if repository.read_only:
            raise
        return await list_snapshots(replace(repository, read_only=True), require_all=require_all)
    snapshots = msgspec.json.decode(stdout or b"[]", type=list[ResticSnapshot] | None) or []
    snapshots = sort_snapshots(snapshots, round(time.time() * 1000))
    if require_all and (warning := next(filter(_UNREADABLE_SNAPSHOT_RE.search, warnings), "")):
        readable = filter_complete_snapshots(snapshots)
        raise DamagedSnapshotError(
            f"a backup in {redact_repository_location(repository.location)} is damaged: {warning}",
            hint=f"use the newest readable one, from {readable[-1].time:%Y-%m-%d %H:%M} UTC, with: "
            f"--at {readable[-1].short_id}"
            if readable
            else "examine the repository with: restic check",
        )
    return snapshots


def sort_snapshots(snapshots: Iterable[ResticSnapshot], now_ms: int) -> list[ResticSnapshot]:
    """Return snapshots in the order in which they were made, even if a clock was ahead meanwhile.

    Their times are converted to UTC. A snapshot that is dated in the future gets the time of the
    next one, or else `now_ms`.
    """
    ordered = sorted(
        (
            msgspec.structs.replace(
                item, time=item.time.astimezone(UTC), order_ms=_read_order_ms(item)
            )
            for item in snapshots
        ),
        key=lambda snapshot: (snapshot.order_ms, snapshot.time, snapshot.id),
    )
    next_time = datetime.fromtimestamp(now_ms / 1000, UTC)
    for position, snapshot in reversed(list(enumerate(ordered))):
        if snapshot.started_at_ms > now_ms + CLOCK_TOLERANCE_MS:
            ordered[position] = msgspec.structs.replace(snapshot, time=next_time)
        next_time = ordered[position].time
    return ordered


def order_tags(snapshots: Sequence[ResticSnapshot], now_ms: int) -> tuple[str, ...]:
    """Return the tag that sorts a new snapshot after the listed ones, if its time would not.

    Otherwise a restore would choose an older snapshot, and pruning would delete the new one.
    """
    last_ms = snapshots[-1].order_ms if snapshots else 0
    return (f"{ORDER_TAG_PREFIX}{last_ms + 1}",) if last_ms >= now_ms else ()


def _read_order_ms(snapshot: ResticSnapshot) -> int:
    return read_number_tag(snapshot, ORDER_TAG_PREFIX) or snapshot.started_at_ms


def read_number_tag(snapshot: ResticSnapshot, prefix: str) -> int | None:
    values = (tag.removeprefix(prefix) for tag in snapshot.tags if tag.startswith(prefix))
    return next((int(value) for value in values if value.isdecimal()), None)


async def remove_stale_locks(repository: ResticRepository) -> None:
    """Remove the locks of processes that have ended, or that have been silent for half an hour."""
    await _run_restic(repository, ("unlock",), timeout_s=OPEN_TIMEOUT_S)


async def delete_snapshots(repository: ResticRepository, ids: list[str]) -> None:
    """Delete snapshots and prune the data that only they used.

    These are two runs, because `forget --prune` of restic 0.18 also prunes the data of a snapshot
    that it could not delete.
    """
    if ids and repository.keeps_all:
        raise BackupStoreError("pruning is postponed, because a restore may need these backups")
    if ids:
        warnings: list[str] = []
        await _run_checked(repository, "forget", *ids, warnings=warnings)
        if any(_NOT_REMOVED_MESSAGE in line for line in warnings):
            raise _classify_error(repository, warnings)
        try:
            await _run_checked(repository, "prune")
        except BackupStoreError as error:  # the snapshots are gone, and the next prune goes on
            log.warning("not_forgotten", count=0, reason=error.what)


async def remove_unused_data(repository: ResticRepository) -> None:
    """Delete what an interrupted backup has uploaded. This needs no free space."""
    if not repository.keeps_all:
        await _run_checked(repository, "prune", "--max-repack-size", "0")


async def restore_directory(
    repository: ResticRepository, snapshot: str, into: Path, *, verify: bool = False
) -> None:
    """Restore a directory snapshot below `into`.

    restic checks the hash of all that it downloads. With `verify`, it also reads the files back.
    """
    args = ("restore", snapshot, "--target", str(into), *(("--verify",) if verify else ()))
    await _run_checked(replace(repository, read_only=True), *args)


async def restore_stream(
    repository: ResticRepository, snapshot: str, consume: Callable[[bytes], Awaitable[object]]
) -> None:
    """Pass the content of a stream snapshot, which may be `latest`, to `consume` in chunks."""
    repository = replace(repository, read_only=True)
    await _run_checked(repository, "dump", snapshot, _DUMP_PATH, consume=consume)


class _EnoughReadError(Exception):
    """A read-back has reached its limit."""


async def read_back(repository: ResticRepository, snapshot: str, max_bytes: int) -> None:
    """Read up to `max_bytes` of a snapshot, which needs no disk. restic checks all hashes."""
    remaining_bytes = max_bytes

    async def discard(chunk: bytes) -> None:
        nonlocal remaining_bytes
        remaining_bytes -= len(chunk)
        if remaining_bytes <= 0:
            raise _EnoughReadError

    repository = replace(repository, read_only=True)
    with contextlib.suppress(_EnoughReadError):
        await _run_checked(repository, "dump", snapshot, "/", consume=discard)


async def _run_checked(
    repository: ResticRepository,
    *args: str,
    timeout_s: float = COMMAND_TIMEOUT_S,
    consume: Callable[[bytes], Awaitable[object]] | None = None,
    warnings: list[str] | None = None,
) -> bytes:
    """Run a command and raise if it fails. On a lock error, remove stale locks and retry once.

    If it succeeds, its last error lines are added to `warnings`.
    """
    for may_retry in (not repository.read_only, False):
        code, stdout, stderr_lines = await _run_restic(
            repository, args, timeout_s=timeout_s, consume=consume
        )
        if not code:
            if warnings is not None:
                warnings += stderr_lines
            return stdout
        error = _classify_error(repository, stderr_lines)
        if not (may_retry and isinstance(error, StoreLockedError)):
            raise error
        await remove_stale_locks(repository)
    raise AssertionError(
        "internal error: the restic backup command ran out of retries without a result"
    )


async def _run_restic(
    repository: ResticRepository,
    args: tuple[str, ...],
    *,
    cwd: Path | None = None,
    source: AsyncGenerator[bytes] | None = None,
    consume: Callable[[bytes], Awaitable[object]] | None = None,
    timeout_s: float = COMMAND_TIMEOUT_S,
) -> tuple[int, bytes, list[str]]:
    """Run restic. Return its exit code, its output unless consumed, and its last error lines."""
    if repository.read_only:
        if args[0] not in _READING_COMMANDS:
            raise BackupStoreError(
                f"cannot write to {redact_repository_location(repository.location)}: a drill only "
                "reads the backup store",
                hint="run this on the real cluster",
            )
        args = (*args, "--no-lock")
    with contextlib.suppress(OSError):  # On a read-only disk, restic works without its cache.
        repository.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    if timeout_s <= OPEN_TIMEOUT_S:
        timeout_s = min(timeout_s, repository.max_silence_s)
    stderr_lines: list[str] = []
    stdout = bytearray()
    verb = {"backup": "read", "restore": "restored", "dump": "restored"}.get(args[0], "")
    activity = ResticActivity(stderr_lines, verb, writes_files=args[0] == "restore")
    activity.total_bytes = repository.restore_bytes

    async def collect(chunk: bytes) -> None:
        if consume is None:
            stdout.extend(chunk)
            if args[0] == "backup" and source is None:
                activity.read_backup_status(chunk)
            return
        activity.transferred_bytes += len(chunk)
        with activity.waiting_for_peer():
            await consume(chunk)

    with _backend_options(repository) as options:
        process = await start_disposable_process(
            "setpriv",
            "--pdeathsig",
            "KILL",
            "nice",
            "restic",
            *options,
            *args,
            cwd=cwd,
            env=_build_environment(repository),
            start_new_session=True,
            stdin=subprocess.DEVNULL if source is None else subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        # An interrupted prune removes its lock, which would otherwise block the other nodes.
        stop = partial(_interrupt if args[0] in ("forget", "prune") else _kill, process)
        watcher = asyncio.create_task(
            activity.watch_until_stalled(
                process.pid, repository.on_status, repository.max_silence_s
            )
        )
        reader = asyncio.create_task(_read_stdout(process.stdout, collect))
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                watcher.add_done_callback(partial(_expire_on_stall, timeout))
                await asyncio.gather(
                    _write_stdin(process.stdin, source, activity),
                    reader,
                    _collect_stderr(process.stderr, stderr_lines, stop),
                )
                code = await process.wait()
        except TimeoutError:
            if watcher.done():
                timeout_s = min(restic_activity.STALL_TIMEOUT_S, repository.max_silence_s)
            raise _describe_timeout(repository, stderr_lines, timeout_s) from None
        finally:
            watcher.cancel()
            reader.cancel()
            if process.returncode is None:
                _kill(process)
                # asyncio reports the exit only after the end of the output, which nobody reads now.
                await asyncio.wait({reader})
                await completes_within(KILL_TIMEOUT_S, _wait_for_exit(process))
    if code == _EXIT_NOT_INSTALLED:
        raise BackupStoreError(
            "restic is not installed on this node", hint="install it with: apt-get install restic"
        )
    return code, bytes(stdout), stderr_lines


def _expire_on_stall(timeout: asyncio.Timeout, watcher: asyncio.Task[None]) -> None:
    if not watcher.cancelled():
        with contextlib.suppress(RuntimeError):  # the command has just ended
            timeout.reschedule(0)


async def _wait_for_exit(process: asyncio.subprocess.Process) -> None:
    if process.stdout is not None:
        await process.stdout.read()
    await process.wait()


def _kill(process: asyncio.subprocess.Process) -> None:
    """Kill restic and its ssh, which would otherwise keep the error pipe open."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def _interrupt(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGINT)


def _describe_timeout(
    repository: ResticRepository, stderr_lines: list[str], timeout_s: float
) -> StoreTimeoutError:
    location = redact_repository_location(repository.location)
    if error := find_last_retry_error(stderr_lines):
        return StoreTimeoutError(
            f"backup store {location} kept failing for {timeout_s:.0f} s: {error}",
            hint="check the store, its address and its key, and that this node can reach it",
        )
    return StoreTimeoutError(
        f"backup store {location} did not respond within {timeout_s:.0f} s"
        + (f": {stderr_lines[-1]}" if stderr_lines else ""),
        hint="check the address, and that this node can reach it",
    )


async def _write_stdin(
    stream: asyncio.StreamWriter | None,
    source: AsyncGenerator[bytes] | None,
    activity: ResticActivity,
) -> None:
    """Write `source` to the stream. Send EOF only on success, so a failure never looks complete."""
    if stream is None or source is None:
        return
    async with contextlib.aclosing(source):
        try:
            while True:
                with activity.waiting_for_peer():
                    chunk = await anext(source, None)
                if chunk is None:
                    break
                activity.transferred_bytes += len(chunk)
                stream.write(chunk)
                await stream.drain()
        except BrokenPipeError, ConnectionResetError:
            return  # restic has exited and reports the reason itself
    stream.close()


async def _read_stdout(
    stream: asyncio.StreamReader | None, consume: Callable[[bytes], Awaitable[object]]
) -> None:
    while stream is not None and (chunk := await stream.read(CHUNK_BYTES)):
        await consume(chunk)


async def _collect_stderr(
    stream: asyncio.StreamReader | None,
    stderr_lines: list[str],
    stop: Callable[[], None],
) -> None:
    """Collect the last useful error lines, and stop restic if it retries in vain."""
    rest = b""
    while stream is not None and (chunk := await stream.read(CHUNK_BYTES)):
        *lines, rest = (rest + chunk).split(b"\n")
        decoded_lines = (
            printable(_extract_error_text(line).decode(errors="replace").strip()) for line in lines
        )
        stderr_lines += [
            line[:MAX_STDERR_LINE_CHARS]
            for line in decoded_lines
            if line and not _GO_TRACE_RE.search(line)
        ]
        del stderr_lines[:-_TAIL_LINES]
        # A key that may not delete can still write a backup, and only fails to remove its lock.
        error = find_last_retry_error([line for line in stderr_lines if "Remove(" not in line])
        if any(pattern.search(error) for pattern in _LASTING_ERROR_RES):
            stop()


class _ResticErrorDetail(msgspec.Struct):
    message: str = ""


class _ResticErrorLine(msgspec.Struct):
    """A JSON error line, as written by commands with --json since restic 0.17 and 0.18."""

    message_type: str
    message: str = ""
    error: _ResticErrorDetail = msgspec.field(default_factory=_ResticErrorDetail)
    item: str = ""


def _extract_error_text(line: bytes) -> bytes:
    """Return the message of a JSON error line, or any other line unchanged."""
    try:
        entry = msgspec.json.decode(line, type=_ResticErrorLine)
    except msgspec.MsgspecError:
        return line
    message = (entry.message or entry.error.message).partition("\n")[0]
    if entry.item:
        message = f"{entry.item}: {message or 'cannot be read'}"
    return message.encode() or line


def _build_environment(repository: ResticRepository) -> dict[str, str]:
    """Return this process's environment, for its proxies and CA roots, plus the credentials."""
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RESTIC_", "AWS_"))
    }
    env |= {
        "RESTIC_REPOSITORY": repository.location,
        "RESTIC_PASSWORD": repository.password,
        "RESTIC_CACHE_DIR": str(repository.state_dir / "cache"),
        "RESTIC_PROGRESS_FPS": "0.1",
        "HOME": str(repository.state_dir),
        "TZ": "UTC",  # restic reads `--time` as local time
    }
    if not os.access(env.get("TMPDIR", "/tmp"), os.W_OK):  # noqa: S108
        env["TMPDIR"] = "/dev/shm"  # noqa: S108  # restic writes each pack to a file first.
    if repository.location.startswith("s3:"):
        user, _, secret = repository.key.strip().partition("\n")[0].strip().partition(":")
        env |= {"AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": secret}
    return env


@contextlib.contextmanager
def _backend_options(repository: ResticRepository) -> Iterator[tuple[str, ...]]:
    """Yield restic's options for the store's backend. An SSH key is passed in memory, never on
    disk.
    """
    if not repository.location.startswith("sftp:"):
        yield tuple(
            word
            for name, value in _S3_OPTION_RE.findall(repository.key)
            for word in ("-o", f"s3.{name}={value}")
            if repository.location.startswith("s3:")
        )
        return
    target, port = parse_sftp_location(repository.location)
    command = [
        "ssh",
        *(["-p", port] if port else []),
        "-o",
        "BatchMode=yes",
        "-o",
        "LogLevel=ERROR",  # no banner
        "-o",
        "ConnectTimeout=15",
        "-o",
        "ServerAliveInterval=30",
        "-o",
        "StrictHostKeyChecking=accept-new",
        "-o",
        f"UserKnownHostsFile={repository.state_dir / 'known_hosts'}",
    ]
    key_fd = memfd_create("key") if repository.key else -1
    try:
        if key_fd >= 0:
            os.fchmod(key_fd, 0o600)
            os.write(key_fd, repository.key.replace("\r", "").strip().encode() + b"\n")
            command += ["-o", "IdentitiesOnly=yes", "-i", f"/proc/{os.getpid()}/fd/{key_fd}"]
        yield "-o", f"sftp.command={shlex.join([*command, target, '-s', 'sftp'])}"
    finally:
        if key_fd >= 0:
            os.close(key_fd)


def parse_sftp_location(location: str) -> tuple[str, str]:
    """Return `USER@HOST` and the port (or "") of `sftp:USER@HOST:/PATH` or
    `sftp://USER@HOST:PORT//PATH`.
    """
    rest = location.removeprefix("sftp:")
    if not rest.startswith("//"):
        return rest.partition(":")[0], ""
    host, _, port = rest[2:].partition("/")[0].partition(":")
    return host, port


def _time_args(taken_at: datetime) -> tuple[str, str]:
    return "--time", f"{taken_at.astimezone(UTC):%Y-%m-%d %H:%M:%S.%f}"


def _tag_args(tags: tuple[str, ...]) -> Iterator[str]:
    for tag in tags:
        yield from ("--tag", tag)


def _parse_summary(stdout: bytes) -> ResticSummary:
    """Parse the last line of a backup's output, and shorten the ID, which is in full since 0.15."""
    summary = msgspec.json.decode(stdout.strip().rpartition(b"\n")[2], type=ResticSummary)
    return msgspec.structs.replace(summary, snapshot_id=summary.snapshot_id[:_SHORT_ID_CHARS])


def _classify_error(repository: ResticRepository, stderr_lines: list[str]) -> BackupStoreError:
    """Convert restic's error output to the matching exception."""
    text = " ".join(stderr_lines)
    location = redact_repository_location(repository.location)
    reason = _select_error_line(stderr_lines)
    if error := _classify_lack_of_space(repository, stderr_lines):
        return error
    if failed_files := [line for line in stderr_lines if line.startswith(_FILE_ERROR_PREFIX)]:
        return BackupStoreError(
            f"cannot restore from {location}: {failed_files[0].removeprefix(_FILE_ERROR_PREFIX)}",
            hint="if the backup is damaged, choose an earlier one with --at",
        )
    if _KEY_REFUSED_RE.search(reason) and repository.location.startswith("s3:"):
        return BackupStoreError(
            f"the backup store {location} refused the key: {reason}",
            hint="check the key, which has the form ID:KEY, and its permissions for this bucket",
        )
    is_missing = any(message in text for message in _NO_REPOSITORY_MESSAGES)
    if is_missing and _PACK_PREFIX in reason:
        return DamagedSnapshotError(
            f"data of the backup is missing from {location}: {reason}",
            hint="choose another backup with --at",
        )
    if is_missing:
        return RepositoryNotFoundError(
            f"no backups found at {location}: {reason}",
            hint="check the bucket's name and the path"
            if repository.location.startswith("s3:")
            else "check the location, and that its disk is mounted",
        )
    if "wrong password or no key found" in text:
        return WrongStorePasswordError(
            f"the backups at {location} are encrypted with another password"
        )
    if "already locked" in text:
        return StoreLockedError(
            f"the backup store {location} is locked by another process: {reason}",
            hint="try again later",
        )
    hint = (
        "check that ssh can connect with this key; see the sshd log on that host"
        if repository.location.startswith("sftp:") and _SSH_FAILURE_RE.search(text)
        else ""
    )
    return BackupStoreError(f"{location}: {reason}", hint=hint)


def _classify_lack_of_space(
    repository: ResticRepository, stderr_lines: list[str]
) -> BackupStoreError | None:
    """Return an error that names the machine which is out of space, or None if none is."""
    location = redact_repository_location(repository.location)
    local_paths = (str(repository.state_dir), _TEMPORARY_PACK_PREFIX)
    for line in reversed(stderr_lines):
        if _DISK_FULL_MESSAGE in line and (
            repository.read_only or any(path in line for path in local_paths)
        ):
            return BackupStoreError(
                f"no space left on this node's disk: {line.removeprefix(_FILE_ERROR_PREFIX)}",
                hint="free disk space: a restore needs room for both the current and the restored "
                "data"
                if repository.read_only
                else "free disk space on the node",
            )
        reason = find_last_retry_error([line]) or line.rpartition(": ")[2]
        if _STORE_FULL_RE.search(reason) and not repository.read_only:
            return StoreFullError(
                f"no space left in the backup store {location}: {reason}",
                hint="free space there, or keep fewer backups",
            )
    return None


def _select_error_line(stderr_lines: list[str]) -> str:
    """Return the most useful error line: ssh's if the connection failed, else a fatal one, else the
    last.
    """
    has_ssh_failed = any(map(_SSH_FAILURE_RE.search, stderr_lines))
    ssh = [
        line.removeprefix(_SSH_ERROR_PREFIX)
        for line in stderr_lines
        if line.startswith(_SSH_ERROR_PREFIX) and has_ssh_failed
    ]
    fatal = [line.removeprefix("Fatal: ") for line in stderr_lines if line.startswith("Fatal: ")]
    specific = [
        find_last_retry_error([line]) or line
        for line in stderr_lines
        if line != _INCOMPLETE_WARNING and not line.startswith(_SSH_ERROR_PREFIX)
    ]
    return (ssh or fatal or specific or stderr_lines or ["restic exited without an error message"])[
        -1
    ]


def redact_repository_location(location: str) -> str:
    """Return a location with any credentials masked."""
    return re.sub(r"//[^/@]*:[^/@]*@", "//***@", location)


# -- the tags of snapshots (pure) ------------------------------------------------------------------

COMPLETE_TAG, FIRST_PASS_TAG, DUMP_TAG = "mill", "mill-warm", "dump"
"""The tags of a complete backup, of a first pass over files in use, and of a command's output."""
UPGRADE_TAG = "upgrade"
NIGHTLY_TAG = "nightly"
UNPAUSED_TAG = "unpaused"
"""Marks a copy of files that were in use meanwhile."""
LINEAGE_TAG_PREFIX = "line="
"""Every snapshot belongs to a lineage: the backups of one cluster, or of one volume in it."""
_CLUSTER_LINEAGE_SUFFIX_RE = re.compile(r"-[0-9a-f]{60}$")
"""Matches the suffix after a cluster's name in the lineage of its own backups."""


def snapshot_lineage_tag(lineage: str) -> str:
    """Return the restic tag for a lineage (the series of backups of one volume or cluster).

    Commas are replaced, because they separate tags.
    """
    return LINEAGE_TAG_PREFIX + lineage.replace(",", "-")


def get_snapshot_lineage(snapshot: ResticSnapshot) -> str:
    """Return the lineage (the series of backups of one volume or cluster) named in a snapshot's
    tags, or "" if there is none.
    """
    return next(
        (
            tag.removeprefix(LINEAGE_TAG_PREFIX)
            for tag in snapshot.tags
            if tag.startswith(LINEAGE_TAG_PREFIX)
        ),
        "",
    )


def filter_complete_snapshots(snapshots: Iterable[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the snapshots that are complete backups, in their given order."""
    return [snapshot for snapshot in snapshots if COMPLETE_TAG in snapshot.tags]


def select_snapshot(snapshots: Iterable[ResticSnapshot], id_prefix: str) -> ResticSnapshot | None:
    """Return the newest complete snapshot whose ID has this prefix."""
    candidates = [
        snapshot
        for snapshot in filter_complete_snapshots(snapshots)
        if snapshot.id.startswith(id_prefix.strip().lower())
    ]
    return candidates[-1] if candidates else None


def get_cluster_name(lineage: str) -> str:
    """Return the name of the cluster whose own backups have this lineage."""
    return _CLUSTER_LINEAGE_SUFFIX_RE.sub("", lineage)


def find_newest_snapshot_per_cluster(
    snapshots: Iterable[ResticSnapshot],
) -> dict[str, ResticSnapshot]:
    """Return each cluster's newest backup by name. Duplicate names get a distinguishing suffix."""
    newest = {
        get_snapshot_lineage(snapshot): snapshot
        for snapshot in filter_complete_snapshots(snapshots)
    }
    names = [get_cluster_name(lineage) for lineage in newest]
    return {
        name if names.count(name) == 1 else lineage[: len(name) + 1 + _SHORT_ID_CHARS]: snapshot
        for name, (lineage, snapshot) in zip(names, newest.items(), strict=True)
    }


def to_snapshot_records(
    snapshots: Iterable[ResticSnapshot], sizes: Mapping[str, int] | None = None, lineage: str = ""
) -> tuple[BackupSnapshot, ...]:
    """Convert complete restic snapshots to the backup records of the cluster state. `sizes` has
    known byte counts by short ID. With `lineage`, the snapshots of all others are marked.
    """
    return tuple(
        BackupSnapshot(
            id=snapshot.short_id,
            at_ms=snapshot.started_at_ms,
            dump=DUMP_TAG in snapshot.tags,
            is_for_upgrade=UPGRADE_TAG in snapshot.tags,
            is_nightly=NIGHTLY_TAG in snapshot.tags,
            is_unpaused=UNPAUSED_TAG in snapshot.tags,
            bytes=(sizes or {}).get(snapshot.short_id, 0),
            is_other_lineage=bool(lineage) and snapshot_lineage_tag(lineage) not in snapshot.tags,
        )
        for snapshot in filter_complete_snapshots(snapshots)
    )
