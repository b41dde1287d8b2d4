"""Tests of the edge controller with a real Envoy, DNS process and requests."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import resource
import signal
import socket
import ssl
from functools import partial
from pathlib import Path

import httpx
import pytest
from msgspec.structs import replace

from reconciler.edge.envoy.path_matching import HEALTH_PATH
from reconciler.fsm.state import State
from reconciler.fsm.state_records import UiSettings
from reconciler.language.spec import Route
from reconciler.pki.certificates import certificate_fingerprint, create_ca, issue_tls_identity
from reconciler.util.asyncio_helpers import completes_within
from tests.edge.backends import EchoBackend, KeepAliveClient, next_loopback_address
from tests.edge.companions import companion_pids
from tests.edge.dns.lookups import build_dns_zone
from tests.edge.nodes import HOST, EdgeNode, LoadGenerator, RequestFunction, start_web_service
from tests.edge.states import (
    FakeLedger,
    service_spec,
    with_alloc,
    with_live_service,
    with_next_index,
    with_pending_service,
    without_service,
)
from tests.support.wait import wait_until


async def test_state_is_served_as_routes_virtual_addresses_and_dns_names(node: EdgeNode) -> None:
    vip = next_loopback_address()
    web = await start_web_service(vip)
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    assert await node.client().request() == (200, "web-aaaaaa")
    assert await KeepAliveClient(vip, web.backend.port, "x").request() == (200, "web-aaaaaa")
    assert await node.resolve("web.mill") == [vip]
    assert await node.resolve("web-aaaaaa.web.mill") == [web.backend.address]
    assert node.edge.last_error == ""
    node.log.write(with_next_index(node.log.state))
    await node.wait_until_confirmed()
    node.log.write(without_service(node.log.state, "web"))
    await node.wait_until_confirmed()
    assert (await node.client().request())[0] == 404
    await web.backend.kill_node()


async def test_new_replica_is_served_and_reported_without_a_further_entry(node: EdgeNode) -> None:
    vip = next_loopback_address()
    state = with_pending_service(State(), service_spec("db"), vip, "d1")
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    state = with_alloc(state, "db-1", "db", next_loopback_address(), live=False, deploy="d1")
    await node.apply_state(state)
    assert await node.resolve("db.mill") == [vip]
    await node.wait_until(lambda _: node.reported_index == state.index)


async def test_new_service_gets_the_clusters_of_its_routes_before_the_routes(
    node: EdgeNode,
) -> None:
    async def list_clusters() -> set[str]:
        report = json.loads(await node.envoy.admin_request("/clusters?format=json"))
        return {cluster["name"] for cluster in report["cluster_statuses"]}

    backend, vip = EchoBackend("web-1"), next_loopback_address()
    await backend.start()
    routes = Route(host=HOST), Route(host=HOST, path="/rpc", protocol="grpc", port=9000)
    spec = service_spec("web", backend.port, *routes)
    starting = with_pending_service(State(), spec, vip, "d1")
    node.start(
        FakeLedger(
            with_alloc(
                starting, "web-1", "web", backend.address, backend.port, live=False, deploy="d1"
            )
        )
    )
    await node.wait_until_confirmed()
    prepared = await list_clusters()
    assert (await node.client().request())[0] == 404

    committed = with_live_service(State(index=node.log.state.index), spec, vip)
    await node.apply_state(with_alloc(committed, "web-1", "web", backend.address, backend.port))
    assert await node.client().request() == (200, "web-1")
    assert await list_clusters() == prepared
    await backend.kill_node()


async def test_web_ui_host_change_alone_triggers_publish(node: EdgeNode) -> None:
    node.start(FakeLedger(with_next_index(State())))
    await node.wait_until_confirmed()
    assert (await node.client().request())[0] == 404
    node.log.write(replace(with_next_index(node.log.state), ui_settings=UiSettings(host=HOST)))
    await node.wait_until_confirmed()
    assert (await node.client().request())[0] == 503  # routed, but this node has no web UI


async def test_stale_ingress_fails_only_its_health_path_until_it_catches_up(node: EdgeNode) -> None:
    web = await start_web_service()
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    url = f"http://{node.ingress.address}:{node.ingress.http_port}{HEALTH_PATH}"

    def has_status(status: int) -> bool:
        return all(http.get(url, headers={"host": h}).status_code == status for h in (HOST, "lb"))

    with httpx.Client(trust_env=False) as http:
        for index, status in ((web.state.index + 1, 503), (0, 200), (web.state.index + 1, 503)):
            node.edge.fail_health_until(index)
            await wait_until(partial(has_status, status))
            assert (await node.client().request())[0] == 200
        await node.apply_state(with_next_index(web.state))
        await wait_until(partial(has_status, 200))
    await web.backend.kill_node()


async def test_node_without_state_answers_503_and_keeps_the_earlier_zone(node: EdgeNode) -> None:
    async def request_statuses() -> list[int]:
        url = f"http://{node.ingress.address}:{node.ingress.http_port}"
        async with httpx.AsyncClient(base_url=url, headers={"host": HOST}, trust_env=False) as http:
            return [(await http.get(path)).status_code for path in ("/", HEALTH_PATH)]

    web = await start_web_service()
    await node.dns.ensure_running()
    await node.dns.publish(web.state.index, build_dns_zone(web.state))
    node.start(FakeLedger(State()))
    await wait_until(lambda: node.envoy.pid)
    await node.envoy.wait_until_ready()
    assert await request_statuses() == [503, 503]
    assert await node.resolve("web.mill") == [web.state.services["web"].vip]
    await node.apply_state(web.state)
    assert await request_statuses() == [200, 200]
    await web.backend.kill_node()


async def test_rejected_listener_delays_confirmation_until_accepted(node: EdgeNode) -> None:
    vip = next_loopback_address()
    web = await start_web_service(vip)
    with socket.socket() as foreign:
        foreign.bind((vip, web.backend.port))
        foreign.listen()
        node.start(FakeLedger(web.state))
        await node.wait_until(lambda edge: edge.last_error != "")
        assert f"{vip}:{web.backend.port}" in node.edge.last_error
        assert node.edge.served_log_index == 0
        assert await node.client().request() == (200, "web-aaaaaa")
    await node.wait_until_confirmed()
    assert node.edge.last_error == ""
    await web.backend.kill_node()


async def test_killed_envoy_restarts_with_full_configuration(node: EdgeNode) -> None:
    web = await start_web_service()
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    pid = node.envoy.pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    await node.wait_until(lambda edge: edge.last_error != "")
    await node.wait_until(lambda edge: edge.last_error == "")
    assert node.envoy.pid not in (None, pid)
    assert await node.client().request() == (200, "web-aaaaaa")
    node.log.write(without_service(node.log.state, "web"))
    await node.wait_until_confirmed()
    assert (await node.client().request())[0] == 404
    await web.backend.kill_node()


@pytest.mark.parametrize("program", ["Envoy", "the DNS process"])
async def test_frozen_process_is_reported_although_nothing_changes(
    node: EdgeNode, shared_dns: tuple[Path, object], program: str
) -> None:
    web = await start_web_service()
    node.start(FakeLedger(web.state), hang_check_interval_s=0.1)
    await node.wait_until_confirmed()
    # An Envoy that freezes before its supervisor has seen it ready is reported as a failed start.
    await node.wait_until(lambda edge: edge._supervisor._serving.is_set())
    assert node.edge.last_error == ""
    (pid,) = [node.envoy.pid] if program == "Envoy" else companion_pids(shared_dns[0])
    os.kill(pid, signal.SIGSTOP)
    try:
        await node.wait_until(lambda edge: f"{program} does not respond" in edge.last_error)
    finally:
        os.kill(pid, signal.SIGCONT)
    await node.wait_until(lambda edge: edge.last_error == "")
    await web.backend.kill_node()


async def test_reason_for_a_crash_of_envoy_is_reported(node: EdgeNode) -> None:
    node.start(FakeLedger(State()))
    await node.wait_until(lambda edge: node.envoy.pid is not None)
    await node.envoy.wait_until_ready()
    resource.prlimit(node.envoy.pid, resource.RLIMIT_CORE, (0, 0))
    os.kill(node.envoy.pid, signal.SIGSEGV)
    await node.wait_until(lambda edge: edge.last_error != "")
    assert "Caught Segmentation fault" in node.edge.last_error


async def test_restarted_node_with_older_state_waits_to_catch_up(node: EdgeNode) -> None:
    web = await start_web_service()
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    pid, client = node.envoy.pid, node.client()
    await node.stop()
    assert await client.request() == (200, "web-aaaaaa")
    assert await node.resolve("web.mill") == ["127.77.0.1"]
    node.start(FakeLedger(State()))
    await node.wait_until(lambda edge: "waiting for the Raft log" in edge.last_error)
    assert await client.request() == (200, "web-aaaaaa")
    node.log.write(web.state)
    await node.wait_until_confirmed()
    assert node.edge.last_error == ""
    assert await client.request() == (200, "web-aaaaaa")
    assert node.envoy.pid == pid
    await web.backend.kill_node()


async def test_new_or_rotated_certificate_is_served_without_restart(node: EdgeNode) -> None:
    web, authority = await start_web_service(), create_ca()
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    tls_context = ssl.create_default_context(cadata=authority.cert_pem.decode())

    async def served_fingerprint() -> str:
        try:
            _, writer = await asyncio.open_connection(
                node.ingress.address, node.ingress.https_port, ssl=tls_context, server_hostname=HOST
            )
        except ConnectionError:
            return ""
        der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        return certificate_fingerprint(ssl.DER_cert_to_PEM_cert(der).encode())

    assert await served_fingerprint() == ""
    pid = node.envoy.pid
    for identity in (issue_tls_identity(authority, HOST), issue_tls_identity(authority, HOST)):
        node.edge.rotate_certificate(identity)
        async with asyncio.timeout(60):
            while await served_fingerprint() != certificate_fingerprint(identity.cert_pem):
                await asyncio.sleep(0.01)
    assert node.envoy.pid == pid
    await web.backend.kill_node()


async def test_idle_edge_with_drained_replica_rarely_wakes_envoy(node: EdgeNode) -> None:
    """Polling the drain, or Envoy's default watchdogs, would wake it dozens of times a second."""
    web = await start_web_service(next_loopback_address())
    standby = next_loopback_address()
    node.start(FakeLedger(with_alloc(web.state, "web-bbbbbb", "web", standby, 80, "stopping")))
    await node.wait_until_confirmed()
    await node.wait_until(lambda edge: not edge.draining_ips_with_active_requests)

    def count_wake_ups() -> int:
        statuses = Path(f"/proc/{node.envoy.pid}/task").glob("*/status")
        pattern = re.compile(r"^voluntary_ctxt_switches:\s+(\d+)", re.MULTILINE)
        return sum(int(pattern.findall(status.read_text())[0]) for status in statuses)

    async def is_quiet() -> bool:
        before = count_wake_ups()
        return not await completes_within(1.0, wait_until(lambda: count_wake_ups() > before + 20))

    for _ in range(10):  # Envoy is still starting at first
        if await is_quiet():
            break
    else:
        pytest.fail("an idle Envoy keeps waking up")
    await web.backend.kill_node()


