"""The invariants that must hold although nodes restart containers without a leader.

`ClusterInvariants` checks that no task runs twice and that singletons never overlap, and
`run.settle` that the cluster converges.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.state_records import ENDED_STATUSES

if TYPE_CHECKING:
    from tests.sim.whole.world import SimCluster, SimClusterNode


class LeaderlessInvariants:
    """Checks each start against what its node was told, and what the node's own state says."""

    def __init__(self, world: SimCluster) -> None:
        self._world = world
        self._stop_requested: set[tuple[str, str]] = set()  # node, allocation
        self._stop_begun: set[tuple[str, str]] = set()
        self._locally_started: set[str] = set()  # no leader has requested a start since
        self.local_restarts = 0

    def on_start_request(self, node: SimClusterNode, alloc: str) -> None:
        self._stop_requested.discard((node.name, alloc))
        self._stop_begun.discard((node.name, alloc))
        self._locally_started.discard(alloc)

    def on_stop_request(self, node: SimClusterNode, alloc: str) -> None:
        self._stop_requested.add((node.name, alloc))

    def on_container_stop(self, node: SimClusterNode, alloc: str) -> None:
        if (node.name, alloc) in self._stop_requested:
            self._stop_begun.add((node.name, alloc))

    def has_stop_begun(self, alloc: str) -> bool:
        return any(name == alloc for _, name in self._stop_begun)

    def on_power_cut(self, node: SimClusterNode) -> None:
        """Forget the requests that the node had received, but had not acted on or answered."""
        self._stop_requested = {
            key for key in self._stop_requested if key[0] != node.name or key in self._stop_begun
        }

    def on_local_restart(self, node: SimClusterNode, request: StartRequest) -> None:
        """Check a node's decision to restart an allocation."""
        assert node.process is not None
        state, fail = node.process.ledger.state, self._world.fail
        restarts = f"{node.name} restarts {request.alloc}"
        self.local_restarts += 1
        self._locally_started.add(request.alloc)
        if (node.name, request.alloc) in self._stop_requested:
            fail(f"{restarts}, which it was told to stop")
        if request.once or request.leased:
            fail(f"{restarts}, which is a task or a singleton")
        alloc = state.allocations.get(request.alloc)
        if alloc is None or not alloc.live or alloc.status == "stopping" or alloc.node != node.name:
            fail(f"{restarts}, which it knows to be out of service")
        elif alloc.deploy in state.deploys and not state.deploys[alloc.deploy].is_finished:
            fail(f"{restarts}, whose deploy is unfinished")
        for mount in request.mounts:
            record = state.volumes.get(mount.name)
            if mount.folder and (record is None or record.move or record.folder != mount.folder):
                fail(f"{restarts} on {mount.folder}, which it knows to be moving or a copy")

    def on_container_start(self, node: SimClusterNode, request: StartRequest) -> bool:
        """Check that no volume gets a second writer, and return True if the start is local."""
        for mount in request.mounts:
            writers = set(node.containers.writers(mount.folder)) - {request.alloc}
            if mount.folder and mount.alone and writers:
                self._world.fail(
                    f"{node.name} starts {request.alloc} while {min(writers)} writes to "
                    f"{mount.folder}"
                )
        return self._is_local(request)

    def is_stale_copy(self, request: StartRequest) -> bool:
        """Return True if a node started a container by itself, and the log has given it up."""
        alloc = self._world.cluster_invariants.newest.allocations.get(request.alloc)
        has_ended = alloc is None or alloc.status in ENDED_STATUSES
        return has_ended and self._is_local(request) and not request.leased

    def _is_local(self, request: StartRequest) -> bool:
        return request.alloc in self._locally_started
