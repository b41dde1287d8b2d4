"""Moving a host, path or port between services fails no request, however slowly Envoy updates."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.edge.envoy.xds import DeltaXdsStream
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    PublishedTcpUdpPort,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.fsm.state import State
from reconciler.language.spec import ListenPortSpec
from tests.edge.backends import EchoBackend, KeepAliveClient, free_port
from tests.edge.conftest import EnvoyHarness
from tests.edge.nodes import EdgeNode, LoadGenerator
from tests.edge.states import (
    FakeLedger,
    service_spec,
    with_alloc,
    with_live_service,
    without_service,
)

HOST, OTHER_HOST = "app.example.com", "other.example.com"


@pytest_asyncio.fixture
async def backends() -> AsyncIterator[dict[str, EchoBackend]]:
    started = {name: await EchoBackend(name).start() for name in ("a", "a2", "b")}
    yield started
    for backend in started.values():
        await backend.kill_node()


async def publish_in_steps(
    harness: EnvoyHarness,
    table: EdgeRoutingTable,
    check: Callable[[], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Publish a table, and run `check` in each intermediate configuration of Envoy.

    Each message from Envoy is delayed until a check has run, as if the agent were slow.
    """
    stream: DeltaXdsStream = harness.ads._stream
    receive, delayed = stream.receive, asyncio.Queue[Any]()
    with monkeypatch.context() as patch:
        patch.setattr(stream, "receive", delayed.put_nowait)
        published = asyncio.create_task(harness.publish(table, 120))
        await asyncio.sleep(0)
        while not stream.are_all_updates_acknowledged:
            request = await asyncio.wait_for(delayed.get(), 60)
            await check()
            receive(request)
            harness.ads._flush_responses(stream)
        while not delayed.empty():
            receive(delayed.get_nowait())
    assert (await published).acked
    await check()


def make_table(
    backends: dict[str, EchoBackend], services: str, routes: str, port: int
) -> EdgeRoutingTable:
    """Build a table. `services` is like `a=-a,a2 b=b`, with `-` for a draining backend.

    `routes` names the services of HOST, its path /api, OTHER_HOST and the raw port. `a:a2` is
    the service `a` with the route's `port` set to that of the backend `a2`.
    """
    clusters = []
    for entry in services.split():
        service, _, names = entry.partition("=")
        endpoints = (
            UpstreamEndpoint(backend.address, backend.port, draining=name[0] == "-")
            for name in filter(None, names.split(","))
            for backend in [backends[name.lstrip("-")]]
        )
        clusters.append(UpstreamCluster(service, tuple(endpoints)))

    def route(path: str, target: str) -> PathRoute:
        service, _, backend = target.partition(":")
        return PathRoute(path, service, port=backends[backend].port if backend else 0)

    root, api, other, raw = routes.split()
    return EdgeRoutingTable(
        tuple(clusters),
        hosts=(
            HostRoutes(HOST, (route("/api", api), route("/", root))),
            HostRoutes(OTHER_HOST, (route("/", other),)),
        ),
        ports=(PublishedTcpUdpPort("tcp", port, raw[0], backends[raw].port),),
    )


MOVES = {
    "swap": [("a=a b=b", "a a b a"), ("a=a b=b", "b b a b")],
    "swap and replace": [("a=a b=b", "a a b a"), ("a=-a,a2 b=b", "b b a b")],
    "prune for a new service": [("a=a", "a a a a"), ("a=-a b=b", "b b b b"), ("b=b", "b b b b")],
    "prune for a running service": [("a=a b=b", "a a b a"), ("a=-a b=b", "b b b b")],
    "prune a path": [("a=a b=b", "b a b b"), ("a=-a b=b", "b b b b")],
    "prune and roll back": [
        ("a=a", "a a a a"),
        ("a=-a b=b", "b b b b"),
        ("a=a b=-b", "a a a a"),
    ],
    "edge misses the drain": [("a=a", "a a a a"), ("b=b", "b b b b")],
    "scale to zero and keep another host": [("a=a b=b", "a a a a"), ("a=-a b=b", "b b a b")],
    "change the route's port": [("a=a", "a:a a:a a:a a"), ("a=-a,a2", "a:a2 a:a2 a:a2 a2")],
}


@pytest.mark.parametrize("move", MOVES)
async def test_move_fails_no_request_between_any_two_updates(
    harness: EnvoyHarness,
    backends: dict[str, EchoBackend],
    monkeypatch: pytest.MonkeyPatch,
    move: str,
) -> None:
    address, port = harness.ingress.address, free_port(harness.ingress.address)
    targets = [(harness.ingress.http_port, HOST, path) for path in ("/", "/api")]
    targets.append((port, HOST, "/"))
    if not move.startswith("scale to zero"):
        targets.append((harness.ingress.http_port, OTHER_HOST, "/"))

    async def check() -> None:
        for target_port, host, path in targets:
            client = KeepAliveClient(address, target_port, host)
            try:
                assert (await client.request("POST", path))[0] == 200, (target_port, host, path)
            finally:
                client.close()

    first, *later = (make_table(backends, *step, port) for step in MOVES[move])
    assert (await harness.publish(first)).acked
    for table in later:
        await publish_in_steps(harness, table, check, monkeypatch)


@pytest.mark.slow
async def test_switches_and_rollbacks_under_load_fail_no_request(
    harness: EnvoyHarness, backends: dict[str, EchoBackend]
) -> None:
    address, port = harness.ingress.address, free_port(harness.ingress.address)
    tables = [
        make_table(backends, *step, port)
        for step in (("a=a,-a2", "a a a a"), ("a=-a,a2", "a a a a"), ("a=-a2 b=b", "b b b b"))
    ]
    assert (await harness.publish(tables[0])).acked
    clients = [KeepAliveClient(address, harness.ingress.http_port, HOST) for _ in range(4)]
    load = LoadGenerator(*(client.request for client in clients), interval_s=0)
    for table in tables * 15:
        assert (await harness.publish(table)).acked
    results = await load.stop()
    for client in clients:
        client.close()
    assert results.keys() <= {200, *backends}
    assert results[200]


async def test_pruned_service_is_busy_until_its_connection_through_a_moved_port_ends(
    node: EdgeNode, backends: dict[str, EchoBackend]
) -> None:
    port = free_port(node.ingress.address)

    def with_listener(state: State, name: str, vip: str) -> State:
        backend = backends[name]
        spec = replace(
            service_spec(name, backend.port), listens=(ListenPortSpec(protocol="tcp", port=port),)
        )
        state = with_live_service(state, spec, vip)
        return with_alloc(state, f"{name}-1", name, backend.address, backend.port)

    old = backends["a"]
    state = with_listener(State(), "a", "127.77.0.1")
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    client = KeepAliveClient(node.ingress.address, port, HOST)
    assert await client.request() == (200, "a")
    state = with_listener(without_service(state, "a"), "b", "127.77.0.2")
    state = with_alloc(state, "a-1", "a", old.address, old.port, "stopping", live=False)
    # An idle allocation shows when the edge has polled Envoy.
    idle = backends["a2"]
    await node.apply_state(
        with_alloc(state, "a-2", "a", idle.address, idle.port, "stopping", live=False)
    )
    await node.wait_until(lambda edge: idle.address not in edge.draining_ips_with_active_requests)
    assert node.edge.draining_ips_with_active_requests == {old.address}
    assert await client.request() == (200, "a")
    client.close()
    await node.wait_until(lambda edge: not edge.draining_ips_with_active_requests)
