"""The evidence that makes a node suspect: a reported fault, or work that failed only there.

A suspect is the last choice for any work, but is never excluded. The evidence is kept in the
leader's memory, so a new leader knows only the reported faults.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

import msgspec

from reconciler.executor.rpc import resource_usage as disks
from reconciler.executor.rpc.messages import Heartbeat
from reconciler.executor.rpc.node_lag import NodeLag
from reconciler.util.clock import Clock

SUSPICION_S = 300.0
"""How long a node stays suspect after failed work, and how long an unconfirmed failure is kept."""
MAX_FAILED_NODES = 2
"""If work fails on more nodes than this, it is probably faulty itself and is not moved again."""
MAX_REASON_CHARS = 300
_NEEDED_FOR_STARTS = frozenset(
    (disks.HOLDS_NODE, disks.HOLDS_RAFT_LOG, disks.HOLDS_CONTAINERS, disks.HOLDS_RUNTIME_FILES)
)


def describe_runtime_fault(heartbeat: Heartbeat) -> str:
    """Return why a node can neither start nor stop containers, or ""."""
    if heartbeat.runtime_error:
        return "containerd is down"
    return next((fault.what for fault in heartbeat.faults if fault.name == "containerd"), "")


def describe_node_fault(heartbeat: Heartbeat, lag: NodeLag | None) -> str:
    """Return the fault of a node's runtime, log, disk or name server, or ""."""
    if reason := describe_runtime_fault(heartbeat):
        return reason
    if heartbeat.log_error:
        return f"it cannot write its Raft log: {heartbeat.log_error}"
    if disks.HANGING_DISK_WARNING in heartbeat.warnings:
        return disks.HANGING_DISK_WARNING
    for disk in heartbeat.use.file_systems if heartbeat.use else ():
        if disk.is_full and _NEEDED_FOR_STARTS.intersection(disk.holds):
            return "its disk is full"
    for fault in heartbeat.faults:
        if fault.name == "dns":
            return fault.what
    if lag is not None and lag.is_log:
        return lag.description
    return ""


class WorkFailure(msgspec.Struct, frozen=True):
    """A failed build, pull or container creation on a node. `at_s` is a monotonic time."""

    reason: str
    at_s: float


class FailedWorkTracker(msgspec.Struct):
    """Finds the nodes on which work failed that later succeeded on another node.

    `work` is a string that identifies a build or a pull, or a tuple for the containers of one spec.
    A failure that most of the ready nodes share has a common cause, and confirms no suspicion.
    """

    clock: Clock
    count_ready_nodes: Callable[[], int]
    _failures: dict[Hashable, dict[str, WorkFailure]] = msgspec.field(default_factory=dict)
    _confirmed: dict[str, tuple[Hashable, WorkFailure, float]] = msgspec.field(default_factory=dict)
    """By node: the work, its failure, and the end of the suspicion."""

    def record_failure(self, work: Hashable, node: str, reason: str) -> None:
        self._forget_old_failures()
        failure = WorkFailure(reason[:MAX_REASON_CHARS], self.clock.monotonic())
        failures = self._failures.setdefault(work, {})
        failures[node] = failure
        earlier = {name for name, entry in self._confirmed.items() if entry[0] == work}
        if self._is_majority({*failures, *earlier}):
            for name in earlier:
                failures.setdefault(name, self._confirmed.pop(name)[1])

    def record_success(self, work: Hashable, node: str) -> None:
        self._forget_old_failures()
        if node in self._confirmed and self._confirmed[node][0] == work:
            del self._confirmed[node]
        failures = self._failures.pop(work, {})
        # If this node failed too, a common cause has ended, such as an outage of the registry.
        if node not in failures and len(failures) <= MAX_FAILED_NODES:
            for other, failure in failures.items():
                self._confirmed[other] = (work, failure, self.clock.monotonic() + SUSPICION_S)
        # One outage fails the pulls of different images, so all work of this kind counts.
        alike = {name for name, entry in self._confirmed.items() if type(entry[0]) is type(work)}
        if self._is_majority(alike):
            for name in alike:
                del self._confirmed[name]

    def _is_majority(self, nodes: set[str]) -> bool:
        return len(nodes) > max(1, self.count_ready_nodes() // 2)

    def list_failed_nodes(self, work: Hashable) -> set[str]:
        """Return the nodes on which `work` has failed since it last succeeded on any node."""
        self._forget_old_failures()
        return set(self._failures.get(work, ()))

    def find_confirmed_failure(self, node: str) -> WorkFailure | None:
        """Return the recent failure that makes a node suspect, or None."""
        if node not in self._confirmed:
            return None
        _, failure, until_s = self._confirmed[node]
        return failure if self.clock.monotonic() < until_s else None

    def _forget_old_failures(self) -> None:
        """Expire all failures of the same work together, so that it cannot cycle through nodes."""
        self._confirmed = {
            node: entry
            for node, entry in self._confirmed.items()
            if self.find_confirmed_failure(node)
        }
        since_s = self.clock.monotonic() - SUSPICION_S
        self._failures = {
            work: failures
            for work, failures in self._failures.items()
            if any(failure.at_s > since_s for failure in failures.values())
        }
