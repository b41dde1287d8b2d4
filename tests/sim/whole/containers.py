"""One simulated machine's containerd and registry, with random delays and faults.

Containers outlive the node's process, as with containerd. A power cut ends them; images remain. The
image tag selects a container's behavior: `ok`, `sick` (never healthy), `exits` (fails soon after
starting), `done` (soon exits with 0) or `gone` (missing from the registry).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from reconciler.executor.agent.alloc_supervisor import lease_path_for
from reconciler.executor.agent.container_runtime_interface import ContainerExit, ContainerStartError
from reconciler.executor.agent.singleton_lease import KILL_DELAY_S, read_lease_expiry
from reconciler.executor.leader.rehearsal.simulation_fakes import (
    RuntimeOperation,
    SimulatedContainer,
)
from reconciler.executor.leader.rehearsal.simulation_fakes import (
    SimulatedContainerRuntime as MadeUp,
)
from reconciler.executor.rpc.messages import PullReport, PullRequest, StartRequest
from reconciler.fsm.images import strip_cluster_registry_prefix
from tests.sim.whole.sicknesses import HEALTHY

if TYPE_CHECKING:
    from tests.sim.whole.world import SimClusterNode

TAG_OK, TAG_UNHEALTHY, TAG_EXITS, TAG_MISSING, TAG_DONE = "ok", "sick", "exits", "gone", "done"
LEASE_CHECK_INTERVAL_STEPS = 50  # 10 ms each
EXITS_BEFORE_RUNNING = 2
"""How often an `exits` container fails before it stays up. A new one may be healthy briefly and be
committed.
"""
OPERATION_DURATIONS_S: dict[RuntimeOperation, tuple[float, ...]] = {
    "pull": (0.01, 0.2, 1.0),
    "start": (0.01, 0.05, 0.3),
    "end": (0.0, 0.05, 0.5),
    "stop": (0.0, 0.05, 0.5),
}
FAULT_MESSAGES: dict[RuntimeOperation, str] = {
    "pull": "the registry does not answer",
    "start": "no space left on device",
    "stop": "containerd does not answer",
}


def tag_of(image: str) -> str:
    """Return the image's tag, which selects the behavior of its containers."""
    return image.rpartition(":")[2]