@pytest.mark.slow
async def test_websocket_keeps_a_drain_busy_but_is_no_ordinary_request(node: EdgeNode) -> None:
    backend, state = await start_web_service(next_loopback_address())
    backend.response_gate = asyncio.Event()
    node.ingress = replace(node.ingress, access_log_enabled=True)
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    await node.envoy.wait_until_ready(60)
    reader, writer = await asyncio.open_connection(node.ingress.address, node.ingress.http_port)
    upgrade = "connection: upgrade\r\nupgrade: websocket\r\n"
    writer.write(f"GET / HTTP/1.1\r\nhost: {HOST}\r\n{upgrade}\r\n".encode())
    assert b" 101 " in await reader.readline()
    client = node.client()
    request = asyncio.create_task(client.request("POST"))
    await wait_until(lambda: backend.request_count)

    idle = next_loopback_address()  # the end of its drain shows that Envoy has been polled
    for name, address in ((backend.name, backend.address), ("web-bbbbbb", idle)):
        state = with_alloc(state, name, "web", address, backend.port, "stopping")
    await node.apply_state(state)
    await node.wait_until(lambda edge: idle not in edge.draining_ips_with_active_requests)
    assert node.edge.draining_ips_with_ordinary_requests == {backend.address}

    backend.response_gate.set()
    assert await request == (200, backend.name)
    await node.wait_until(lambda edge: not edge.draining_ips_with_ordinary_requests)
    assert node.edge.draining_ips_with_active_requests == {backend.address}
    writer.close()
    client.close()
    await backend.kill_node()


