"""Store and search one node's audit records.

Records go to `DIRECTORY/NUMBER.jsonl`, in files of at most 4 MiB. A record is written before the
response is sent, without fsync, so it survives a killed process.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import msgspec
import structlog

from reconciler.api.types.tokens import AuditRow
from reconciler.executor.rpc import peer_client
from reconciler.util.clock import Clock
from reconciler.util.clock_jumps import settled_time_ms
from reconciler.util.user_names import fold_ascii_case
from reconciler.versioned_structs import DECODE_ERRORS

log = structlog.get_logger()

MAX_FILE_BYTES = 4 << 20
MAX_FILES = 16
RETENTION_DAYS = 90
"""A file is deleted once its last record is this old, or earlier if there are more than
`MAX_FILES`.
"""
TOKENS_PATH = "/v1/tokens"
"""A record of a token has its name and its ID: one as `name`, and the other as `detail`."""
_CONTAINER_PATHS = ("/v1/exec/{alloc}", "/v1/tasks/{id}")
"""The endpoints whose records name an allocation or a run, instead of its service or task."""
_CONTAINER_ID_RE = re.compile(r"(.+)-[a-z0-9]{6}")


class AuditQuery(msgspec.Struct, frozen=True):
    """A query for the newest `limit` audit records after `since`.

    `by` filters by token name or ID, and `name` by the affected object or its service.
    """

    limit: int
    since: str = ""
    by: str = ""
    name: str = ""


class AuditQueryResult(msgspec.Struct, frozen=True):
    """One node's matching audit records, oldest first. `error` says why records are missing, if any
    are.
    """

    rows: tuple[AuditRow, ...]
    error: str = ""


AUDIT_QUERY_RPC = peer_client.RpcMethod("Audited", AuditQuery, AuditQueryResult, streaming=False)


class AuditLog:
    """The audit log files of one node."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._fd = -1
        self._lost_records = 0
        self._write_error = ""

    @property
    def write_failure_warning(self) -> str:
        """Return the warning that the node reports while records cannot be written, or ""."""
        return (
            f"API calls are missing from the audit log: {self._write_error}"
            if self._write_error
            else ""
        )

    def write(self, row: AuditRow) -> None:
        """Append a record. A write error is logged and reported, but does not fail the request."""
        try:
            self._append(msgspec.json.encode(row) + b"\n")
        except OSError as error:
            self._close()
            self._lost_records += 1
            reason = error.strerror or str(error)
            if reason != self._write_error:
                log.error("audit_not_written", folder=str(self._directory), reason=reason)
            self._write_error = reason
        else:
            self._write_error = ""

    async def query(self, query: AuditQuery) -> AuditQueryResult:
        """Return this node's records that match the query."""
        rows = await asyncio.to_thread(lambda: tuple(self._read(query))[::-1])
        return AuditQueryResult(
            rows,
            f"{self._lost_records} calls could not be recorded since the node started"
            + (f": {self._write_error}" if self._write_error else "")
            if self._lost_records
            else "",
        )

    def _append(self, line: bytes) -> None:
        file = self._open_for_append(len(line))
        size = os.fstat(file).st_size
        if os.write(file, line) < len(line):  # partial write: the disk is full
            os.ftruncate(file, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _open_for_append(self, extra_bytes: int) -> int:
        """Return the descriptor of the newest file, starting a new file if `extra_bytes` would not
        fit.
        """
        if self._fd >= 0:
            stat = os.fstat(self._fd)
            if stat.st_nlink and stat.st_size + extra_bytes <= MAX_FILE_BYTES:
                return self._fd
            self._close()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        files = self._list_files()
        if files and files[-1].stat().st_size + extra_bytes <= MAX_FILE_BYTES:
            path = files[-1]
        else:
            path = self._directory / f"{int(files[-1].stem) + 1 if files else 1:08}.jsonl"
            self._prune_files(files)
        self._fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        size = os.fstat(self._fd).st_size
        if size and os.pread(self._fd, 1, size - 1) != b"\n":
            os.write(self._fd, b"\n")  # terminate a line that a power failure cut short
        return self._fd

    def _prune_files(self, files: Sequence[Path]) -> None:
        oldest_s = settled_time_ms(self._clock.wall_ms()) / 1000 - RETENTION_DAYS * 86_400
        for number, path in enumerate(reversed(files), 2):
            # The file about to be created counts as number 1.
            if number > MAX_FILES or path.stat().st_mtime < oldest_s:
                path.unlink()

    def _list_files(self) -> list[Path]:
        """Return the audit log files, oldest first."""
        return sorted(path for path in self._directory.glob("*.jsonl") if path.stem.isdecimal())

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _read(self, query: AuditQuery) -> Iterator[AuditRow]:
        """Yield the matching records, newest first."""
        remaining = query.limit
        for path in reversed(self._list_files()):
            with suppress(FileNotFoundError):  # pruned in the meantime
                for line in reversed(path.read_bytes().split(b"\n")):
                    with suppress(*DECODE_ERRORS):
                        row = _decoder.decode(line)
                        if remaining and _matches_query(row, query):
                            remaining -= 1
                            yield row
            if not remaining:
                return


_decoder = msgspec.json.Decoder(AuditRow)


def _matches_query(row: AuditRow, query: AuditQuery) -> bool:
    names = [row.name, *row.name.split(", "), *row.services, _find_service_of_container(row)]
    if row.path.startswith(TOKENS_PATH):
        names.append(row.detail)
    return (
        row.at >= query.since
        and (query.by in ("", row.token) or fold_ascii_case(query.by) == fold_ascii_case(row.by))
        and query.name in ("", *names)
    )


def _find_service_of_container(row: AuditRow) -> str:
    """Return the service or task of the container that a record names, or ""."""
    # A name that was not found may be another service's, such as `web-worker`.
    if row.path not in _CONTAINER_PATHS or row.status == HTTPStatus.NOT_FOUND:
        return ""
    match = _CONTAINER_ID_RE.fullmatch(row.name)
    return match[1] if match else ""
