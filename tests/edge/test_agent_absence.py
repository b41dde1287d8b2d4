"""A node without its agent fails its health path, but only while another node can take over."""

from __future__ import annotations

import asyncio
import time

import httpx
import pytest

from reconciler.edge.agent_absence import AgentPresence, record_presence, update_marker
from reconciler.edge.envoy.path_matching import HEALTH_PATH
from tests.edge.backends import next_loopback_address
from tests.edge.nodes import EdgeNode, start_web_service
from tests.edge.states import FakeLedger

READY = 200, b'{"ingress": true}'
STALE = 200, b'{"ingress": false}'
WITHOUT_LEADER = 503, b"{}"


@pytest.mark.slow
async def test_health_path_fails_only_while_the_agent_is_away_and_a_peer_is_ready(
    node: EdgeNode, tmp_path
) -> None:
    response = READY

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d Status\r\nconnection: close\r\n\r\n%s" % response)
        writer.close()

    async def get_health(absent_s: float | None = None) -> int:
        if absent_s is not None:
            record_presence(tmp_path, presence, time.monotonic() - absent_s)
        await asyncio.to_thread(update_marker, tmp_path)
        url = f"http://{node.ingress.address}:{node.ingress.http_port}{HEALTH_PATH}"
        return (await client.get(url)).status_code

    backend, state = await start_web_service(next_loopback_address())
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    await node.envoy.wait_until_ready(60)
    async with (
        await asyncio.start_server(respond, "127.0.0.1") as peer,
        httpx.AsyncClient(trust_env=False) as client,
    ):
        url = f"http://127.0.0.1:{peer.sockets[0].getsockname()[1]}"
        presence = AgentPresence(str(node.envoy.directory), "", (url,))
        assert await get_health(absent_s=10) == 200
        assert await get_health(absent_s=35) == 503
        for response in (STALE, WITHOUT_LEADER):
            assert await get_health() == 200, response
        response = READY
        assert await get_health() == 503
        assert await get_health(absent_s=0) == 200
        peer.close()
        assert await get_health(absent_s=35) == 200
    await backend.kill_node()
