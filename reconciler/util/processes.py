"""Find, inspect and stop processes that are not children of this one."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from reconciler.util.linux_syscalls import pidfd_open

CGROUP_ROOT = Path("/sys/fs/cgroup")


def process_age_s(pid: int) -> float:
    """Return how long a process has run, unaffected by wall-clock changes, or 0 if it does not
    exist.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return 0.0
    started_s = int(fields[19]) / os.sysconf("SC_CLK_TCK")  # proc(5): starttime, relative to boot
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - started_s)


def iter_command_lines() -> Iterator[tuple[int, list[str]]]:
    """Yield the pid and argv of every process. A zombie's command line is empty."""
    # Nodes scan hundreds of processes periodically; pathlib and buffered files take three times as
    # long.
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            with open(f"/proc/{name}/cmdline", "rb", buffering=0) as file:
                line = file.read()
            yield int(name), os.fsdecode(line).split("\0")


def pids_in_cgroup(cgroup: str) -> list[int]:
    """Return the host pids in a container's cgroup, or an empty list if the cgroup is gone.

    This includes child groups, into which systemd or Docker in a container move all processes.
    """
    relative = cgroup.strip("/")
    pids: list[int] = []
    for top in (CGROUP_ROOT / "memory" / relative, CGROUP_ROOT / relative) if relative else ():
        for directory, _, _ in os.walk(top):
            with suppress(OSError):
                pids += map(int, Path(directory, "cgroup.procs").read_text().split())
    return pids


async def terminate_processes(pids: Iterable[int]) -> None:
    """Send SIGTERM to each process in turn and wait for it to exit."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
            await wait_for_exit(pid)


async def wait_for_exit(pid: int) -> None:
    """Wait until a process exits. Return immediately if it does not exist."""
    import asyncio  # imported late: it costs megabytes in the log writer, which never calls this

    try:
        descriptor = pidfd_open(pid)
    except ProcessLookupError:
        return
    exited = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(descriptor, exited.set)
    try:
        await exited.wait()
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)
