"""Warn that a node's volumes are old, once Raft has found its disk to be an older copy."""

from __future__ import annotations

import shlex
from pathlib import Path

from reconciler.alarms.alarm import format_name_list
from reconciler.executor.rpc.messages import MachineFault
from reconciler.fsm.state import State
from reconciler.raft.disk_and_quorum_recovery import OLD_DISK_MARKER_FILE, REJOIN_MARKER_FILE


def check_for_old_volumes(log_dir: Path, state: State, node: str) -> MachineFault | None:
    """Return the warning until a user removes its marker, or the node has no volume with data."""
    marker = log_dir / OLD_DISK_MARKER_FILE
    if not marker.exists():
        return None
    names = sorted(
        name for name, item in state.volumes.items() if item.node == node and item.filled
    )
    if not names:
        if node in state.nodes and not (log_dir / REJOIN_MARKER_FILE).exists():  # it has caught up
            marker.unlink(missing_ok=True)
        return None
    return MachineFault(
        "old-disk",
        "its disk is an older copy, such as a snapshot, so its volumes are old and lack later "
        f"writes: {format_name_list(names, 10)}. Restore any newer backups with mill volume "
        "restore, then end this warning",
        f"rm {shlex.quote(str(marker))}",
    )
