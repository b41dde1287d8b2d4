"""Sicknesses: the faults that a simulated machine can have while its agent still responds."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from reconciler.executor.rpc.messages import MachineFault, MachineUsage
from reconciler.executor.rpc.resource_usage import FileSystemUsage

DISK_BYTES = 20 << 30
EVERY_CALL = ("download", "pull", "start", "end", "stop")


@dataclass(frozen=True)
class Sickness:
    """What a sickness does to a machine.

    `failing_calls` of the runtime end with `error`; `download` is the pull of an image that the
    machine lacks. Every call first takes `delay_s`. Heartbeats have the fields of `reported`, once
    `reported_after_s` have passed. `log` is "full", "broken", "cut" or "slow".
    """

    failing_calls: tuple[str, ...] = ()
    error: str = ""
    delay_s: float = 0.0
    lacks_registry: bool = False
    lacks_forge: bool = False
    log: str = ""
    reported: dict[str, Any] = field(default_factory=dict)
    reported_after_s: float = 0.0


def report_disk(free_bytes: int) -> dict[str, MachineUsage]:
    holds = ("node", "log", "containers")
    disk = FileSystemUsage(
        directory="/data", holds=holds, total_bytes=DISK_BYTES, free_bytes=free_bytes
    )
    usage = MachineUsage(
        disk_bytes=DISK_BYTES,
        disk_free_bytes=free_bytes,
        memory_bytes=4 << 30,
        memory_free_bytes=2 << 30,
        file_systems=(disk,),
    )
    return {"use": usage}


HEALTHY = Sickness()
SICKNESSES = {
    "no-room": Sickness(
        ("download",), "the machine's disk is full", reported=report_disk(100 << 20)
    ),
    "full-disk": Sickness(
        ("download", "start"),
        "the machine's disk is full",
        log="full",
        reported=report_disk(0),
        reported_after_s=6,
    ),
    "read-only-disk": Sickness(("download", "start"), "read-only file system", log="broken"),
    "read-only-containers": Sickness(("download", "start"), "read-only file system"),
    "stalling-writes": Sickness(delay_s=2, log="slow"),
    "dead-containerd": Sickness(
        EVERY_CALL, "connection refused", delay_s=20, reported={"runtime_error": "it exited"}
    ),
    "hung-containerd": Sickness(
        EVERY_CALL,
        "Deadline Exceeded",
        delay_s=20,
        reported={"runtime_error": "it is not responding"},
        reported_after_s=30,
    ),
    "damaged-containerd": Sickness(
        EVERY_CALL,
        "unknown service",
        reported={"faults": (MachineFault("containerd", "containerd cannot read its database"),)},
        reported_after_s=30,
    ),
    "no-registry": Sickness(lacks_registry=True),
    "no-dns": Sickness(
        lacks_registry=True,
        lacks_forge=True,
        reported={"faults": (MachineFault("dns", "no name server responds"),)},
        reported_after_s=30,
    ),
    "no-outside": Sickness(lacks_registry=True, lacks_forge=True),
    "no-log": Sickness(log="cut"),
}
