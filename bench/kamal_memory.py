"""Compare the memory of an idle server with one app: mill's, and Kamal's.

Each round has new servers. Neither the app nor sshd is counted, and shared pages count once.
"""

from __future__ import annotations

import contextlib
import time

from bench.figures import Baseline, Figure, rounds, run_benchmark
from bench.kamal_site import KamalApp, MillApp, find_kamal, open_site
from bench.processes import read_process_tree
from bench.server_memory import IDLE_S, PAGE_BYTES, read_page_frames
from bench.single_server import SERVICE_PROGRAM, name_processes

MEMORY = Figure(
    "memory of a whole idle server with one app, without the app's own",
    "MB",
    (Baseline("Kamal"),),
    limit=270,
    is_headline=True,
    short_name="memory of an idle server, one app",
)


def measure_memory_mb(root_pid: int) -> float:
    """Return the memory of the processes below `root_pid`."""
    frames: set[int] = set()
    for pid, name in name_processes(list(read_process_tree(root_pid))[1:]).items():
        if name not in (SERVICE_PROGRAM, "sshd:"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                frames |= read_page_frames(pid)
    return len(frames) * PAGE_BYTES / 2**20


def main() -> None:
    kamal = find_kamal()
    for _ in rounds():
        with open_site(kamal) as site:
            KamalApp(site, "web", site.tiny_app)
            MillApp(site, "web", site.tiny_app)
            site.make_node_idle()
            time.sleep(IDLE_S)
            MEMORY.record(
                measure_memory_mb(site.mill_server_pid),
                measure_memory_mb(site.kamal_server.init_pid),
            )


if __name__ == "__main__":
    run_benchmark(main)
