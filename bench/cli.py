"""Time `mill --help` and `mill status`.

A socket in this process responds immediately with the status of a small cluster.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time

import msgspec

from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark
from reconciler.api.types.rows import (
    ClusterStatusResponse,
    CpuUse,
    MemoryUse,
    NodeRow,
    ReplicaCounts,
    ServiceRow,
)

MILL_ENTRY_CODE = "from reconciler.cli.program import main; main()"
HELP = Figure("`mill --help`", "s", (Baseline("a bare interpreter"),))
STATUS = Figure("`mill status`", "s", (Baseline("`mill --help`", max_ratio=2),))


def time_python(code: str, *arguments: str) -> float:
    started_at = time.perf_counter()
    subprocess.run([sys.executable, "-c", code, *arguments], check=True, capture_output=True)
    return time.perf_counter() - started_at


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


def main() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(
        target=serve_fixed_response, args=(listener, build_status_response()), daemon=True
    ).start()
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    calls = (
        ("pass",),
        (MILL_ENTRY_CODE, "--help"),
        (MILL_ENTRY_CODE, "--address", address, "--token", "t", "status"),
    )
    for call in calls:
        time_python(*call)  # The first run writes the bytecode cache.
    for number in rounds(budget_s=6):
        seconds = {call: time_python(*call) for call in in_turns(number, calls)}
        bare_s, help_s, status_s = (seconds[call] for call in calls)
        HELP.record(help_s, bare_s)
        STATUS.record(status_s, help_s)


if __name__ == "__main__":
    run_benchmark(main)
