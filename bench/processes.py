"""Read the processor time and the memory of other processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path


def cpu_s(pid: int) -> float:
    """Return the processor time of a process and its threads."""
    # The id that clock_getcpuclockid(3) returns. /proc counts only in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def list_children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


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
