"""Measure the processor time of idle nodes among twenty: `python -m tests.machines.idle_nodes`.

Each machine runs `mill agent` and one replica with a health check, and gets no requests. The time
of a node's processes, and of the programs that they ran, is read from /proc over one minute.
The target for mill's own processes on a follower is under 1 % of a core, on quiet cores.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import median

from reconciler.net.wireguard import WIREGUARD_GO_PROCESS_NAME
from tests.end_to_end.conftest import container_skip_reason
from tests.machines.cluster import LabCluster, create_demo_registry, read_command_line
from tests.machines.twenty_nodes import cluster_proof, report

SETTLE_S, MEASURE_S = 60.0, 60.0
"""New replicas are probed more often at first, and their node still has connections to others."""
LIMIT_PERCENT = 1.0
"""For mill's own processes on the median follower."""
MILL = "mill"
PROGRAM_MARKS = {
    "wireguard-go": WIREGUARD_GO_PROCESS_NAME,
    "Envoy": "envoy",
    "containerd": "containerd",
    MILL: "reconciler",
}
"""A part of the executable's name or, for Python, of its arguments. The rest are containers."""


def name_program(pid: int) -> str | None:
    """Return the program that a node's process belongs to, or None for a container."""
    executable, _, arguments = read_command_line(pid).partition(" ")
    name = Path(executable).name
    text = arguments if name.startswith("python") else name
    return next((program for program, mark in PROGRAM_MARKS.items() if mark in text), None)


def read_processor_time_s(pid: int) -> float:
    """Return the user and system time of a process and its finished children; see proc(5)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def measure_nodes(machines: LabCluster, numbers: list[int]) -> dict[int, dict[str, float]]:
    """Return each node's use of a core in percent, by program."""
    pids = {number: machines.processes(number) for number in numbers}
    before: dict[tuple[int, int], tuple[str, float]] = {}
    for number in numbers:
        for pid in pids[number]:
            with contextlib.suppress(OSError):  # a short-lived one counts for its parent
                if program := name_program(pid):
                    before[number, pid] = program, read_processor_time_s(pid)
        assert (number, machines.agent_process_id(number)) in before, f"no agent on {number}"
    started_at = time.monotonic()
    time.sleep(MEASURE_S)
    elapsed_s = time.monotonic() - started_at
    usage = {number: dict.fromkeys(PROGRAM_MARKS, 0.0) for number in numbers}
    for (number, pid), (program, time_s) in before.items():
        with contextlib.suppress(OSError):
            usage[number][program] += 100 * (read_processor_time_s(pid) - time_s) / elapsed_s
    return usage


def format_usage(usage: Mapping[str, float]) -> str:
    return ", ".join(f"{program} {usage[program]:.2f} %" for program in reversed(PROGRAM_MARKS))


def main() -> int:
    """Print the use of a core by the leader and the median follower, and check the limit."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.machines.idle_nodes", description=main.__doc__
    )
    parser.add_argument("--nodes", type=int, default=20, help="default: %(default)s")
    count = parser.parse_args().nodes
    if reason := container_skip_reason():
        parser.error(f"cannot run containers: this test {reason}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as name:
        images = create_demo_registry(Path(name, "images"))
        with cluster_proof(count, Path(name, "idle"), images, None) as proof:
            proof.join_all()
            machines = proof.machines
            report(f"wait {SETTLE_S:.0f} s, then measure for {MEASURE_S:.0f} s")
            time.sleep(SETTLE_S)
            leader, before = machines.leader(), machines.get_json(1, "status")
            usage = measure_nodes(machines, proof.numbers)
            after = machines.get_json(1, "status")
    leader_usage = usage.pop(leader)
    follower_usage = {key: median(node[key] for node in usage.values()) for key in PROGRAM_MARKS}
    report(f"median follower: {format_usage(follower_usage)}")
    report(f"leader: {format_usage(leader_usage)}")
    report(f"log entries meanwhile: {after['index'] - before['index']}")
    if after["term"] != before["term"]:
        print("error: the cluster was not idle, because it held an election", file=sys.stderr)
        return 2
    if follower_usage[MILL] >= LIMIT_PERCENT:
        print(f"error: mill uses at least {LIMIT_PERCENT:g} % of a core", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
