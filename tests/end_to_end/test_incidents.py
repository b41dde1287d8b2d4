"""A short peak, and a connection that must close, on real nodes. The soak runs the whole table."""

from __future__ import annotations

import asyncio
import contextlib

import httpx
import pytest

from reconciler.api.calls.services import ListServices
from tests.end_to_end.conftest import EndToEndCluster, eventually

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

MANIFEST = """
service "web" {
  image = "REG/web:v1"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"
  env { ONE_AT_A_TIME = "1"; WORK_MS = "500" }
  health { path = "/health"; interval = "1s"; timeout = "1s" }
  route "app.example.com" { }
}
"""
VISITORS = 16
"""Each replica then has a queue of 4 s, in which its probes wait too."""


async def test_replica_that_is_added_in_a_peak_only_shares_the_load(
    cluster: EndToEndCluster,
) -> None:
    await cluster.deploy(MANIFEST)
    responses: list[asyncio.Task[httpx.Response]] = []

    async def visit_repeatedly() -> None:
        while True:
            responses.append(asyncio.create_task(visitor.get("/work")))
            await responses[-1]

    url, headers = f"http://127.0.0.1:{cluster.http_port()}", {"host": "app.example.com"}
    async with (
        cluster.client() as client,
        httpx.AsyncClient(base_url=url, headers=headers, timeout=120, trust_env=False) as visitor,
    ):

        async def is_overloaded() -> bool:
            (web,) = (await client.call(ListServices())).services
            return web.replicas.healthy == 0

        visitors = [asyncio.create_task(visit_repeatedly()) for _ in range(VISITORS)]
        try:
            await eventually(is_overloaded)
            sent = len(responses)
            await eventually(lambda: len(responses) > sent + VISITORS)
            async for _ in client.scale("web", 3):
                pass
            first = len(responses)
            await eventually(lambda: len(responses) >= first + VISITORS)
            after_scaling = await asyncio.gather(*responses[first : first + VISITORS])
            earlier = await asyncio.gather(*responses[:first])
        finally:
            for task in visitors:
                task.cancel()
            await asyncio.gather(*visitors, return_exceptions=True)
    await cluster.deploy("", prune=True)
    assert {response.status_code for response in earlier + after_scaling} == {200}
    assert len({response.text for response in after_scaling}) > 1


async def test_connection_that_envoy_has_given_up_ends_with_a_close(
    cluster: EndToEndCluster,
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.http_port())
    with contextlib.closing(writer):
        writer.write(b"POST / HTTP/1.1\r\nhost: unknown.test\r\ncontent-length: 9\r\n\r\n")
        assert await reader.readline() == b"HTTP/1.1 404 Not Found\r\n"
        await reader.read()  # raises after a reset
        assert reader.at_eof()
