"""Run mill's Envoy without a cluster, with a backend and a client."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import statistics
import time
from collections.abc import AsyncIterator
from pathlib import Path

from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.edge.envoy.xds import AdsServer
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
)

ADDRESS = "127.93.0.1"
HOST = "s00000.example.com"
REQUEST = b"GET / HTTP/1.1\r\nhost: %s\r\n\r\n"


async def start_backend(name: bytes) -> tuple[asyncio.Server, UpstreamEndpoint]:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(name), name))
        writer.close()

    server = await asyncio.start_server(respond, ADDRESS, 0)
    return server, UpstreamEndpoint(ADDRESS, server.sockets[0].getsockname()[1])


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((ADDRESS, 0))
        port: int = probe.getsockname()[1]
        return port


class KeepAliveClient:
    """A minimal HTTP client that reuses one connection."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(self, host: bytes) -> bytes:
        if self.streams is None:
            self.streams = await asyncio.open_connection(ADDRESS, self.port)
        reader, writer = self.streams
        writer.write(REQUEST % host)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        length = int(head.split(b"content-length: ")[1].split(b"\r\n")[0])
        body = await reader.readexactly(length)
        return body if b" 200 " in head[:16] else b""

    def close(self) -> None:
        if self.streams is not None:
            self.streams[1].close()
            self.streams = None


async def wait_for_port(port: int) -> None:
    async with asyncio.timeout(30):
        while True:
            try:
                _, writer = await asyncio.open_connection(ADDRESS, port)
            except OSError:
                await asyncio.sleep(0.05)
            else:
                writer.close()
                return


def build_edge_table(hosts: int, endpoints: tuple[UpstreamEndpoint, ...]) -> EdgeRoutingTable:
    names = [f"s{n:05}" for n in range(hosts)]
    return EdgeRoutingTable(
        tuple(UpstreamCluster(name, endpoints) for name in names),
        tuple(
            VirtualAddress(f"127.94.{n >> 8}.{n & 255}", 8080, name)
            for n, name in enumerate(names, start=1)
        ),
        tuple(HostRoutes(f"{name}.example.com", (PathRoute("/", name),)) for name in names),
    )


@contextlib.asynccontextmanager
async def run_edge(directory: Path, backend: UpstreamEndpoint) -> AsyncIterator[tuple[int, int]]:
    """Yield the HTTP port and the pid of an Envoy that routes ten hosts to `backend`."""
    ingress, envoy, ads = IngressConfig(ADDRESS, free_port()), EnvoyProcess(directory), AdsServer()
    try:
        resources = XdsResourceBuilder(ingress).build(build_edge_table(10, (backend,)))
        await ads.start(envoy.xds_socket, 0, resources)
        await envoy.ensure_running()
        await envoy.wait_until_ready(60)
        assert envoy.pid is not None
        yield ingress.http_port, envoy.pid
    finally:
        await envoy.stop()
        await ads.stop()


async def time_requests(port: int, count: int, *, keep_alive: bool) -> float:
    """Send one request after another, and return their median duration in seconds."""
    client, durations_s = KeepAliveClient(port), []
    for _ in range(count):
        started_at = time.perf_counter()
        body = await client.request(HOST.encode())
        durations_s.append(time.perf_counter() - started_at)
        assert body, "a request failed"
        if not keep_alive:
            client.close()
    client.close()
    return statistics.median(durations_s)
