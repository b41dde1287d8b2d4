"""The duration and processor time of each test, stored in `build/SUITE-times.json`.

`python -m tests.runner.timings [COUNT [SUITE]]` prints the files and tests that used the most
processor time in the last run of `make test`, or of another suite.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

TIMINGS_FILE = "build/{suite}-times.json"
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Timing(NamedTuple):
    """The cost of one test, including its fixtures and the processes that it started."""

    lane: str
    duration_s: float
    cpu_s: float


def measure_process_tree_cpu_s(pid: int) -> float:
    """Return the processor time of a process and its running and reaped descendants.

    A process that outlives its parent, such as a container's shim, no longer counts.
    """
    try:
        fields = _read_proc_file(f"{pid}/stat").rpartition(b")")[2].split()
        threads = os.listdir(f"/proc/{pid}/task")  # see `_read_proc_file`
    except OSError:
        return 0.0
    children: list[bytes] = []
    for thread in threads:
        with contextlib.suppress(OSError):
            children += _read_proc_file(f"{pid}/task/{thread}/children").split()
    own_s = sum(map(int, fields[11:15])) / TICKS_PER_S  # utime, stime, cutime, cstime: proc(5)
    return own_s + sum(measure_process_tree_cpu_s(int(child)) for child in children)


def _read_proc_file(name: str) -> bytes:
    """Read a small file. This runs for each thread after each test, and `pathlib` is too slow."""
    descriptor = os.open(f"/proc/{name}", os.O_RDONLY)
    try:
        return os.read(descriptor, 65_536)
    finally:
        os.close(descriptor)


def load_timings(root: Path, suite: str = "all") -> dict[str, Timing]:
    """Return the stored timings by test, or none if the file is missing or damaged."""
    try:
        stored = json.loads((root / TIMINGS_FILE.format(suite=suite)).read_text())
        return {test: Timing(**timing) for test, timing in stored.items()}
    except OSError, ValueError, TypeError, AttributeError:
        return {}


def save_timings(root: Path, suite: str, timings: Mapping[str, Timing]) -> None:
    path = root / TIMINGS_FILE.format(suite=suite)
    path.parent.mkdir(exist_ok=True)
    rows = (f"{json.dumps(test)}: {json.dumps(row._asdict())}" for test, row in timings.items())
    path.write_text("{\n" + ",\n".join(rows) + "\n}\n")


def format_most_expensive(timings: Mapping[str, Timing], count: int) -> str:
    """Return the lanes, files and tests with the most processor time, as three tables."""
    lines = []
    for title, group in (
        ("lane", lambda test: timings[test].lane),
        ("file", lambda test: test.partition("::")[0]),
        ("test", lambda test: test),
    ):
        cpu_s, duration_s = Counter(), Counter()
        for test, timing in timings.items():
            cpu_s[group(test)] += timing.cpu_s
            duration_s[group(test)] += timing.duration_s
        lines.append(f"\n  CPU s  elapsed s  {title}")
        lines += [
            f"{seconds:7.1f}  {duration_s[name]:9.1f}  {name}"
            for name, seconds in cpu_s.most_common(count)
        ]
    return "\n".join(lines)


if __name__ == "__main__":
    name = sys.argv[2] if sys.argv[2:] else "test"
    last_run = load_timings(Path(__file__).parents[2], name)
    if not last_run:
        sys.exit(f"error: cannot read {TIMINGS_FILE.format(suite=name)}: run make {name} first")
    print(format_most_expensive(last_run, int(sys.argv[1]) if sys.argv[1:] else 25))
