"""Measure how 10,000 slow clients affect Envoy's memory and a normal client's latency.

Half of them never finish their request; the other half request 4 MB and read nothing.

Usage: `python -m bench.slow_clients [--count 10000]`
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import resource
import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path

import structlog

from bench.certificates import memory_mb
from bench.cleanup import treat_termination_as_interrupt
from bench.edge import (
    ADDRESS,
    EdgeBenchmark,
    build_edge_table,
    free_port,
    print_latency_row,
    time_requests,
)
from bench.figures import Figure, compare_durations, publish
from bench.proxies import wait_for_port
from reconciler.edge.routing_table import UpstreamEndpoint

HOST = b"s00000.example.com"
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
    request = b"GET /large HTTP/1.1\r\nhost: %s\r\n\r\n" % HOST
    await loop.sock_sendall(connection, request if number % 2 else request[:30])
    return connection


async def main(count: int) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    if hard_limit < 2 * count:
        raise SystemExit(
            f"{2 * count} open files are needed, {hard_limit} are allowed: see ulimit -n"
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
        bench = EdgeBenchmark(directory / "edge")
        try:
            await bench.ads.start(
                bench.envoy.xds_socket,
                0,
                bench.builder.build(build_edge_table(1, (UpstreamEndpoint(ADDRESS, port),))),
            )
            await bench.envoy.ensure_running()
            await bench.envoy.wait_until_ready(60)
            ingress = bench.ingress.http_port
            baseline_mb = memory_mb(bench.envoy.pid)
            baseline_ms = print_latency_row(
                "a request, alone", await time_requests(ingress, HOST, 1000, keep_alive=False)
            )
            for number in range(count):
                stack.enter_context(await open_slow_connection(ingress, number))
            crowded_ms = print_latency_row(
                f"a request, beside {count} slow clients",
                await time_requests(ingress, HOST, 1000, keep_alive=False),
                baseline_ms,
                "alone",
            )
            extra_mb = memory_mb(bench.envoy.pid) - baseline_mb
            print(
                f"Envoy: {baseline_mb} MB, and {extra_mb} MB for them, "
                f"{1024 * extra_mb / count:.0f} KB each"
            )
        finally:
            await bench.stop()
            file_server.terminate()
            await file_server.wait()
    publish(
        compare_durations(
            f"a request beside {count:,} slow clients, which never finish their request or never "
            "read",
            [crowded_ms / 1e3],
            "alone",
            [baseline_ms / 1e3],
        )
    )
    publish(Figure("Envoy's memory for each slow client", f"{1024 * extra_mb / count:.0f} KB"))


if __name__ == "__main__":
    treat_termination_as_interrupt()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    asyncio.run(main(parser.parse_args().count))