class SimContainers(MadeUp):
    """The simulated containers of one node."""

    def __init__(self, node: SimClusterNode) -> None:
        super().__init__(lambda: node.world.now_s)
        self._node = node
        self._world = node.world
        self.sickness = HEALTHY
        self.sick_since_s = 0.0
        self._stalled_syncs = 0
        self.faulty_until_s = (
            0.0  # until then: a full disk, runtime errors and an unreachable registry
        )

    @property
    def _faulty(self) -> bool:
        return self._world.now_s < self.faulty_until_s and self._world.rng.random() < 0.7

    def step(self) -> None:
        """End the containers whose exit time has come."""
        if self.sickness.log == "slow" and self._node.disk.syncs > self._stalled_syncs:
            self._stalled_syncs = self._node.disk.syncs
            self._node.paused_until_s = self._world.now_s + self.sickness.delay_s
        for alloc, container in self.by_alloc.items():
            if container.exit_status is None and container.exits_at_s <= self._world.now_s:
                succeeds = tag_of(container.request.image) == TAG_DONE
                if not succeeds:
                    self._world.cluster_invariants.record_fault(alloc)
                container.mark_exited(ContainerExit(0 if succeeds else 3, oom=False))
        if self._world.steps % LEASE_CHECK_INTERVAL_STEPS == 0:
            self._kill_expired_leases()

    def _kill_expired_leases(self) -> None:
        """Kill containers whose lease has expired, as the log writer does, which outlives the
        node's process.
        """
        for alloc, container in self.by_alloc.items():
            if (
                container.exit_status is None
                and container.request.leased
                and self._world.now_s
                > read_lease_expiry(lease_path_for(self._node.directory)) + KILL_DELAY_S
            ):
                self._world.cluster_invariants.record_fault(alloc)
                container.mark_exited(ContainerExit(137, oom=False))

    def writers(self, directory: str) -> list[str]:
        """Return the running containers that mount this volume directory."""
        return [
            alloc
            for alloc, container in self.by_alloc.items()
            if container.exit_status is None
            and any(mount.folder == directory for mount in container.request.mounts)
        ]

    def recover(self) -> None:
        """Clear all faults of the runtime and its containers."""
        self.faulty_until_s = 0.0
        for container in self.by_alloc.values():
            container.serves_at_s = min(container.serves_at_s, self._world.now_s)

    def simulate_power_loss(self) -> None:
        """Lose all containers."""
        self.by_alloc.clear()

    async def simulate_operation(
        self,
        operation: RuntimeOperation,
        request: StartRequest | PullRequest | None,
        timeout_s: float = 1e9,
    ) -> None:
        await asyncio.sleep(
            min(timeout_s, self._world.rng.choice(OPERATION_DURATIONS_S[operation]))
        )
        if operation != "pull":
            await self._suffer(operation)
        if operation in FAULT_MESSAGES and self._faulty:
            raise ContainerStartError(FAULT_MESSAGES[operation], node_fault=True)
        if operation == "pull" and request and tag_of(request.image) == TAG_MISSING:
            raise ContainerStartError("the registry said 404", node_fault=False)

    async def _suffer(self, call: str) -> None:
        if self.sickness.delay_s:
            await asyncio.sleep(self.sickness.delay_s)
        if call in self.sickness.failing_calls:
            raise ContainerStartError(self.sickness.error, node_fault=True)

    async def pull_image(
        self, request: PullRequest, send_report: Callable[[PullReport], None]
    ) -> None:
        """Fail as the real runtime does, which asks the other nodes if the registry is away."""
        key = (request.image, request.digest)
        failure = partial(PullReport, image=request.image, digest=request.digest, state="failed")
        try:
            await self._suffer("pull" if key in self.images else "download")
        except ContainerStartError as error:
            send_report(failure(error=error.what, node_fault=True))
            return
        has_copy = any(key in node.containers.images for node in self._world.present)
        if (
            self.sickness.lacks_registry
            and not has_copy
            and not strip_cluster_registry_prefix(request.image)
        ):
            send_report(failure(error=FAULT_MESSAGES["pull"]))
        else:
            await super().pull_image(request, send_report)

    async def wait_for_exit(self, alloc: str) -> ContainerExit:
        status = await super().wait_for_exit(alloc)
        while "stop" in self.sickness.failing_calls:  # Only containerd can tell of an exit.
            await asyncio.sleep(1.0)
        return status

    def create_container(
        self, request: StartRequest, previous: SimulatedContainer | None
    ) -> SimulatedContainer:
        rng, now_s, tag = self._world.rng, self._world.now_s, tag_of(request.image)
        exits = tag == TAG_DONE or (tag == TAG_EXITS and request.restarts < EXITS_BEFORE_RUNNING)
        if self._world.leaderless_invariants.on_container_start(self._node, request):
            self._world.cluster_invariants.on_local_container_start(self._node.name, request)
        else:
            self._world.cluster_invariants.on_container_start(self._node.name, request, previous)
        self._node.volumes |= {mount.folder for mount in request.mounts if mount.new}
        serves_at_s = now_s + rng.choice((0.0, 0.1, 0.6, 2.0))
        self._world.note(f"{self._node.name} starts {request.alloc} {request.restarts}")
        return SimulatedContainer(
            request,
            serves_at_s,
            exits_at_s=now_s + rng.uniform(0.0, 1.5) if exits else float("inf"),
        )

    def is_serving(self, request: StartRequest) -> bool:
        healthy = tag_of(request.image) != TAG_UNHEALTHY and super().is_serving(request)
        if healthy:
            self._world.cluster_invariants.on_probe_passed(request.alloc, request.restarts)
        return healthy

    async def stop(self, alloc: str, grace_s: float) -> None:
        container = self.by_alloc.get(alloc)
        self._world.leaderless_invariants.on_container_stop(self._node, alloc)
        self._world.cluster_invariants.on_container_stop(self._node.name, alloc, container)
        await super().stop(alloc, grace_s)
        if container is not None:
            self._world.note(f"{self._node.name} stops {alloc}")
