"""Tests of the Envoy process: one per directory, adopted after restarts, outliving the agent."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import textwrap
from pathlib import Path

import pytest

from reconciler.edge.envoy.process import LOG_TAIL_BYTES, MAX_LOG_BYTES, EnvoyError, EnvoyProcess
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
from reconciler.errors import Conflict
from tests.edge.backends import EchoBackend, KeepAliveClient, next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.support.wait import wait_until


def make_table(backend: EchoBackend) -> EdgeRoutingTable:
    return EdgeRoutingTable(
        (UpstreamCluster("web", (UpstreamEndpoint(backend.address, backend.port),)),),
        (),
        (HostRoutes("app.example.com", (PathRoute("/", "web"),)),),
    )


def command_line(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text()


async def test_ensure_running_is_idempotent_and_adopts_running_envoy(
    fresh_harness: EnvoyHarness,
) -> None:
    pid = fresh_harness.envoy.pid
    assert await fresh_harness.envoy.ensure_running() is False
    adopted = EnvoyProcess(fresh_harness.envoy.directory)
    assert await adopted.ensure_running() is False
    assert adopted.pid == pid
    await adopted.stop()
    assert fresh_harness.envoy.pid is None
    assert await fresh_harness.envoy.ensure_running() is True
    assert fresh_harness.envoy.pid not in (None, pid)


def test_reused_pid_is_not_mistaken_for_envoy(tmp_path: Path) -> None:
    boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    head, _, rest = Path("/proc/self/stat").read_text().rpartition(")")
    fields = rest.split()
    (tmp_path / "envoy.pid").write_text(f"{boot}{head}) {' '.join(fields)}\n")
    assert EnvoyProcess(tmp_path).pid == os.getpid()
    fields[19] = str(int(fields[19]) - 1)
    (tmp_path / "envoy.pid").write_text(f"{boot}{head}) {' '.join(fields)}\n")
    assert EnvoyProcess(tmp_path).pid is None


@pytest.mark.slow
async def test_envoy_outlives_the_process_that_started_it(
    fresh_harness: EnvoyHarness, tmp_path: Path
) -> None:
    """The starter's whole session is killed; Envoy has its own."""
    directory = tmp_path / "other"
    script = textwrap.dedent(f"""
        import asyncio
        from pathlib import Path
        from reconciler.edge.envoy.xds import AdsServer
        from reconciler.edge.envoy.process import EnvoyProcess
        from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
        from reconciler.edge.envoy.listeners import IngressConfig
        from reconciler.edge.routing_table import EdgeRoutingTable

        async def main():
            envoy, ads = EnvoyProcess(Path({str(directory)!r})), AdsServer()
            builder = XdsResourceBuilder(IngressConfig({fresh_harness.ingress.address!r}, 0))
            await ads.start(envoy.xds_socket, 1, builder.build(EdgeRoutingTable()))
            await envoy.ensure_running()
            await envoy.wait_until_ready(60)
            print("serving", flush=True)
            await asyncio.Event().wait()

        asyncio.run(main())
    """)
    starter = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    envoy = EnvoyProcess(directory)
    try:
        assert starter.stdout is not None
        line = b""
        while b"serving" not in line:
            line = await asyncio.wait_for(starter.stdout.readline(), 60)
            assert line
        pid = envoy.pid
        os.killpg(starter.pid, signal.SIGKILL)
        await starter.wait()
        assert envoy.pid == pid
        await envoy.wait_until_ready(60)
        assert envoy.pid == pid
    finally:
        await envoy.stop()
    assert envoy.pid is None


async def test_agent_restart_fails_no_request_and_modifies_no_listener(
    fresh_harness: EnvoyHarness,
) -> None:
    web, new = await EchoBackend("web").start(), await EchoBackend("new").start()
    await fresh_harness.publish(make_table(web))
    client = KeepAliveClient(
        fresh_harness.ingress.address, fresh_harness.ingress.http_port, "app.example.com"
    )
    results: set[tuple[int, str]] = set()
    stop = asyncio.Event()

    async def load() -> None:
        while not stop.is_set():
            results.add(await client.request())

    request_task = asyncio.create_task(load())
    await fresh_harness.ads.stop()
    while fresh_harness.ads.is_envoy_connected:
        await asyncio.sleep(0.01)
    ads, builder = (
        AdsServer(),
        XdsResourceBuilder(fresh_harness.ingress, fresh_harness.builder.certificate),
    )
    try:
        await ads.start(fresh_harness.envoy.xds_socket, 7, builder.build(make_table(web)))
        assert (await ads.publish_xds_resources(7, builder.build(make_table(web)), 20)).acked
        assert (await ads.publish_xds_resources(8, builder.build(make_table(new)), 20)).acked
        while (200, "new") not in results:
            await asyncio.sleep(0.01)
        stop.set()
        await request_task
        assert results == {(200, "web"), (200, "new")}
        updates = await fresh_harness.envoy.admin_request(
            "/stats?filter=listener_manager.listener_modified"
        )
        assert updates.strip().endswith(": 0")
    finally:
        stop.set()
        await ads.stop()
        await web.kill_node()
        await new.kill_node()


