"""A node's applied position and stop marks, of which a power cut keeps only what was synced."""

from __future__ import annotations

import stat
from pathlib import Path

from reconciler.ledger.last_known_state import AppliedPosition
from reconciler.node.restart_records import RestartRecordSyncer


class PowerCutRestartRecords:
    """The synced part of one machine's restart records."""

    def __init__(self, position_path: Path, requests_dir: Path) -> None:
        self.position_path, self.requests_dir = position_path, requests_dir
        self._position = b""
        self._names: set[str] = set()
        self._stop_marks: set[str] = set()

    def sync(self, path: Path) -> None:
        if not path.exists():
            return
        if path == self.position_path:
            self._position = path.read_bytes()
        elif path == self.requests_dir:
            self._names = {entry.name for entry in path.iterdir()}
        elif not path.stat().st_mode & stat.S_IWUSR:
            self._stop_marks.add(path.name)

    def is_name_synced(self, path: Path) -> bool:
        return path.name in self._names

    def cut_power(self) -> None:
        """Undo the writes that were not synced."""
        self.position_path.write_bytes(self._position)
        for path in self.requests_dir.glob("*"):
            if path.name not in self._stop_marks:
                path.chmod(stat.S_IRUSR | stat.S_IWUSR)


class SimRestartRecordSyncer(RestartRecordSyncer):
    """The real syncer on a simulated disk."""

    def __init__(self, position: AppliedPosition, records: PowerCutRestartRecords) -> None:
        super().__init__(position, records.requests_dir)
        self._records = records

    async def sync_paths(self, *paths: Path) -> None:
        for path in paths:
            self._records.sync(path)
