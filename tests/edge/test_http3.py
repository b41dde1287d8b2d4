"""Tests of HTTP/3, and of replacing replicas or Envoy under clients of every protocol."""

from __future__ import annotations

import asyncio
import itertools
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
from aioquic.tls import SessionTicket

from reconciler.edge.envoy import process as envoy_module
from reconciler.edge.envoy import supervisor
from reconciler.edge.envoy.listeners import HTTP3_LISTENER
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.fsm.state import State
from reconciler.language.spec import Route
from tests.edge.backends import EchoBackend
from tests.edge.http3 import Http3Client, connect_http3
from tests.edge.nodes import HOST, EdgeNode, LoadGenerator, RequestFunction
from tests.edge.states import FakeLedger, service_spec, with_alloc, with_live_service
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

PORT = 18081
MAX_BODY_BYTES = 1_100_000


@pytest.fixture
def node(node: EdgeNode, monkeypatch: pytest.MonkeyPatch) -> EdgeNode:
    monkeypatch.setattr(supervisor, "HTTP3_DEBOUNCE_S", 0.05)
    monkeypatch.setattr(supervisor, "DRAIN_POLL_INTERVAL_S", 0.05)
    return node.enable_https()


@asynccontextmanager
async def http3_client(node: EdgeNode) -> AsyncIterator[Http3Client]:
    """Connect over HTTP/3 once its listener, which is published last, is up."""
    envoy = EnvoyProcess(
        node.envoy.directory.with_suffix("")
    )  # the current Envoy, not a replaced one
    async with asyncio.timeout(60):
        while HTTP3_LISTENER not in await envoy.admin_request("/listeners"):
            await asyncio.sleep(0.02)
    async with connect_http3(
        node.ingress.address, node.ingress.https_port, HOST, node.authority.cert_pem
    ) as h3_client:
        yield h3_client


async def start_replicas(numbers: Iterator[int], count: int) -> list[EchoBackend]:
    return [
        await EchoBackend(f"web-{next(numbers):06}", delay_s=0.01).start(PORT) for _ in range(count)
    ]


def with_replicas(
    state: State, backends: list[EchoBackend], *status: str, routed: bool = True
) -> State:
    for item in backends:
        state = with_alloc(
            state,
            item.name,
            "web",
            item.address,
            item.port,
            *status,
            live=not status,
            routed=routed,
        )
    return state


async def start_service(node: EdgeNode) -> tuple[list[EchoBackend], Iterator[int]]:
    numbers = itertools.count()
    live = await start_replicas(numbers, 2)
    route = Route(host=HOST, websocket=True, max_body_bytes=MAX_BODY_BYTES)
    node.start(
        FakeLedger(
            with_replicas(
                with_live_service(State(), service_spec("web", PORT, route), "127.77.0.1"), live
            )
        )
    )
    await node.wait_until_confirmed()
    return live, numbers


async def test_http3_is_advertised_and_serves_same_certificate(node: EdgeNode) -> None:
    live, _ = await start_service(node)
    async with http3_client(node) as h3_client:
        response = await h3_client.request(HOST, "/x?y=1")
        assert (response.status, b'"path": "/x?y=1"' in response.body) == (200, True)
        assert b'"x-forwarded-proto": "https"' in response.body
        assert (await h3_client.request("nobody.example.com")).status == 404
    for option, path in (("-I", "/"), ("-i", "/"), ("-i", "/a%20b")):
        output = await curl(node, option, f"https://{HOST}:{node.ingress.https_port}{path}")
        assert f'alt-svc: h3=":{node.ingress.https_port}"; ma=3600' in output
    assert "alt-svc" not in await curl(node, "-I", f"http://{HOST}:{node.ingress.http_port}/")
    for item in live:
        await item.kill_node()


async def test_max_body_counts_a_body_without_a_length_over_http2_and_http3(node: EdgeNode) -> None:
    live, _ = await start_service(node)
    async with http3_client(node) as h3_client:
        for size, status in ((MAX_BODY_BYTES, 200), (MAX_BODY_BYTES + 1, 413)):
            assert (
                await h3_client.request(HOST, method="POST", upload=b"a" * size)
            ).status == status
            client = await asyncio.create_subprocess_exec(
                "curl",
                "-sk",
                "--noproxy",
                "*",
                "--http2",
                # With -T, the request ends in a separate frame. Envoy may respond and reset the
                # stream before it, and curl 7.88 then sometimes discards the response.
                "--data-binary",
                "@-",
                "-H",
                "Content-Length:",
                "-o",
                "/dev/null",
                "-w",
                "%{http_version} %{http_code}",
                "-H",
                f"Host: {HOST}",
                f"https://{node.ingress.address}:{node.ingress.https_port}/",
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
            )
            assert (await client.communicate(b"a" * size))[0] == b"2 %d" % status
    for backend in live:
        await backend.kill_node()


