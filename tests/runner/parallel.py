"""Run a suite of tests in parallel lanes. Cluster tests mostly wait, while the rest use the CPU.

`python -m tests.runner.parallel [--suite NAME] [--lanes NAMES] [PYTEST OPTIONS]` prints each lane's
output, then the durations, the reasons for skips and failures, and the overall result. A test
that timed out or could not be set up is retried in isolation; if it passes, it is reported as flaky
and does not fail the run. Nothing is retried after any other failure (`retry_policy.py`), if more
than two tests failed, or if a lane aborted.
"""

from __future__ import annotations

import argparse
import compileall
import json
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.runner.report_plugin import RECORD_FILE_ENV
from tests.runner.timings import TICKS_PER_S, Timing, load_timings, save_timings
from tests.support.requirements import NO_PRIVILEGES, NO_PROGRAM

ROOT = Path(__file__).parents[2]
SUITES = {
    "test": "not soak and (stored_data or not slow)",
    "test-slow": "not soak and slow and not stored_data",
    "all": "not soak",
}
"""The markers that select the tests of each suite. The first two are make targets."""
DEFAULT_LANE = "other"
CLUSTER_LANES = {
    "end_to_end": ("end_to_end",),
    "data": tuple(
        f"end_to_end/test_{name}.py"
        for name in (
            "backup",
            "builds",
            "dump_recipes",
            "failures",
            "previews",
            "pushes",
            "volume_backups",
            "volumes",
            "staging_to_production",
            "with_cluster_file",
        )
    ),
    "machines": ("machines",),
    "faults": tuple(
        f"machines/test_{name}.py"
        for name in ("faults", "raw_ports", "partitions", "three_machines", "membership")
    ),
    "upgrade": (
        "end_to_end/test_guides.py",
        "machines/test_firewall_diagnosis.py",
        "machines/test_rolling.py",
        "vm",
        "upgrade",
    ),
}
"""The lanes whose nodes run as processes. A lane starts its own shared cluster, so the tests that
use one are in as few lanes as the total duration allows.
"""
LANES = {
    **CLUSTER_LANES,
    "releases": ("releases",),
    "simulations": ("executor/leader/deploy/test_leader_dies.py", "sim", "growth", "side_effects"),
    "executor": ("executor",),
    "git": ("git",),
    DEFAULT_LANE: (),
    "containers": ("executor/containerd", "executor/agent/logs", "net"),
    "edge": ("edge", "pki"),
    "api": ("api", "cli", "ui", "alarms"),
    "raft": ("raft", "proof"),
    "types": ("runner/test_types.py",),
}
"""The directories and files of each lane. Lanes that others wait for come first, then the longest,
so that all finish together and no core idles.
"""
CORES = len(os.sched_getaffinity(0))
SLOWEST_TESTS_SHOWN = 25
MAX_RETRIED_FAILURES = 2
"""Failed tests are only retried if a run has at most this many."""
LANE_TIMEOUT_S = 5400.0
"""A lane that takes longer than this is considered hung. A shared machine can be twice as slow."""
CLEANUP_TIMEOUT_S = 120.0
"""The time that interrupted lanes get, concurrently, to remove their containers."""
PROGRESS_INTERVAL_S = 30.0


class FailedTest(NamedTuple):
    """A test failure. `reason` gives the location and message in one line; the lane's output has
    the rest. `no_retry` says why the test must not be retried, and is empty if it may be.
    """

    reason: str
    no_retry: str


