"""Read what the apps record in Redis, which runs outside the cluster.

The list `records` has the start and end of each job, and each tick of a scheduler. The test sets:

- `fault:VERSION:start`, so that the web process of that version exits instead of listening;
- `fault:VERSION:requests`, so that it stays healthy but responds with 500;
- `hold:ALLOC`, so that the jobs of that container do not end.
"""

from __future__ import annotations

import json
import socket
import threading
from typing import Any, Literal, NamedTuple


class Record(NamedTuple):
    kind: Literal["start", "end", "tick"]
    job: str
    version: str
    alloc: str
    time_s: float


class RecordStore:
    """A connection to one app's database in Redis. Threads may share it."""

    def __init__(self, connection: socket.socket, database: int) -> None:
        self._stream = connection.makefile("rwb")
        self._lock = threading.RLock()
        self._records: list[Record] = []
        self.execute(f"SELECT {database}")

    def read_records(self) -> list[Record]:
        with self._lock:
            rows = self.execute(f"LRANGE records {len(self._records)} -1")
            self._records += [Record(*json.loads(row)) for row in rows]
            return list(self._records)

    def list_jobs(self, kind: str) -> set[str]:
        """Return the jobs that have a record of this kind."""
        return {record.job for record in self.read_records() if record.kind == kind}

    def list_busy_allocs(self, since_s: float = 0) -> set[str]:
        """Return the containers that have started a job since that time, and not ended it."""
        latest = {record.job: record for record in self.read_records()}
        return {r.alloc for r in latest.values() if r.kind == "start" and r.time_s > since_s}

    def execute(self, command: str) -> Any:
        with self._lock:
            self._stream.write(f"{command}\r\n".encode())
            self._stream.flush()
            return self._read_reply()

    def close(self) -> None:
        self._stream.close()

    def _read_reply(self) -> Any:
        line = self._stream.readline()
        if line.startswith(b"*"):
            return [self._read_reply() for _ in range(int(line[1:]))]
        if line.startswith(b"$"):
            return self._stream.readline()  # no value has a line break
        assert line.startswith((b"+", b":")), line
        return line
