"""Compare the start-up time of `mill --help` and `mill status` with a bare interpreter.

Run: python -m bench.cli. Prints medians in milliseconds from interleaved runs. A socket in this
process responds immediately with the status of a small cluster.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import subprocess
import sys
import threading
import time

import msgspec

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import compare_durations, publish
from reconciler.api.types.rows import (
    ClusterStatusResponse,
    CpuUse,
    MemoryUse,
    NodeRow,
    ReplicaCounts,
    ServiceRow,
)

MILL_ENTRY_CODE = "from reconciler.cli.program import main; main()"
TARGET_RATIO = 1.5
"""The target for `mill status` relative to `mill --help`. Importing an HTTP library misses it."""


def time_python_ms(code: str, *arguments: str) -> float:
    started_at = time.perf_counter()
    subprocess.run([sys.executable, "-c", code, *arguments], check=True, capture_output=True)
    return (time.perf_counter() - started_at) * 1000


def build_status_response() -> bytes:
    """Return an HTTP response with the status of three nodes and ten services."""
    nodes = tuple(
        NodeRow(
            id=f"node-{n}",
            name=f"node-{n}",
            status="ready",
            voter=True,
            leader=n == 1,
            address=f"10.0.0.{n}:4400",
            cpu=CpuUse(4, 1),
            memory=MemoryUse(8 << 30, 1 << 30),
            allocations=7,
            last_seen="2026-01-01T00:00:00.000Z",
        )
        for n in (1, 2, 3)
    )
    services = tuple(
        ServiceRow(
            name=f"service-{n}",
            image="registry.example.com/app:v1",
            digest="sha256:" + "0" * 64,
            revision=n + 1,
            replicas=ReplicaCounts(2, 2),
            owner="manual",
            diverged=False,
            allocations=(),
        )
        for n in range(10)
    )
    body = msgspec.json.encode(
        ClusterStatusResponse(
            index=1,
            cluster="bench",
            node="node-1",
            leader="node-1",
            term=1,
            nodes=nodes,
            services=services,
            sources=(),
            deploy=None,
            warnings=(),
        )
    )
    return b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body)


def serve_fixed_response(listener: socket.socket, response: bytes) -> None:
    while True:
        connection, _ = listener.accept()
        with connection:
            connection.recv(65_536)
            connection.sendall(response)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    rounds = parser.parse_args().rounds
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(
        target=serve_fixed_response, args=(listener, build_status_response()), daemon=True
    ).start()
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    calls = {
        "python -c pass": ("pass",),
        "mill --help": (MILL_ENTRY_CODE, "--help"),
        "mill status": (MILL_ENTRY_CODE, "--address", address, "--token", "t", "status"),
    }
    samples_ms: dict[str, list[float]] = {name: [] for name in calls}
    for call in calls.values():
        time_python_ms(*call)  # The first run writes the bytecode cache.
    for _ in range(rounds):
        for name, call in calls.items():
            samples_ms[name].append(time_python_ms(*call))
    medians = {name: statistics.median(samples) for name, samples in samples_ms.items()}
    baseline_ms = medians["python -c pass"]
    for name, median in medians.items():
        print(f"{name:15} {median:6.1f} ms, {median / baseline_ms:4.1f} x the interpreter")
    ratio = medians["mill status"] / medians["mill --help"]
    print(f"mill status / mill --help: {ratio:.2f}, aim {TARGET_RATIO}")
    help_s, status_s, bare_s = (
        [medians[name] / 1e3] for name in ("mill --help", "mill status", "python -c pass")
    )
    publish(compare_durations("`mill --help`", help_s, "a bare interpreter", bare_s))
    publish(
        compare_durations("`mill status`", status_s, "`mill --help`", help_s, f"{TARGET_RATIO}")
    )
    return 0 if ratio <= TARGET_RATIO else 1


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main())
