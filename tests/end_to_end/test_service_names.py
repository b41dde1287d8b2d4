"""Connections to a service's name, on a real cluster."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from reconciler.api.calls.services import ShowService
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.node.config import NodeConfig, load_node_config
from tests.end_to_end.conftest import EndToEndCluster
from tests.end_to_end.service_callers import ServiceCaller, send_request

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

MANIFEST = """
service "db" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  strategy = "recreate"; stop_timeout = "1h"; bake = "1ms"
  env { GENERATION = "%d" }
}
service "caller" { image = "REG/api:v1"; port = 8080; cpu = 0.1; memory = "64M" }
"""


async def count_proxied_connections(config: NodeConfig) -> int:
    envoy = EnvoyProcess(Path(config.run) / "envoy")
    stats = await envoy.admin_request("/stats?filter=^cluster.db.upstream_cx_total$")
    return int(stats.partition(": ")[2])


async def test_single_replica_is_reached_without_envoy_except_while_it_is_replaced(
    cluster: EndToEndCluster,
) -> None:
    assert (await cluster.deploy(MANIFEST % 1))[-1][0] == "done"
    async with cluster.client() as client:
        (alloc,) = (await client.call(ShowService("caller"))).allocations
    config = load_node_config(cluster.dev.data_dir / alloc.node / "node.json")
    caller = await asyncio.to_thread(
        ServiceCaller.resolve, config.network_layout, alloc.id, "db.mill", 3000
    )
    with closing(caller.connect()) as steady:
        assert send_request(steady) == 200
        assert await count_proxied_connections(config) == 0
        with caller.keep_calling() as results:
            # The idle connection stays open, and must not delay the stop for its hour.
            assert (await cluster.deploy(MANIFEST % 2))[-1][0] == "done"
        assert steady.sock.recv(1) == b""
    assert set(results) == {200}
    proxied = await count_proxied_connections(config)
    assert proxied > 0
    assert caller.call() == 200
    assert await count_proxied_connections(config) == proxied