@pytest.mark.slow
async def test_drain_waits_for_a_request_that_has_outlasted_a_network_pause(node: EdgeNode) -> None:
    backend, state = await start_web_service(next_loopback_address())
    backend.response_gate = asyncio.Event()
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    await node.envoy.wait_until_ready(60)
    client = node.client()
    request = asyncio.create_task(client.request("POST"))
    await wait_until(lambda: backend.request_count)
    for spared in (frozenset({"web"}), frozenset[str]()):
        node.edge.set_spared_services(spared)
        await node.edge.wait_until_exclusions_published()

    idle = next_loopback_address()  # the end of its drain shows that Envoy has been polled
    for name, address in ((backend.name, backend.address), ("web-bbbbbb", idle)):
        state = with_alloc(state, name, "web", address, backend.port, "stopping")
    await node.apply_state(state)
    await node.wait_until(lambda edge: idle not in edge.draining_ips_with_active_requests)
    assert node.edge.draining_ips_with_active_requests == {backend.address}

    backend.response_gate.set()
    assert await request == (200, backend.name)
    await node.wait_until(lambda edge: not edge.draining_ips_with_active_requests)
    client.close()
    await backend.kill_node()


@pytest.mark.slow
async def test_replica_swap_under_load_fails_no_request_and_drains_old_replicas(
    node: EdgeNode,
) -> None:
    """Follows a deploy's sequence: add new and drain old replicas (in one update or two), wait for
    confirmation and for the drain, then kill and remove the old ones.
    """
    numbers = itertools.count()

    async def replica() -> EchoBackend:
        return await EchoBackend(f"web-{next(numbers):06}", delay_s=0.02).start(18080)

    live = [await replica() for _ in range(2)]
    state = with_live_service(
        State(), service_spec("web", 18080, Route(host=HOST)), next_loopback_address()
    )
    for backend in live:
        state = with_alloc(state, backend.name, "web", backend.address, backend.port)
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    retired: dict[str, float] = {}
    now = asyncio.get_running_loop().time

    def make_client(number: int) -> RequestFunction:
        """Create a client that alternates GET and POST. Odd-numbered ones reconnect each time."""
        client, counts = node.client(), itertools.count(number // 2)

        async def send() -> list[object]:
            started_at = now()
            status, name = await asyncio.wait_for(
                client.request("POST" if next(counts) % 2 else "GET"), 30
            )
            if number % 2:
                client.close()
            return [
                "late" if status == 200 and started_at > retired.get(name, started_at) else status
            ]

        return send

    load = LoadGenerator(*map(make_client, range(16)))
    for number in range(8):
        new = [await replica() for _ in live]
        state = node.log.state
        for backend in new:
            state = with_alloc(state, backend.name, "web", backend.address, backend.port)
        if number % 2:  # the drain is then a health-only change, right after another change
            node.log.write(state)
            await node.wait_until_confirmed()
        for old in live:
            state = with_alloc(
                state, old.name, "web", old.address, old.port, "stopping", live=False
            )
        node.log.write(state)
        await node.wait_until_confirmed()
        retired |= {old.name: now() for old in live}
        addresses = {old.address for old in live}
        await node.wait_until(
            lambda edge, ips=addresses: not edge.draining_ips_with_active_requests & ips
        )
        for old in live:
            await old.kill_node()
            state = with_alloc(
                state, old.name, "web", old.address, old.port, "stopped", live=False, routed=False
            )
        node.log.write(state)
        await node.wait_until_confirmed()
        live = new
    results = await load.stop()
    assert set(results) == {200}, results
    assert results[200] > 100, results
    for backend in live:
        await backend.kill_node()


async def test_each_request_gets_its_own_connection_during_a_shutdown(node: EdgeNode) -> None:
    web = await start_web_service(next_loopback_address())
    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    client = node.client()

    async def has_reused_a_connection() -> bool:
        for _ in range(3):
            assert await client.request() == (200, "web-aaaaaa")
        clusters = await node.envoy.admin_request("/clusters")
        totals = dict(re.findall(r"web/http::.*::(cx|rq)_total::(\d+)", clusters))
        return int(totals["cx"]) < int(totals["rq"])

    assert await has_reused_a_connection()
    await node.edge.disable_keep_alive()
    async with asyncio.timeout(60):
        while await has_reused_a_connection():
            pass
    await web.backend.kill_node()


async def test_unreachable_network_gets_no_request_once_its_exclusion_is_published(
    node: EdgeNode,
) -> None:
    web = await start_web_service(next_loopback_address())
    lost = await EchoBackend("web-bbbbbb").start()
    node.start(FakeLedger(with_alloc(web.state, "web-bbbbbb", "web", lost.address, lost.port)))
    await node.wait_until_confirmed()
    assert lost.address in await node.envoy.admin_request("/clusters")
    node.edge.exclude_unreachable_networks(frozenset({f"{lost.address}/32"}))
    assert await completes_within(60, node.edge.wait_until_exclusions_published())
    assert f"{lost.address}:" not in await node.envoy.admin_request("/clusters")
    assert await node.client().request() == (200, "web-aaaaaa")
    await lost.kill_node()
    await web.backend.kill_node()
