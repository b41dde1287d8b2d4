"""Tests that a newer version replaces Envoy under load without failing a request."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.edge.envoy import process as envoy_module
from reconciler.edge.envoy import supervisor
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import PREDECESSOR_SUFFIX, EnvoyProcess
from tests.edge.backends import EchoBackend, KeepAliveClient, free_port, next_loopback_address
from tests.edge.nodes import EdgeNode, LoadGenerator, RequestFunction, start_web_service
from tests.edge.states import FakeLedger, with_alloc
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def ingress() -> IngressConfig:
    """Provide an ingress with exclusive ports, as on a real node."""
    address = next_loopback_address()
    return IngressConfig(address, free_port(address), netns_path="/proc/self/ns/net")


@pytest.fixture
def node(node: EdgeNode, monkeypatch: pytest.MonkeyPatch) -> EdgeNode:
    monkeypatch.setattr(supervisor, "DRAIN_POLL_INTERVAL_S", 0.05)
    node.envoy = EnvoyProcess(node.envoy.directory, concurrency=2)
    return node


def requests_from(client: KeepAliveClient, *, keep_alive: bool) -> RequestFunction:
    """Return a function that sends a request, on one connection or on a new one each time."""

    async def send() -> list[int]:
        try:
            return [(await client.request())[0]]
        finally:
            if not keep_alive:
                client.close()

    return send


async def test_envoy_upgrade_with_route_changes_fails_no_request(
    node: EdgeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    vip = next_loopback_address()
    web = await start_web_service(vip)
    monkeypatch.setattr(envoy_module, "DRAIN_TIME_S", 2)  # part of Envoy's command line
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    keep_alive = LoadGenerator(*(requests_from(node.client(), keep_alive=True) for _ in range(4)))
    fresh = LoadGenerator(*(requests_from(node.client(), keep_alive=False) for _ in range(4)))
    via_vip = LoadGenerator(
        *(
            requests_from(KeepAliveClient(vip, web.backend.port, "x"), keep_alive=False)
            for _ in range(2)
        )
    )
    await keep_alive.wait_for_results(50)
    envoy = EnvoyProcess(node.envoy.directory, concurrency=2)  # tracks the current Envoy
    backends = [web.backend]
    for version in (3, 4):
        await node.stop()
        before, node.envoy = envoy.pid, EnvoyProcess(envoy.directory, concurrency=2)
        monkeypatch.setattr(envoy_module, "DRAIN_TIME_S", version)
        node.start(node.log)
        await node.wait_until_confirmed()
        async with asyncio.timeout(60):
            while envoy.pid in (None, before):
                await asyncio.sleep(0.01)
        name, extra = f"web-bbbbb{version}", await EchoBackend(f"web-bbbbb{version}").start()
        backends.append(extra)
        node.log.write(with_alloc(node.log.state, name, "web", extra.address, extra.port))
        await node.wait_until_confirmed()
        async with asyncio.timeout(60):
            while not extra.response_count:
                await asyncio.sleep(0.01)
            while envoy.create_replacement_in_sibling_directory(
                PREDECESSOR_SUFFIX
            ).directory.exists():  # until it is drained
                await asyncio.sleep(0.05)
        for load in (keep_alive, fresh, via_vip):
            await load.wait_for_results(50)
    assert [set(await load.stop()) for load in (keep_alive, fresh, via_vip)] == [{200}] * 3
    assert node.edge.envoy_upgrade_blocked_reason == ""
    assert node.edge.last_error == ""
    await node.stop()
    after, node.envoy = envoy.pid, EnvoyProcess(envoy.directory, concurrency=2)
    assert not node.envoy.is_outdated()
    node.start(node.log)
    await node.wait_until_confirmed()  # the same version adopts the running Envoy
    assert envoy.pid == after
    for backend in backends:
        await backend.kill_node()


async def test_draining_envoy_gets_route_updates_after_agent_restart(
    node: EdgeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    web = await start_web_service(next_loopback_address())
    with monkeypatch.context() as patch:
        patch.setattr(envoy_module, "DRAIN_TIME_S", 300)  # so that no client is asked to reconnect
        node.start(FakeLedger(web.state))
        await node.wait_until_confirmed()
        await node.stop()
    client = node.client()
    assert await client.request() == (200, "web-aaaaaa")
    envoy = EnvoyProcess(node.envoy.directory, concurrency=2)
    predecessor = envoy.create_replacement_in_sibling_directory(PREDECESSOR_SUFFIX)
    node.start(node.log)
    await wait_until(lambda: predecessor.pid)
    await node.stop()
    node.envoy = envoy
    node.start(node.log)
    await node.wait_until_confirmed()
    extra = await EchoBackend("web-bbbbbb").start()
    state = with_alloc(node.log.state, "web-bbbbbb", "web", extra.address, extra.port)
    node.log.write(state)
    await node.wait_until_confirmed()
    async with asyncio.timeout(60):
        while (await client.request()) != (200, "web-bbbbbb"):
            pass
    assert predecessor.pid is not None
    client.close()
    await wait_until(lambda: not predecessor.directory.exists())
    assert (await node.client().request())[0] == 200
    await web.backend.kill_node()
    await extra.kill_node()


async def test_failed_envoy_upgrade_is_reported_and_old_envoy_keeps_serving(
    node: EdgeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    web = await start_web_service(next_loopback_address())
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    await node.stop()
    before = node.envoy.pid
    load = LoadGenerator(requests_from(node.client(), keep_alive=False))
    monkeypatch.setattr(envoy_module, "DRAIN_TIME_S", "no number")  # the successor fails to start
    node.start(node.log)
    await node.wait_until(lambda edge: bool(edge.envoy_upgrade_blocked_reason))
    await load.wait_for_results(50)
    assert set(await load.stop()) == {200}
    assert node.envoy.pid == before
    await node.wait_until_confirmed()
    await web.backend.kill_node()