async def test_second_ads_server_for_same_envoy_raises_conflict(harness: EnvoyHarness) -> None:
    other = AdsServer()
    with pytest.raises(Conflict):
        await other.start(harness.envoy.xds_socket, 1, {})


async def test_long_directory_path_works_and_is_not_on_command_line(
    fresh_harness: EnvoyHarness, tmp_path: Path
) -> None:
    directory = tmp_path / "node-2" / ("deep" * 30)
    envoy, ads = EnvoyProcess(directory, node="node-2"), AdsServer()
    try:
        await ads.start(envoy.xds_socket, 1, fresh_harness.builder.build(EdgeRoutingTable()))
        await envoy.ensure_running()
        assert (await ads.publish_xds_resources(1, {}, 20)).acked
        assert envoy.pid is not None
        assert "node-2" not in command_line(envoy.pid)
        assert (directory.stat().st_mode & 0o777) == 0o700
        for name in ("envoy.json", "envoy.pid", "envoy.log", "admin.sock"):
            assert (directory / name).stat().st_mode & 0o077 == 0, name
    finally:
        await envoy.stop()
        await ads.stop()


async def test_active_requests_are_counted_but_idle_connections_are_not(
    harness: EnvoyHarness,
) -> None:
    slow = await EchoBackend("web", delay_s=60).start()
    quick = await EchoBackend("web").start()
    addresses = [(slow.address, slow.port), (quick.address, quick.port)]
    await harness.publish(make_table(quick))
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, "app.example.com")
    assert (await client.request())[0] == 200
    assert await harness.envoy.count_active_requests_by_endpoint(addresses) == {}
    await harness.publish(make_table(slow))
    request_task = asyncio.create_task(client.request())
    while await harness.envoy.count_active_requests_by_endpoint(addresses, ["web"]) != {
        addresses[0]: 1
    }:
        await asyncio.sleep(0.01)
    # A draining endpoint gets no new requests, but its active ones still count.
    draining = UpstreamEndpoint(slow.address, slow.port, draining=True)
    await harness.publish(
        EdgeRoutingTable((UpstreamCluster("web", (draining,)),), (), make_table(slow).hosts)
    )
    assert await harness.envoy.count_active_requests_by_endpoint(addresses) == {
        (slow.address, slow.port): 1
    }
    assert (await harness.get("app.example.com")).status_code == 503
    await slow.kill_node()
    assert (await request_task)[0] == 503
    assert await harness.envoy.count_active_requests_by_endpoint(addresses) == {}
    await quick.kill_node()


async def test_request_that_waits_for_its_connection_counts(harness: EnvoyHarness) -> None:
    """A drain must wait for a request that Envoy is still connecting for. Connecting is slow if the
    container's accept queue is full, or its link is slow.
    """
    with (
        socket.create_server((next_loopback_address(), 0), backlog=0) as listener,
        socket.create_connection(endpoint := listener.getsockname()),  # fills the queue
    ):
        clusters = (UpstreamCluster("web", (UpstreamEndpoint(*endpoint),)),)
        hosts = (HostRoutes("app.example.com", (PathRoute("/", "web"),)),)
        await harness.publish(EdgeRoutingTable(clusters, (), hosts))
        request = asyncio.create_task(harness.get("app.example.com"))
        await wait_until(lambda: harness.envoy.upstreams_with_open_connections("web"))
        counts = await harness.envoy.count_active_requests_by_endpoint([endpoint], ["web"])
    assert (await request).status_code == 503
    assert counts == {endpoint: 1}


async def test_open_connection_to_virtual_address_counts_as_request(harness: EnvoyHarness) -> None:
    web, vip = await EchoBackend("web").start(), next_loopback_address()
    address = VirtualAddress(vip, web.port, "web")
    await harness.publish(EdgeRoutingTable(make_table(web).clusters, (address,), ()))
    client = KeepAliveClient(vip, web.port, "x")
    assert await client.request() == (200, "web")
    endpoint = web.address, web.port
    assert await harness.envoy.count_active_requests_by_endpoint([endpoint], ["web"]) == {
        endpoint: 1
    }
    client.close()
    while await harness.envoy.count_active_requests_by_endpoint([endpoint], ["web"]):
        await asyncio.sleep(0.01)
    await web.kill_node()


async def test_oversized_log_is_truncated_and_its_tail_is_saved(
    fresh_harness: EnvoyHarness,
) -> None:
    path = fresh_harness.envoy.directory / "envoy.log"
    with path.open("ab") as file:
        file.write(b"x" * MAX_LOG_BYTES + b"the end\n")
    await fresh_harness.envoy.ensure_running()
    assert path.stat().st_size == 0
    tail = (fresh_harness.envoy.directory / "envoy.log.1").read_bytes()
    assert len(tail) == LOG_TAIL_BYTES
    assert tail.endswith(b"the end\n")


async def test_missing_namespace_raises_error_with_launcher_output(tmp_path: Path) -> None:
    envoy = EnvoyProcess(tmp_path / "edge", str(tmp_path / "no-such-namespace"))

    async def start() -> None:
        await envoy.ensure_running()
        await envoy.wait_until_ready(20)

    with pytest.raises(EnvoyError) as caught:
        await start()
    assert "no-such-namespace" in caught.value.hint
    assert envoy.pid is None
