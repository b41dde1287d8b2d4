"""Encode and decode log entries and snapshots, as a version byte followed by msgpack.

`reconciler.versioned_structs` describes how formats may grow. The version byte would change only if
msgpack were replaced.
"""

from __future__ import annotations

import msgspec

from reconciler.fsm.commands import (
    AnyCommand,
    RecordWatchErrors,
    RequeueBackupJob,
    SetDeployWaiting,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ImmutableRecord
from reconciler.versioned_structs import DECODE_ERRORS, FORMAT, UPGRADE_HINT, UndecodableDataError

VERSION = 1
MAX_COMMAND_BYTES = 512 * 1024
"""The maximum size of a log entry, well below the Raft transport's frame limit of 4 MiB."""


class LogEntry(ImmutableRecord, frozen=True, array_like=True):
    """One log entry: a command, and the leader's wall-clock time in milliseconds when it was
    proposed.
    """

    at_ms: int
    command: AnyCommand


class _StoredEntry(msgspec.Struct, array_like=True):
    """A log entry as it is stored.

    Up to 0.21.0, three commands were stored in the third element, after one without effect.
    """

    at_ms: int
    command: AnyCommand
    ignorable: RecordWatchErrors | RequeueBackupJob | SetDeployWaiting | None = None


_entry_decoder = msgspec.msgpack.Decoder(_StoredEntry)
_state_decoder = msgspec.msgpack.Decoder(State)
_encoder = msgspec.msgpack.Encoder()


def encode_log_entry(entry: LogEntry) -> bytes:
    """Encode a log entry."""
    return bytes([VERSION]) + _encoder.encode(entry)


def decode_log_entry(data: bytes) -> LogEntry:
    """Decode a log entry. Raises an error that names the unknown version or command tag if a newer
    version wrote it.
    """
    if not data or data[0] != VERSION:
        raise UndecodableDataError(
            "cannot read the Raft log: unsupported log entry format: "
            f"{data[0] if data else 'empty entry'}",
            hint=UPGRADE_HINT,
        )
    try:
        entry = _entry_decoder.decode(memoryview(data)[1:])
    except DECODE_ERRORS as error:
        raise UndecodableDataError(
            f"cannot decode Raft log entry: {error}", hint=UPGRADE_HINT
        ) from error
    if entry.command.needs > FORMAT:
        raise UndecodableDataError(
            f"cannot read the Raft log: a log entry requires a data format newer than {FORMAT}",
            hint=UPGRADE_HINT,
        )
    return LogEntry(entry.at_ms, entry.ignorable or entry.command)


def encode_state_snapshot(state: State) -> bytes:
    """Encode a state as a snapshot."""
    return bytes([VERSION]) + _encoder.encode(state)


def decode_state_snapshot(data: bytes) -> State:
    """Decode a snapshot. Raises an error with an upgrade hint if its format is unsupported."""
    if not data or data[0] != VERSION:
        raise UndecodableDataError(
            "cannot load the cluster state from the Raft snapshot: unsupported snapshot format",
            hint=UPGRADE_HINT,
        )
    try:
        state = _state_decoder.decode(memoryview(data)[1:])
    except DECODE_ERRORS as error:
        raise UndecodableDataError(
            f"cannot decode the Raft snapshot of the cluster state: {error}", hint=UPGRADE_HINT
        ) from error
    if state.format > FORMAT:
        raise UndecodableDataError(
            "cannot load the cluster state: the Raft snapshot requires a data format newer than "
            f"{FORMAT}",
            hint=UPGRADE_HINT,
        )
    return state
