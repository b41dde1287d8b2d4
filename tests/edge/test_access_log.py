"""Tests of Envoy's access log, read through the real log writer."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from reconciler.edge.envoy import access_log
from reconciler.edge.envoy.access_log import access_log_filter_for_service
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from tests.edge.access_log_entries import HOST, harness, logs, wait_for_log_entries
from tests.edge.backends import EchoBackend, KeepAliveClient
from tests.edge.conftest import EnvoyHarness
from tests.executor.agent.helpers import MetricsNode

__all__ = ["harness", "logs"]


@pytest_asyncio.fixture
async def web(harness: EnvoyHarness) -> AsyncIterator[EchoBackend]:
    backend = await EchoBackend("web").start()
    endpoint = UpstreamEndpoint(backend.address, backend.port, alloc="web-aaaaaa")
    routes = PathRoute("/down", "down"), PathRoute("/", "web")
    assert (
        await harness.publish(
            EdgeRoutingTable(
                (UpstreamCluster("down"), UpstreamCluster("web", (endpoint,))),
                (),
                (HostRoutes(HOST, routes),),
            )
        )
    ).acked
    yield backend
    await backend.kill_node()


@pytest.mark.slow
async def test_each_request_is_logged_once_with_client_input_escaped(
    harness: EnvoyHarness, web: EchoBackend, logs: LogStore
) -> None:
    forged = '/x?"service":"down/http"}\\n{'
    assert (await harness.get(HOST, "/.well-known/mill/health")).status_code == 200
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, HOST)
    assert await client.request("POST", forged) == (200, "web")
    client.close()
    assert (await harness.get(HOST, "/down")).status_code == 503
    assert (await harness.get("nobody.example.com", "/")).status_code == 404
    web_line, down, unrouted = await wait_for_log_entries(logs, 3)
    assert (web_line["method"], web_line["path"], web_line["host"]) == ("POST", forged, HOST)
    assert (web_line["status"], web_line["alloc"], web_line["received_bytes"]) == (
        200,
        "web-aaaaaa",
        5,
    )
    assert web_line["sent_bytes"] > 0
    assert web_line["visitor"].startswith("127.")
    assert (down["status"], down["service"], unrouted["status"]) == (503, "down/http", 404)
    assert "service" not in unrouted
    (only,) = await wait_for_log_entries(logs, 1, access_log_filter_for_service("down"))
    assert only == down


async def test_port_counts_as_served_for_a_day_after_a_visitor_of_a_route(
    harness: EnvoyHarness, web: EchoBackend, logs: LogStore, tmp_path: Path
) -> None:
    await harness.get(HOST, "/")
    (local,) = await wait_for_log_entries(logs, 1)
    assert local["port"] == harness.ingress.http_port
    visit = local | {"visitor": "192.0.2.7", "port": 443}
    scan = visit | {"host": "192.0.2.1", "service": "", "port": 80}
    node = MetricsNode(tmp_path)
    for entry in (local, visit, scan):
        request = msgspec.convert(entry, AccessLogEntry)
        node.collector._record_visit(request, node.clock.wall_ms() // 1000)
    node.clock.advance(86_000)
    assert node.collector.list_served_ports() == [443]
    node.clock.advance(400)
    assert node.collector.list_served_ports() == []


@pytest.mark.slow
async def test_stalled_log_writer_does_not_block_requests(
    harness: EnvoyHarness, web: EchoBackend, logs: LogStore, tmp_path: Path
) -> None:
    (pid,) = [
        int(entry.name)
        for entry in Path("/proc").glob("[0-9]*")
        if _has_cwd(entry, tmp_path / "logs")
    ]
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, HOST)
    os.kill(pid, signal.SIGSTOP)
    try:
        for _ in range(700):  # 1.6 MB of lines; the pipe holds 1 MB
            assert (await client.request(path="/" + "x" * 2000))[0] == 200
    finally:
        os.kill(pid, signal.SIGCONT)
    client.close()
    lines = await wait_for_log_entries(logs, 700)
    assert {line["status"] for line in lines} == {200}


def _has_cwd(entry: Path, directory: Path) -> bool:
    try:
        return Path(os.readlink(entry / "cwd")) == directory
    except OSError:
        return False


def test_envoy_and_successor_use_different_pipes(tmp_path: Path) -> None:
    pipes = tmp_path / "a", tmp_path / "b"
    previous, successor = tmp_path / "former", tmp_path / "following"
    for directory in (previous, successor):
        directory.mkdir()
    access_log.symlink_access_log_pipe(previous, pipes)
    access_log.symlink_access_log_pipe(
        successor, access_log.sort_log_pipes_unused_first(previous, pipes)
    )
    assert os.readlink(previous / access_log.PIPE_LINK_NAME) != os.readlink(
        successor / access_log.PIPE_LINK_NAME
    )
    access_log.symlink_access_log_pipe(successor, pipes)  # as after an agent restart
    assert os.readlink(previous / access_log.PIPE_LINK_NAME) != os.readlink(
        successor / access_log.PIPE_LINK_NAME
    )


@pytest.mark.parametrize("pipes", [(), (Path("/nowhere/a"),)])
def test_linking_pipe_in_missing_directory_does_not_fail(
    tmp_path: Path, pipes: access_log.AccessLogPipes
) -> None:
    access_log.symlink_access_log_pipe(tmp_path / "none", pipes)
    assert access_log.sort_log_pipes_unused_first(tmp_path / "none", pipes) == pipes
