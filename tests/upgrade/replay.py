"""Replay a Raft log with the mill on the path and print the state as JSON:
`replay.py DIRECTORY`.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec

from reconciler.ledger.replicated_state import StateMachine
from reconciler.raft.disk import OsDisk
from reconciler.raft.disk_and_quorum_recovery import open_verified_journal
from reconciler.raft.snapshot import SnapshotStore


def main(log_dir: Path) -> None:
    """Replay the log in `log_dir` and print the resulting state."""
    disk, machine = OsDisk(log_dir), StateMachine()
    journal, stored = open_verified_journal(disk), SnapshotStore(disk).load()
    if stored is not None:
        machine.load_snapshot(stored.state)
    for entry in journal.copy_entries():
        if entry.command[:1] == b"\0" and entry.index > machine.state.index:
            machine.apply(entry.index, entry.command[1:])
    assert machine.state.cluster
    sys.stdout.write(msgspec.json.format(msgspec.json.encode(machine.state), indent=1).decode())


if __name__ == "__main__":
    main(Path(sys.argv[1]))