@dataclass
class Lane:
    """One pytest process and its results so far."""

    name: str
    targets: Sequence[str]
    elapsed_s: float = 0.0
    exit_code: int = -1
    timed_out: bool = False
    crash: str = ""
    collected: int = 0
    deselected: int = 0
    finished: dict[str, Timing] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    failed: dict[str, FailedTest] = field(default_factory=dict)

    def read_record(self, record: str) -> None:
        """Update the results from the plugin's record file, ignoring an incomplete last line."""
        for line in record.splitlines(keepends=True):
            if line.endswith("\n"):
                match json.loads(line):
                    case {"collected": count}:
                        self.collected = count
                    case {"deselected": count}:
                        self.deselected = count
                    case {"failed": test, "why": reason, "no_retry": no_retry}:
                        # A test can time out and then fail a check in its teardown.
                        earlier = self.failed.get(test)
                        if earlier is None or (no_retry and not earlier.no_retry):
                            self.failed[test] = FailedTest(reason, no_retry)
                    case {"skipped": test, "why": reason}:
                        self.skipped[test] = reason
                    case {"ended": test, "duration_s": duration_s, "cpu_s": cpu_s}:
                        self.finished[test] = Timing(self.name, duration_s, cpu_s)

    @property
    def abort_reason(self) -> str:
        """The reason why this lane did not run all its tests, or "" if it did."""
        if self.timed_out:
            return f"timed out after {self.elapsed_s:.0f} s"
        if self.exit_code == pytest.ExitCode.NO_TESTS_COLLECTED:
            return "" if self.deselected else "found no tests"  # they may be in the other suite
        if self.exit_code not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            return f"aborted with exit code {self.exit_code}"
        if not 0 < self.collected == len(self.finished) or bool(self.failed) != bool(
            self.exit_code
        ):
            return f"aborted after {len(self.finished)} of {self.collected} tests"
        return ""

    def __str__(self) -> str:
        status = self.abort_reason or (f"{len(self.failed)} failed" if self.failed else "passed")
        skipped = f", {len(self.skipped)} of them skipped" if self.skipped else ""
        more = f"{skipped}\n  {self.crash}" if self.crash else skipped
        cpu_s = sum(timing.cpu_s for timing in self.finished.values())
        return (
            f"{self.name}: {status}; {len(self.finished)} tests in {self.elapsed_s:.0f} s, "
            f"{cpu_s:.0f} s of CPU{more}"
        )


def _summarize_crash(output: str) -> str:
    """Summarize a fatal Python error in one line, because CI keeps only the end of a long log."""
    _, fatal, details = output.rpartition("Fatal Python error: ")
    frames = re.findall(
        r'([^/"]+)", line (\d+)', details.partition("Current thread")[2] or details
    )[:8]
    return fatal and f"{details.splitlines()[0]}: {' < '.join(map(':'.join, frames))}"


def build_lanes() -> list[Lane]:
    """Return the lanes for all test directories. A new directory goes into the default lane
    automatically.
    """
    tests = ROOT / "tests"
    assigned = {place for paths in LANES.values() for place in paths}
    rest = {path.relative_to(tests).parts[0] for path in tests.rglob("test_*.py")} - assigned
    result = []
    for name, paths in {**LANES, DEFAULT_LANE: sorted(rest)}.items():
        excluded = [place for place in assigned if place.partition("/")[0] in paths]
        result.append(
            Lane(
                name,
                [f"tests/{place}" for place in paths]
                + [f"--ignore=tests/{place}" for place in sorted(excluded) if "/" in place],
            )
        )
    return result


def select_lanes(lanes: Sequence[Lane], names: str) -> list[Lane]:
    """Return the lanes in `names`, which spaces or commas separate, or all lanes if it is empty."""
    selected, known = set(names.replace(",", " ").split()), [lane.name for lane in lanes]
    if unknown := selected.difference(known):
        raise SystemExit(
            f"error: no lane is named {', '.join(sorted(unknown))}; the lanes are {' '.join(known)}"
        )
    return [lane for lane in lanes if not selected or lane.name in selected]


def order_lanes(lanes: Sequence[Lane], timings: Mapping[str, Timing]) -> list[Lane]:
    """Return the cluster lanes and then the others, each with the longest first, so that all finish
    together. Lanes without stored timings keep their order, and come first.
    """
    duration_s = Counter[str]()
    for timing in timings.values():
        duration_s[timing.lane] += timing.duration_s
    return sorted(
        lanes,
        key=lambda lane: (lane.name not in CLUSTER_LANES, -duration_s.get(lane.name, math.inf)),
    )


