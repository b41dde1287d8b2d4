"""The interface between the agent and a container runtime."""

from __future__ import annotations

from typing import Protocol

import msgspec

from reconciler.errors import MillError
from reconciler.executor.agent.health_probes import ProbeTarget
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.stop_verdict import StopVerdict


class ContainerStartError(MillError):
    """A container could not be started. `node_fault`: the start may succeed on another node."""

    problem_type = "start-failed"

    def __init__(self, what: str, *, node_fault: bool) -> None:
        super().__init__(what)
        self.node_fault = node_fault


class ContainerNotRemovedError(MillError):
    """A container's processes have exited, but its record remains, as on a read-only disk."""

    problem_type = "container-not-removed"


class ContainerExit(msgspec.Struct, frozen=True):
    """A container's exit code, and whether it ran out of memory.

    `time_left_s`: how long before the end of its timeout and stop timeout a run exited, if known.
    """

    code: int
    oom: bool
    time_left_s: float | None = None
    stop_verdict: StopVerdict | None = None


class ExistingContainer(msgspec.Struct, frozen=True):
    """A container that existed before the agent started.

    `exit`: how it ended, if known. `age_s`: how long it has been running. `volumes`: the `VOLUME`
    paths in its image.
    """

    alloc: str
    running: bool
    exit: ContainerExit | None = None
    age_s: float = 0.0
    volumes: tuple[str, ...] = ()


class ContainerRuntime(Protocol):
    """The operations on this node's containers, networks and logs, by allocation."""

    async def start(self, request: StartRequest) -> tuple[str, ...]:
        """Pull the image if needed and start an allocation's container, replacing any container
        from an earlier start.

        Returns the image's `VOLUME` paths. Raises ContainerStartError on failure.
        """
        ...

    async def wait_for_exit(self, alloc: str) -> ContainerExit: ...

    async def terminate(self, alloc: str, grace_s: float) -> None:
        """Send TERM, then KILL after the grace period, and keep the exited container."""
        ...

    async def stop(self, alloc: str, grace_s: float) -> ContainerExit | None:
        """Send TERM, then KILL after the grace period, and remove the container. Idempotent.

        Returns how the container ended, if that is known.
        """
        ...

    async def recover_containers(self) -> list[ExistingContainer]: ...

    def get_health_probe_target(self, request: StartRequest) -> ProbeTarget: ...

    async def read_last_log_lines(self, alloc: str, lines: int) -> tuple[str, ...]: ...
