"""Store and enforce a node's lease: the time until which it may run singletons (services that must
never run twice).

The agent normally stops singletons when the lease expires. If it has died or hangs, the log process
kills them, because that process outlives the agent, as the containers do.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from functools import cache
from pathlib import Path

from reconciler.util.files import owner_only_file_opener
from reconciler.util.processes import pids_in_cgroup

KILL_DELAY_S = 3.5
"""How long after the lease expires to kill a container that the agent has not killed. That leaves
one second until a replacement may start, which is too little to import anything.
"""
LEASE_CHECK_INTERVAL_S = 0.5
EXPIRED = float("-inf")
_MARKER_FILE = "leased"


def read_lease_expiry(lease_path: Path) -> float:
    """Return when the node's lease (permission to run singletons) expires, in monotonic seconds.

    Returns EXPIRED if the file is missing or from another boot.
    """
    with suppress(OSError, ValueError):
        boot_id, expires_at = lease_path.read_text().split()
        if boot_id == _boot_id():
            return float(expires_at)
    return EXPIRED


def write_lease_expiry(lease_path: Path, expires_at: float) -> None:
    """Atomically save the time at which the node's lease (permission to run singletons) expires.

    No sync is needed: a power cut also stops the containers.
    """
    temp_path = lease_path.with_suffix(".new")
    with open(temp_path, "w", opener=owner_only_file_opener) as file:
        file.write(f"{_boot_id()} {expires_at!r}\n")
    temp_path.replace(lease_path)


def link_lease_to(lease_path: Path, target: Path) -> Path:
    """Move the lease to `target`, which is in memory, and return the path at which to write it.

    It is renewed every second, which must not wait for a disk. A link remains at `lease_path`,
    because running containers are marked with that path, and earlier versions use it.
    """
    link = lease_path.with_suffix(".link")
    try:
        if lease_path.resolve() != target.resolve():
            write_lease_expiry(target, read_lease_expiry(lease_path))
            link.unlink(missing_ok=True)
            link.symlink_to(target.absolute())
            link.replace(lease_path)
    except OSError:
        return lease_path
    return target


def mark_alloc_to_kill_on_lease_expiry(log_dir: Path, lease_path: Path, cgroup: str) -> None:
    """Mark an allocation to be killed when the node's lease expires, by recording the lease file
    and its cgroup in its log directory.
    """
    (log_dir / _MARKER_FILE).write_text(f"{lease_path}\n{cgroup}\n")


def is_alloc_killed_on_lease_expiry(log_dir: Path) -> bool:
    """Return True if the allocation with this log directory may run only while the node holds its
    singleton lease.
    """
    return (log_dir / _MARKER_FILE).exists()


def kill_if_lease_expired(log_dir: Path, now: float) -> None:
    """Kill the allocation's processes if its lease expired more than KILL_DELAY_S ago."""
    with suppress(OSError, ValueError):
        lease_path, cgroup = (log_dir / _MARKER_FILE).read_text().splitlines()
        if now <= read_lease_expiry(Path(lease_path)) + KILL_DELAY_S:
            return
        for pid in pids_in_cgroup(cgroup):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@cache
def _boot_id() -> str:
    """Return the kernel's boot ID. Monotonic times are valid only within one boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