def run(
    lanes: Sequence[Lane],
    options: Sequence[str],
    *,
    root: Path = ROOT,
    timeout_s: float = LANE_TIMEOUT_S,
    allow_skips: bool = False,
    advice: str = "",
) -> int:
    """Run the lanes in parallel, retry failures in isolation and return the exit code.

    If `CI` is set, a skip for missing privileges or programs fails the run, unless `allow_skips`.
    """
    started, ticks_before = time.monotonic(), _cpu_ticks()
    _run_lanes(lanes, options, root, timeout_s)
    failed = {test: failure for lane in lanes for test, failure in lane.failed.items()}
    passed = not any(lane.abort_reason for lane in lanes)
    flaky = []
    if (
        passed
        and len(failed) <= MAX_RETRIED_FAILURES
        and not any(failure.no_retry for failure in failed.values())
    ):
        for test in failed:
            retry = Lane(f"retry in isolation: {test}", [test])
            _run_lanes([retry], options, root, timeout_s)
            if retry.abort_reason or retry.failed or retry.skipped:
                break
            flaky.append(test)
    print("\n" + "\n".join(map(str, lanes)))
    for line in _format_skipped_tests(lanes):
        print(line)
    for test, (reason, no_retry) in failed.items():
        status = "flaky, passed in isolation" if test in flaky else "failed"
        remark = f" ({no_retry}: not retried)" if no_retry else ""
        print(f"{status}: {test}{remark}\n  {reason}")
    passed = passed and len(flaky) == len(failed)
    reasons = [reason for lane in lanes for reason in lane.skipped.values()]
    skips = _summarize_skips(reasons)
    is_incomplete = any(reason.startswith((NO_PRIVILEGES, NO_PROGRAM)) for reason in reasons)
    if is_incomplete and os.environ.get("CI") and not allow_skips:
        passed = False
        skips += "; that is a failure because CI is set"
    count = sum(len(lane.finished) for lane in lanes)
    busy, total = (now - before for now, before in zip(_cpu_ticks(), ticks_before, strict=True))
    print(
        f"{'passed' if passed else 'FAILED'}: {count} tests in {time.monotonic() - started:.0f} s, "
        f"{busy / TICKS_PER_S:.0f} s of CPU, utilization {100 * busy / max(1, total):.0f} %"
        f"{skips}{advice}",
        flush=True,
    )
    return 0 if passed else 1


def _summarize_skips(reasons: Sequence[str]) -> str:
    """Return the end of the last line: the number of skipped tests, and why."""
    if not reasons:
        return ""
    programs = {r.removeprefix(NO_PROGRAM) for r in reasons if r.startswith(NO_PROGRAM)}
    counts = Counter[str]()
    for reason in reasons:
        if reason.startswith(NO_PRIVILEGES):
            counts[reason] += 1
        elif reason.startswith(NO_PROGRAM):
            counts[f"need a missing program ({', '.join(sorted(programs))})"] += 1
        else:
            counts["for reasons listed above"] += 1
    parts = "; ".join(f"{count} {reason}" for reason, count in counts.most_common())
    return f"; {len(reasons)} skipped: {parts}"


def _format_skipped_tests(lanes: Sequence[Lane]) -> list[str]:
    """Return one line for each reason to skip, with the number of such tests in each file."""
    files_by_reason: dict[str, Counter[str]] = {}
    for lane in lanes:
        for test, reason in lane.skipped.items():
            files_by_reason.setdefault(reason, Counter())[test.partition("::")[0]] += 1
    return [
        f"skipped: {reason}: {', '.join(f'{count} in {file}' for file, count in files.items())}"
        for reason, files in sorted(files_by_reason.items())
    ]


def run_and_store_timings(
    lanes: Sequence[Lane], options: Sequence[str], root: Path = ROOT, suite: str = "all"
) -> int:
    """Run a suite's lanes in the order of their last durations, and store the new ones."""
    earlier = load_timings(root, suite)
    advice = "; run the remaining tests with: make test-slow" if suite == "test" else ""
    options = ["-m", SUITES[suite], *options]
    code = run(order_lanes(lanes, earlier), options, root=root, advice=advice)
    names = {lane.name for lane in lanes}
    timings = {test: row for test, row in earlier.items() if row.lane not in names}
    timings |= {test: row for lane in lanes for test, row in lane.finished.items()}
    save_timings(root, suite, timings)
    return code


def _cpu_ticks() -> tuple[int, int]:
    """Return the machine's busy and total CPU ticks since boot (proc(5))."""
    ticks = [int(value) for value in Path("/proc/stat").read_text().split("\n")[0].split()[1:9]]
    idle = ticks[3] + ticks[4]
    return sum(ticks) - idle, sum(ticks)


class _RunningLane(NamedTuple):
    """A running lane with its output file, the plugin's record file and its start time."""

    lane: Lane
    output_path: Path
    record_path: Path
    started_at: float


def _start_lane(
    active: _RunningLane, options: Sequence[str], root: Path
) -> subprocess.Popen[bytes]:
    active.record_path.touch()
    argv = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        *("-m", "not soak"),
        f"--durations={SLOWEST_TESTS_SHOWN}",
        # By default, each pytest deletes older sessions' files at its end. Two that do so collide.
        f"--basetemp={active.output_path.with_suffix('')}",
        "-p",
        "tests.runner.report_plugin",
    ]
    with active.output_path.open("w") as output:
        # Linux shares CPU time by session (sched(7), autogroup), and every node has its own
        # session. In a single session, all lanes together would get as much as one node.
        return subprocess.Popen(
            [*argv, *options, *active.lane.targets],
            cwd=root,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            env={**os.environ, RECORD_FILE_ENV: str(active.record_path)},
        )


