"""Rebuild the last state that a node applied, before anything in a new process reads the state.

Raft learns from a leader which entries are committed, so on its own a restarted node has only its
snapshot, which may be weeks old. The node therefore saves the index that it has applied. Entries up
to that index are committed and in its journal, and can be replayed without a quorum.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog

from reconciler.errors import MillError
from reconciler.fsm.apply_clock import CLOCK_TOLERANCE_MS
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import Ledger, replay_state
from reconciler.raft.history_archive import SnapshotAndEntriesToReplay
from reconciler.raft.journal import COMMAND, JOURNAL_FILE, recover_journal_contents
from reconciler.raft.snapshot import SNAPSHOT_FILE, decode_snapshot

log = structlog.get_logger()

_POSITION = struct.Struct("<qq")
"""The index and the log time of a state. The time distinguishes logs after a forced recovery."""

ReadLogFile = Callable[[str], bytes | None]
"""Returns the content of a file of the Raft log, or None if it does not exist."""


class AppliedPosition:
    """The position of the newest state that this node has applied, saved at `path`.

    The file is overwritten in place, which needs no free space. `changed` is set after each write.
    """

    def __init__(self, path: Path, ledger: Ledger) -> None:
        self.path = path
        self.changed = asyncio.Event()
        self._ledger = ledger
        self._has_write_failed = False
        self.index = self.time_ms = 0
        with suppress(OSError, struct.error):
            self.index, self.time_ms = _POSITION.unpack(path.read_bytes())

    @property
    def is_reached(self) -> bool:
        """True if the ledger's state is known to be as new as any that this node has had."""
        return 0 < self.index <= self._ledger.state.index

    def recover_state(self, read_file: ReadLogFile) -> None:
        """Rebuild the cluster state that this node had when it stopped, from the Raft log's files,
        and make it the current state. Call this before Raft opens those files.
        """
        if not self.index:
            return
        try:
            state = replay_log_files(read_file, self.index, self.time_ms)
        except (MillError, OSError) as error:
            log.warning("last_state_not_recovered", reason=str(error))
            return
        log.info("last_state_recovered", index=state.index)
        self._ledger.use_recovered_state(state)

    def save(self, _applied_index: int) -> None:
        """Save the position of the ledger's state, without a sync, unless it is only a replay."""
        state = self._ledger.state
        # A replay may pass through times in the future, which a later entry has corrected.
        latest_ms = self._ledger.clock.wall_ms() + CLOCK_TOLERANCE_MS
        if state.index <= self.index and not self.time_ms < state.time_ms <= latest_ms:
            return
        if not self.index and self._ledger.leader is None:
            return  # the state is a snapshot of unknown age
        self.index, self.time_ms = state.index, state.time_ms
        try:
            descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.write(descriptor, _POSITION.pack(state.index, state.time_ms))
            finally:
                os.close(descriptor)
        except OSError as error:
            if not self._has_write_failed:
                log.warning("applied_index_not_saved", path=str(self.path), reason=str(error))
            self._has_write_failed = True
            with suppress(OSError):
                self.path.unlink()  # an outdated position would pass for the newest
            return
        self._has_write_failed = False
        self.changed.set()


def replay_log_files(read_file: ReadLogFile, index: int, time_ms: int) -> State:
    """Return the state at a saved position, or the snapshot's state if that is newer.

    Writes nothing, so it also works on a full disk. Raises MillError or OSError if the files are
    unreadable or do not lead to that position.
    """
    snapshot_data = read_file(SNAPSHOT_FILE)
    journal_data = read_file(JOURNAL_FILE)
    snapshot = decode_snapshot(snapshot_data, SNAPSHOT_FILE) if snapshot_data else None
    base_index = snapshot.index if snapshot else 1
    journal = recover_journal_contents(journal_data, JOURNAL_FILE).entries if journal_data else []
    entries = [entry for entry in journal if base_index < entry.index <= index]
    if len(entries) >= index - base_index:
        commands = [(e.index, e.command[1:]) for e in entries if e.command.startswith(COMMAND)]
        state = replay_state(
            SnapshotAndEntriesToReplay(base_index, snapshot.state if snapshot else None, commands)
        )
        if state.index > index or (state.index, state.time_ms) == (index, time_ms):
            return state
    raise MillError(
        f"cannot rebuild the cluster state: this node's Raft log no longer has entry {index}",
        hint="start enough of the other nodes for a quorum",
    )


def load_last_known_state(data_dir: Path) -> State:
    """Return the last state that a stopped node applied. Raises MillError or OSError."""
    try:
        index, time_ms = _POSITION.unpack((data_dir / "applied").read_bytes())
    except struct.error as error:
        raise MillError(
            "cannot rebuild the cluster state: the record of its position is damaged",
            at=str(data_dir / "applied"),
        ) from error
    return replay_log_files(partial(read_log_file, data_dir / "log"), index, time_ms)


def read_log_file(directory: Path, name: str) -> bytes | None:
    """Read a file of the Raft log in `directory`, without taking the log's lock."""
    try:
        return (directory / name).read_bytes()
    except FileNotFoundError:
        return None