async def test_http3_early_data_is_disabled(node: EdgeNode) -> None:
    """Early data could be replayed, even for a POST (RFC 8470)."""
    live, _ = await start_service(node)
    tickets: list[SessionTicket] = []
    async with (
        http3_client(node),
        connect_http3(
            node.ingress.address,
            node.ingress.https_port,
            HOST,
            node.authority.cert_pem,
            tickets.append,
        ) as h3_client,
    ):
        assert (await h3_client.request(HOST)).status == 200
    assert tickets, "he may come again by what he got"
    assert not any(item.max_early_data_size for item in tickets)
    for item in live:
        await item.kill_node()


async def curl(node: EdgeNode, *args: str) -> str:
    resolved = [
        arg
        for port in (node.ingress.http_port, node.ingress.https_port)
        for arg in ("--resolve", f"{HOST}:{port}:{node.ingress.address}")
    ]
    process = await asyncio.create_subprocess_exec(
        "curl",
        "-sk",
        "--noproxy",
        "*",
        "--max-time",
        "30",
        *resolved,
        *args,
        stdout=asyncio.subprocess.PIPE,
    )
    return (await process.communicate())[0].decode()


def http3_requests(h3_client: Http3Client) -> RequestFunction:
    async def send() -> Counter[object]:
        async with asyncio.timeout(30):
            results = await asyncio.gather(*(h3_client.request(HOST) for _ in range(4)))
        return Counter(response.status for response in results)

    return send


def curl_requests(node: EdgeNode, option: str) -> RequestFunction:
    async def send() -> Counter[object]:
        output = await curl(
            node,
            option,
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}/%{http_version}\n",
            f"https://{HOST}:{node.ingress.https_port}/?[1-20]",
        )
        return Counter(output.split())

    return send


def websocket_requests(node: EdgeNode) -> RequestFunction:
    async def send() -> Counter[object]:
        """Exchange a few raw bytes over a websocket upgrade."""
        context = ssl.create_default_context(cadata=node.authority.cert_pem.decode())
        reader, writer = await asyncio.open_connection(
            node.ingress.address, node.ingress.https_port, ssl=context, server_hostname=HOST
        )
        writer.write(
            f"GET / HTTP/1.1\r\nhost: {HOST}\r\nupgrade: websocket\r\n"
            "connection: upgrade\r\n\r\n".encode()
        )
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)
        for number in range(5 if b" 101 " in head else 0):
            writer.write(b"%d" % number)
            assert await asyncio.wait_for(reader.readexactly(1), 30) == b"%d" % number
            await asyncio.sleep(0.01)
        writer.close()
        return Counter([int(head[9:12])])

    return send


async def test_replica_swap_under_load_fails_no_request_of_any_protocol(node: EdgeNode) -> None:
    live, numbers = await start_service(node)
    async with http3_client(node) as h3_client:
        loads = [
            LoadGenerator(send, interval_s=0.05)
            for send in (
                curl_requests(node, "--http1.1"),
                curl_requests(node, "--http2"),
                http3_requests(h3_client),
                websocket_requests(node),
            )
        ]
        for _ in range(2):
            for load in loads:
                await load.wait_for_results(5)
            new = await start_replicas(numbers, 2)
            node.log.write(with_replicas(with_replicas(node.log.state, new), live, "stopping"))
            await node.wait_until_confirmed()
            ips = {old.address for old in live}
            await node.wait_until(
                lambda edge, ips=ips: not edge.draining_ips_with_active_requests & ips
            )
            for old in live:
                await old.kill_node()
            node.log.write(with_replicas(node.log.state, live, "stopped", routed=False))
            await node.wait_until_confirmed()
            live = new
        for load in loads:
            await load.wait_for_results(5)
        results = [set(await load.stop()) for load in loads]
    assert results == [{"200/1.1"}, {"200/2"}, {200}, {101}]
    for item in live:
        await item.kill_node()


async def test_http3_request_survives_envoy_upgrade_and_successor_serves_http3(
    node: EdgeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, _ = await start_service(node)
    async with http3_client(node) as h3_client:
        gate = live[0].response_gate = live[1].response_gate = asyncio.Event()
        request = asyncio.create_task(h3_client.request(HOST))
        await wait_until(lambda: live[0].request_count + live[1].request_count)
        await node.stop()
        current = EnvoyProcess(node.envoy.directory)  # tracks the current Envoy
        before, node.envoy = current.pid, EnvoyProcess(current.directory)
        monkeypatch.setattr(envoy_module, "DRAIN_TIME_S", 2)  # makes the running Envoy outdated
        node.start(node.log)
        await node.wait_until_confirmed()
        await wait_until(lambda: current.pid not in (None, before))
        gate.set()
        assert (await request).status == 200
    async with http3_client(node) as h3_client:
        assert (await h3_client.request(HOST)).status == 200
    for item in live:
        await item.kill_node()
