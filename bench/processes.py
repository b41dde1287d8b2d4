"""Read the processor time and the memory of other processes."""

from __future__ import annotations

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Cost(NamedTuple):
    elapsed_s: float
    cpu_s: float


def cpu_s(pid: int) -> float:
    """Return the processor time of a process and its threads."""
    # The id that clock_getcpuclockid(3) returns. /proc counts only in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def list_children(pid: int) -> list[int]:
    """Return the children of all threads of a process, or none if it has exited."""
    children: list[int] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                children += map(int, (thread / "children").read_text().split())
    return children


def read_total_cpu_s() -> float:
    """Return the processor time of everything that the benchmark has started, including daemons."""
    runner = os.getppid()  # `bench.runs` adopts the daemons.
    if Path(f"/proc/{runner}/comm").read_text() == "timeout\n":
        runner = int(_read_stat(runner)[1])
    ticks = sum(
        sum(map(int, fields[13 if pid == os.getpid() else 11 : 15]))
        for pid, fields in read_process_tree(runner).items()
    )
    return ticks / os.sysconf("SC_CLK_TCK")


def read_process_tree(root: int) -> dict[int, list[str]]:
    """Map a process and its descendants to their fields in /proc/PID/stat, from the state on."""
    children, stats = defaultdict(list), {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):
            stats[pid] = _read_stat(pid)
            children[int(stats[pid][1])].append(pid)
    tree = [root]
    for pid in tree:
        tree.extend(children[pid])
    return {pid: stats[pid] for pid in tree}


def _read_stat(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


async def measure_extra_core_percent(
    read_cpu_s: Callable[[], float], read_baseline_cpu_s: Callable[[], float], duration_s: float
) -> float:
    """Wait, and return the share of a core that one process used beyond another meanwhile."""
    started_at, before_s = time.monotonic(), read_cpu_s() - read_baseline_cpu_s()
    await asyncio.sleep(duration_s)
    extra_s = read_cpu_s() - read_baseline_cpu_s() - before_s
    return 100 * extra_s / (time.monotonic() - started_at)


def memory_mb(pid: int, kind: str = "Rss") -> float:
    """Return the resident memory, or with `Pss`, the process's share of it."""
    rows = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return int(next(row for row in rows if row.startswith(f"{kind}:")).split()[1]) / 1024
