"""`mill forward` to real containers, through a follower that does not run them."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal

import httpx
import pytest

from reconciler.api.calls.services import ShowService
from reconciler.api.calls.tokens import CreateToken, RevokeToken
from reconciler.api.types.tokens import CreateTokenRequest
from tests.end_to_end.conftest import EndToEndCluster
from tests.end_to_end.port_forward import push_busybox, run_forward

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

ECHO, DIGEST, ON_LOCALHOST, ON_OWN_ADDRESS, CLOSED = 7000, 7001, 7002, 7003, 7004
MANIFEST = """
service "box" {
  image = "REG/busybox:v1"; cpu = 0.5; memory = "64M"; port = 7000
  command = ["sh", "-c", <<-EOT
    trap exit TERM # version 1
    busybox httpd -p 127.0.0.1:7002
    busybox httpd -p $(busybox ip -o -4 addr | busybox awk -F '[ /]+' '$2 != "lo" {print $4}'):7003
    busybox nc -ll -p 7001 -e busybox sha256sum &
    busybox nc -ll -p 7000 -e busybox cat &
    wait
  EOT
  ]
}
"""
MAX_BUFFERED_BYTES = 200 << 20
"""The kernel's and gRPC's buffers along both directions add up to much less."""


async def exchange(port: int, data: bytes) -> bytes:
    """Send `data`, half-close, and return the whole response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        writer.write(data)
        writer.write_eof()
        return await reader.read()


async def check_stalled_reader(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        chunk, chunks = os.urandom(1 << 20), 0
        with contextlib.suppress(TimeoutError):
            while True:
                writer.write(chunk)
                chunks += 1
                assert chunks * len(chunk) < MAX_BUFFERED_BYTES, "the sender is never slowed"
                await asyncio.wait_for(writer.drain(), 1.0)
        assert await exchange(port, b"another connection") == b"another connection"
        writer.write_eof()
        for _ in range(chunks):
            assert await reader.readexactly(len(chunk)) == chunk
        assert await reader.read() == b""


async def test_connections_reach_the_container_through_a_follower(cluster: EndToEndCluster) -> None:
    push_busybox(cluster.registry)
    steps = await cluster.deploy(MANIFEST)
    assert steps[-1][0] == "done", steps[-1]
    async with cluster.client() as client:
        service = await client.call(ShowService("box"))
        token = await client.call(
            CreateToken(CreateTokenRequest(role="deploy", services=("box",), name="ann"))
        )
    assert service.port == ECHO
    excluded = (service.allocations[0].node, await cluster.leader())
    address = cluster.dev.api_url(
        next(name for name in cluster.dev.node_names if name not in excluded)
    )

    def forward(
        port: int,
    ) -> contextlib.AbstractAsyncContextManager[tuple[asyncio.subprocess.Process, int]]:
        return run_forward(address, token.token, "box", f"0:{port}")

    async with forward(DIGEST) as (process, port):  # responds only after the half-close
        data = os.urandom(10 << 20)
        assert (await exchange(port, data)).split()[0].decode() == hashlib.sha256(data).hexdigest()
        process.send_signal(signal.SIGINT)
        assert await process.wait() == 130
    for remote in (ON_LOCALHOST, ON_OWN_ADDRESS):
        async with forward(remote) as (_, port):
            assert b"404 Not Found" in await exchange(port, b"GET /none HTTP/1.0\r\n\r\n")
    async with forward(CLOSED) as (process, port):
        with pytest.raises(ConnectionResetError):
            await exchange(port, b"")
        assert process.stderr is not None
        assert b"connection refused" in await process.stderr.readline()

    async with forward(ECHO) as (process, port):
        await check_stalled_reader(port)

        steps = await cluster.deploy(MANIFEST.replace("version 1", "version 2"))
        assert steps[-1][0] == "done", steps[-1]
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(b"after the deploy\n")
            assert await reader.readline() == b"after the deploy\n"
            assert process.stdout is not None
            (before,) = service.allocations
            assert before.id.encode() not in await process.stdout.readline()

            async with cluster.client() as client:
                await client.call(RevokeToken(token.id))
            with pytest.raises(ConnectionResetError):
                await reader.read()
        with pytest.raises(OSError):  # noqa: PT011  the reset may hit any of its calls
            await exchange(port, b"")
        assert b"this token was revoked" in (await process.communicate())[1]
        assert process.returncode not in (0, None)

    async with httpx.AsyncClient(trust_env=False, verify=False) as http:
        audit = await http.get(
            f"{address}/v1/audit", headers={"Authorization": f"Bearer {cluster.bootstrap.token}"}
        )
    assert ("ann", before.id, f"forwards port {DIGEST}") in {
        (call.get("by"), call.get("name"), call.get("detail")) for call in audit.json()["calls"]
    }
