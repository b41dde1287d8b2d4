"""Detect that a node's disk is an older copy, and warn that its volumes are old."""

from __future__ import annotations

import os
import shlex
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from reconciler.alarms.alarm import format_name_list
from reconciler.executor.rpc.messages import MachineFault
from reconciler.fsm.events import AllocScheduledEvent
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import Ledger
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.disk_and_quorum_recovery import OLD_DISK_MARKER_FILE, REJOIN_MARKER_FILE


class OlderDiskDetector:
    """Compares the disk with the cluster's state, once the node has caught up after its start.

    A leader notices a log that has become shorter, but only if it remembers that log. The state
    outlives every process, and records which containers this node has run.
    """

    def __init__(self, node: str, ledger: Ledger, replica: RaftReplica, requests_dir: Path) -> None:
        self._node = node
        self._ledger = ledger
        self._replica = replica
        self._requests_dir = requests_dir
        self._requests_at_start = self._list_requests()  # the agent will remove obsolete ones
        self._is_done = False

    def check(self, applied_index: int) -> None:
        """Start to rejoin if the disk is an older copy. Call this whenever entries were applied."""
        if self._is_done:
            return
        missed = self._replica.find_missed_indexes()
        if missed is None or applied_index < missed.stop - 1:
            return
        self._is_done = True
        if missed and has_forgotten_allocs(
            self._ledger.state, self._node, missed, self._requests_at_start | self._list_requests()
        ):
            self._replica.rejoin_with_older_disk()

    def _list_requests(self) -> set[str]:
        with suppress(OSError):
            return set(os.listdir(self._requests_dir))
        return set()


def has_forgotten_allocs(state: State, node: str, missed: range, stored: Collection[str]) -> bool:
    """Return True if the node has run an allocation of which its disk has no trace: neither the log
    entry that placed it, which is then among the `missed` indexes, nor a `stored` start request.

    One of them is not enough. The log may have lagged, and a power cut may lose a start request.
    The request of an allocation that was stopped is gone in any case.
    """
    placed = (
        state.allocations.get(event.data.alloc)
        for event in state.events_after(missed.start - 1)
        if event.index in missed and isinstance(event.data, AllocScheduledEvent)
    )
    return any(
        alloc is not None
        and alloc.node == node
        and alloc.healthy_ms
        and alloc.status in ("running", "healthy", "lost")
        and alloc.id not in stored
        for alloc in placed
    )


def check_for_old_volumes(log_dir: Path, state: State, node: str) -> MachineFault | None:
    """Return the warning until a user removes its marker, or the node has no volume with data."""
    marker = log_dir / OLD_DISK_MARKER_FILE
    if not marker.exists():
        return None
    names = sorted(
        name for name, item in state.volumes.items() if item.node == node and item.has_data
    )
    if not names:
        # An empty list is reliable only once the node has caught up with the log.
        if node in state.nodes and not (log_dir / REJOIN_MARKER_FILE).exists():
            marker.unlink(missing_ok=True)
        return None
    return MachineFault(
        "old-disk",
        "its disk is an older copy, such as a snapshot, so its volumes are old and lack later "
        f"writes: {format_name_list(names, 10)}. Restore any newer backups with mill volume "
        "restore, then end this warning",
        f"rm {shlex.quote(str(marker))}",
    )
