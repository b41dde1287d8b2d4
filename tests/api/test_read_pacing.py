"""A burst of API reads does not occupy one iteration of the event loop."""

from __future__ import annotations

import asyncio

from starlette.types import Message

from reconciler.api.server.read_pacing import MAX_READS_PER_ITERATION
from tests.api.cluster import ApiTestCluster


async def test_write_and_other_tasks_run_before_a_burst_of_reads_is_served(
    cluster: ApiTestCluster,
) -> None:
    app = cluster.nodes[0].server.api
    responded: list[str] = []

    async def call(method: str) -> None:
        async def receive() -> Message:
            return {"type": "http.request"}

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                responded.append(method)

        scope = {"type": "http", "method": method, "path": "/healthz", "query_string": b""}
        await app.handle_asgi_connection(
            scope | {"headers": [], "client": ("127.0.0.1", 1)}, receive, send
        )

    calls = asyncio.gather(*map(call, ["GET"] * 300 + ["POST"]))
    while not responded and not calls.done():
        await asyncio.sleep(0)
    assert responded.count("GET") <= MAX_READS_PER_ITERATION
    await calls
    assert responded.index("POST") <= MAX_READS_PER_ITERATION
    assert responded.count("GET") == 300
