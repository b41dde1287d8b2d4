"""A service's raw TCP port on every node of a real cluster."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest

from examples.demo.images import python_image
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.plans import PlanDeploy
from reconciler.api.calls.routes import ListRoutes
from reconciler.api.client import build_manifest_call
from reconciler.api.client.connection import RequestRejectedError
from reconciler.executor.agent.health_probes import PORT_OPEN_WAIT_MS
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.images.build import push_image

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

SERVICE = """service "{name}" {{
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  listen "tcp" {{ port = {port} }}
}}
"""


def probe_port(address: str, port: int) -> bytes:
    """Send an HTTP request and return the start of the response, or b"" if the connection is
    refused.
    """
    try:
        with socket.create_connection((address, port), timeout=20) as conn:
            conn.sendall(b"GET /health HTTP/1.0\r\n\r\n")
            return conn.recv(12)
    except ConnectionRefusedError:
        return b""
    except ConnectionResetError:
        return b"reset"


async def test_raw_port_is_served_on_every_node_unless_already_in_use(
    cluster: EndToEndCluster,
) -> None:
    port = cluster.dev.options.base_port + 8  # an unused port in this cluster's range
    with socket.create_server(("127.0.0.2", port)):
        process_name = Path("/proc/self/comm").read_text().strip()
        async with cluster.client() as client:

            async def plan_warns_of_conflict() -> bool:
                plan = await client.call(
                    build_manifest_call(
                        PlanDeploy,
                        {
                            "a.mill": SERVICE.format(name="db", port=port).replace(
                                "REG", cluster.registry
                            )
                        },
                        None,
                    )
                )
                return list(plan.warnings) == [
                    f"tcp port {port} of db is already in use on node-2 by {process_name}: db is "
                    "not "
                    "reachable there"
                ]

            await eventually(plan_warns_of_conflict)
            steps = await cluster.deploy(SERVICE.format(name="db", port=port))
            assert [phase for phase, _ in steps][-2:] == ["routed", "done"]
            assert [probe_port(f"127.0.0.{node}", port) for node in (1, 3)] == [b"HTTP/1.1 200"] * 2
            (row,) = (await client.call(ListRoutes())).ports
            assert (row.service, row.to, row.address) == ("db", 3000, f"127.0.0.1:{port}")
            warning = (
                f"node-2: tcp port {port} on 127.0.0.2 is already in use by {process_name}: "
                "db is not reachable there"
            )

            async def has_warning() -> bool:
                return warning in (await client.call(ShowStatus())).warnings

            await eventually(has_warning)
    await eventually(lambda: probe_port("127.0.0.2", port) == b"HTTP/1.1 200")
    with pytest.raises(
        RequestRejectedError, match=f"tcp port {port} of db2 is already used by db"
    ) as rejection:
        await cluster.deploy(SERVICE.format(name="db2", port=port))
    assert rejection.value.status == 409
    async with cluster.client() as client:
        assert [step async for step in client.scale("db", 0)][-1].event == "done"
    await eventually(lambda: {probe_port(f"127.0.0.{node}", port) for node in (1, 2, 3)} == {b""})


UDP_SERVER = """
import os, signal, socket, time
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7777))
opened = time.monotonic()
while not os.path.exists("/tmp/probed"):
    time.sleep(0.01)
waited_ms = round((time.monotonic() - opened) * 1000)
while True:
    server.sendto(b"%d" % waited_ms, server.recvfrom(99)[1])
"""
"""A server that replies with the milliseconds from opening its port to the first health command."""


async def test_health_command_of_a_udp_server_does_not_wait_for_a_tcp_port(
    cluster: EndToEndCluster,
) -> None:
    push_image(f"http://{cluster.registry}", "python", "3", python_image())
    port = cluster.dev.options.base_port + 8
    await cluster.deploy(f"""service "game" {{
      image = "REG/python:3"; port = 7777; cpu = 0.1; memory = "64M"; tmpfs = ["/tmp"]
      command = {json.dumps(["-c", UDP_SERVER])}
      health {{ command = ["sh", "-c", ": > /tmp/probed"] }}
      listen "udp" {{ port = {port} }}
    }}""")
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(20)
        client.sendto(b"?", ("127.0.0.1", port))
        assert int(client.recv(99)) < PORT_OPEN_WAIT_MS / 2
