"""Measure how 10,000 slow clients affect Envoy's memory and a normal client's latency.

Half of them never finish their request; the other half request 4 MB and read nothing. The baseline
is a second Envoy without them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path

import structlog

from bench.edge_setup import ADDRESS, HOST, free_port, run_edge, time_requests, wait_for_port
from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark
from bench.processes import memory_mb
from reconciler.edge.routing_table import UpstreamEndpoint

CLIENTS, REQUESTS_PER_TURN = 10_000, 50
REQUEST = Figure(
    f"a request beside {CLIENTS:,} slow clients, which never finish their request or never read",
    "s",
    (Baseline("without them"),),
)
MEMORY = Figure("Envoy's memory for each slow client", "KB")
FILE_SERVER_CONFIG = """worker_processes 1; daemon off; pid {folder}/pid; error_log /dev/null;
events {{ worker_connections 16000; }}
http {{ access_log off; server {{ listen {at} backlog=4096; root {folder}/www; }} }}"""


async def open_slow_connection(port: int, number: int) -> socket.socket:
    """Open a connection that sends a complete or partial request and never reads."""
    connection = socket.socket()
    connection.setblocking(False)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(connection, (ADDRESS, port))
    request = b"GET /large HTTP/1.1\r\nhost: %s\r\n\r\n" % HOST.encode()
    await loop.sock_sendall(connection, request if number % 2 else request[:30])
    return connection


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    if hard_limit < 2 * CLIENTS:
        raise SystemExit(
            f"{2 * CLIENTS} open files are needed, {hard_limit} are allowed: see ulimit -n"
        )
    with tempfile.TemporaryDirectory(prefix="mill-bench-") as name, ExitStack() as stack:
        directory, port = Path(name), free_port()
        directory.chmod(0o755)  # nginx's worker runs as another user.
        (directory / "www").mkdir()
        (directory / "www/large").write_bytes(os.urandom(4 << 20))
        (directory / "www/index.html").write_bytes(b"x" * 100)
        (directory / "files.conf").write_text(
            FILE_SERVER_CONFIG.format(folder=name, at=f"{ADDRESS}:{port}")
        )
        file_server = await asyncio.create_subprocess_exec(
            "nginx",
            "-p",
            name,
            "-c",
            str(directory / "files.conf"),
            stderr=asyncio.subprocess.DEVNULL,
        )
        await wait_for_port(port)
        backend = UpstreamEndpoint(ADDRESS, port)
        try:
            async with (
                run_edge(directory / "crowded", backend) as (crowded, pid),
                run_edge(directory / "quiet", backend) as (quiet, _),
            ):
                before_mb = memory_mb(pid)
                for number in range(CLIENTS):
                    stack.enter_context(await open_slow_connection(crowded, number))
                for number in rounds(at_least=15):
                    seconds = {
                        ingress: await time_requests(ingress, REQUESTS_PER_TURN, keep_alive=False)
                        for ingress in in_turns(number, (crowded, quiet))
                    }
                    REQUEST.record(seconds[crowded], seconds[quiet])
                MEMORY.record(1024 * (memory_mb(pid) - before_mb) / CLIENTS)
        finally:
            file_server.terminate()
            await file_server.wait()


if __name__ == "__main__":
    run_benchmark(main)