def next_lane(waiting: Sequence[Lane], running: Sequence[Lane], cores: int = CORES) -> Lane | None:
    """Return the first waiting lane for which the cores suffice.

    Lanes often wait for timers and process starts, so a core serves two. It serves only one cluster
    lane: nodes run in real time, and with more, a restarting node is considered down.
    """
    if len(running) > 2 * cores:
        return None
    full = sum(lane.name in CLUSTER_LANES for lane in running) > cores
    return next((lane for lane in waiting if not (full and lane.name in CLUSTER_LANES)), None)


def _run_lanes(lanes: Sequence[Lane], options: Sequence[str], root: Path, timeout_s: float) -> None:
    """Run the lanes to completion, printing each one's output when it finishes."""
    started = reported_at = time.monotonic()
    waiting = list(lanes)
    # A lane that was killed can leave mounts, which must not cost the run its summary.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temp_dir:
        running: dict[subprocess.Popen[bytes], _RunningLane] = {}
        try:
            while running or waiting:
                while lane := next_lane(waiting, [active.lane for active in running.values()]):
                    waiting.remove(lane)
                    active = _RunningLane(
                        lane,
                        Path(temp_dir, f"{len(waiting)}.txt"),
                        Path(temp_dir, f"{len(waiting)}.jsonl"),
                        time.monotonic(),
                    )
                    running[_start_lane(active, options, root)] = active
                time.sleep(0.1)
                for child, (lane, output, record, started_at) in list(running.items()):
                    lane.elapsed_s = time.monotonic() - started_at
                    if child.poll() is None and lane.elapsed_s > timeout_s:
                        lane.timed_out = True
                        _stop_lanes(child)
                    if child.poll() is not None:
                        del running[child]
                        lane.exit_code = child.returncode
                        lane.read_record(record.read_text())
                        text = output.read_text(errors="replace")
                        lane.crash = _summarize_crash(text) if lane.exit_code < 0 else ""
                        print(f"\n-- {lane.name}\n{text}", flush=True)
                if running and time.monotonic() - reported_at > PROGRESS_INTERVAL_S:
                    reported_at = time.monotonic()
                    print(
                        f"{reported_at - started:4.0f} s:",
                        "; ".join(
                            _format_progress(active.lane, active.record_path)
                            for active in running.values()
                        ),
                        flush=True,
                    )
        finally:
            _stop_lanes(*running)


def _format_progress(lane: Lane, record: Path) -> str:
    """Return a lane's progress, and print new failures now rather than when the lane finishes."""
    before = set(lane.failed)
    lane.read_record(record.read_text())
    for test in lane.failed.keys() - before:
        print(f"       failed: {test}")
    failed = f", {len(lane.failed)} failed" if lane.failed else ""
    return f"{lane.name} {len(lane.finished)} of {lane.collected}{failed}"


def _stop_lanes(*children: subprocess.Popen[bytes]) -> None:
    """Send SIGINT to all lanes, so that pytest stops and cleans up. Kill those that exceed the
    timeout.
    """
    for child in children:
        child.send_signal(signal.SIGINT)
    deadline = time.monotonic() + CLEANUP_TIMEOUT_S
    for child in children:
        try:
            child.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()


def end_at_the_first_signal() -> None:
    """Stop at the first SIGINT or SIGTERM and ignore later ones.

    Lanes that are interrupted during cleanup leave Envoys, containers and network namespaces
    behind.
    """

    def end(_number: int, _frame: object) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)
        print("\nstopping: waiting for the test lanes to clean up", flush=True)
        raise KeyboardInterrupt

    for number in (
        signal.SIGTERM,
        signal.SIGINT,
    ):  # a background job ignores SIGINT, and lanes would inherit that
        signal.signal(number, end)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--suite", choices=SUITES, default="all")
    parser.add_argument("--lanes", default="", help="the lanes to run; by default, all")
    arguments, pytest_options = parser.parse_known_args()
    selected_lanes = select_lanes(build_lanes(), arguments.lanes)
    end_at_the_first_signal()
    try:
        # In a fresh clone, the first lanes and their nodes would all compile the same modules.
        compileall.compile_dir(ROOT / "reconciler", quiet=2, workers=0)
        code = run_and_store_timings(selected_lanes, pytest_options, suite=arguments.suite)
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
    raise SystemExit(code)
