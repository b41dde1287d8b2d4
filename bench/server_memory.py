"""Compare the memory of a whole idle server with ten services: mill, and Docker Swarm with Caddy.

Every process is counted, except those of the services, which are the same on both. Each round has
a new server of each kind. The rounds overlap, because they mostly wait.
"""

from __future__ import annotations

import os
import re
import tempfile
import time
from array import array
from collections import Counter, deque
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.figures import Baseline, Figure, rounds, run_benchmark
from bench.single_server import (
    SERVICE_PROGRAM,
    SERVICES,
    SWARM_NAME,
    Server,
    mill_server,
    swarm_server,
    wait_until_serving,
)
from tests.machines.cluster import create_demo_registry

MEMORY = Figure(
    "memory of a whole idle server with ten services from git, without the services' own",
    "MB",
    (Baseline(SWARM_NAME),),
    limit=335,
    is_headline=True,
    short_name="memory of an idle server, ten services",
)
MEMORY_WITHOUT_GIT = Figure(
    "memory of a whole idle server with ten services and no git source",
    "MB",
    (Baseline(SWARM_NAME),),
    limit=300,
)
IDLE_S = 35.0
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_PAGE_IS_PRESENT, _PAGE_FRAME_MASK = 1 << 63, (1 << 55) - 1  # see proc_pid_pagemap(5)
_REGION_RE = re.compile(r"^([0-9a-f]+)-([0-9a-f]+) .*?^Rss: +(\d+)", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class IdleServers:
    """The servers of a round."""

    mill: Server
    mill_without_git: Server
    swarm: Server
    measure_at: float
    cleanup: ExitStack


def read_page_frames(pid: int) -> set[int]:
    """Return the numbers of the physical pages that a process has mapped."""
    frames: set[int] = set()
    with Path(f"/proc/{pid}/pagemap").open("rb", buffering=0) as pagemap:
        for start, end, resident_kb in _REGION_RE.findall(Path(f"/proc/{pid}/smaps").read_text()):
            if int(resident_kb):
                first, last = int(start, 16) // PAGE_BYTES, int(end, 16) // PAGE_BYTES
                entries = array("Q", os.pread(pagemap.fileno(), 8 * (last - first), 8 * first))
                frames.update(e & _PAGE_FRAME_MASK for e in entries if e & _PAGE_IS_PRESENT)
    if frames == {0}:
        raise PermissionError(f"cannot read the page numbers of process {pid}; run this as root")
    return frames


def measure_memory_mb(server: Server) -> dict[str, float]:
    """Return the PSS of each of a server's programs, as it would be on a machine of its own.

    The kernel's own PSS would also share the code of containerd, the shims and Python with the
    other servers, and with the benchmark.
    """
    processes = server.list_processes()
    if (running := list(processes.values()).count(SERVICE_PROGRAM)) != len(SERVICES):
        raise RuntimeError(f"the server runs {running} of {len(SERVICES)} services: {processes}")
    frames = {p: read_page_frames(p) for p, name in processes.items() if name != SERVICE_PROGRAM}
    users = Counter(frame for of_process in frames.values() for frame in of_process)
    memory_mb = dict.fromkeys(sorted(processes[pid] for pid in frames), 0.0)
    for pid, of_process in frames.items():
        pages = sum(1 / users[frame] for frame in of_process)
        memory_mb[processes[pid]] += pages * PAGE_BYTES / 2**20
    return memory_mb


def start_servers(directory: Path, images: Path, cleanup: ExitStack) -> IdleServers:
    """Start a server of each kind, and request each service's page once."""
    swarm = cleanup.enter_context(swarm_server(directory / "swarm"))
    mill = cleanup.enter_context(mill_server(directory / "mill", images, from_git=True))
    without_git = cleanup.enter_context(mill_server(directory / "plain", images))
    for server in (mill, without_git, swarm):
        wait_until_serving(server)
    return IdleServers(mill, without_git, swarm, time.monotonic() + IDLE_S, cleanup)


def finish_round(servers: IdleServers) -> None:
    """Wait until the servers have been idle for long enough, record them, and remove them."""
    time.sleep(max(0.0, servers.measure_at - time.monotonic()))
    totals_mb = []
    for name, server in (
        ("mill", servers.mill),
        ("mill without git", servers.mill_without_git),
        (SWARM_NAME, servers.swarm),
    ):
        memory_mb = measure_memory_mb(server)
        totals_mb.append(sum(memory_mb.values()))
        parts = ", ".join(f"{program} {mb:.0f}" for program, mb in memory_mb.items())
        print(f"{name}: {totals_mb[-1]:.0f} MB ({parts})", flush=True)
    mill_mb, without_git_mb, swarm_mb = totals_mb
    MEMORY.record(mill_mb, swarm_mb)
    MEMORY_WITHOUT_GIT.record(without_git_mb, swarm_mb)
    servers.cleanup.close()


def main() -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        images = create_demo_registry(directory / "registry")
        waiting: deque[IdleServers] = deque()
        for number in rounds():
            print(f"starting the servers of round {number + 1}", flush=True)
            cleanup = stack.enter_context(ExitStack())
            waiting.append(start_servers(directory / str(number), images, cleanup))
            while waiting and waiting[0].measure_at <= time.monotonic():
                finish_round(waiting.popleft())
        for servers in waiting:
            finish_round(servers)


if __name__ == "__main__":
    run_benchmark(main)
