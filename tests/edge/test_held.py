"""While a service is between its old containers and its new ones, whoever asks waits."""

from __future__ import annotations

import asyncio
import time

import httpx
from msgspec.structs import replace

from reconciler.edge.table import (
    Cluster,
    EdgeTable,
    Endpoint,
    HostRoutes,
    PathRoute,
    VirtualAddress,
)
from tests.edge.backends import Backend, free_port, next_address
from tests.edge.conftest import Served
from tests.edge.test_ingress import cluster

HOST = "app.example.com"
HOSTS = (HostRoutes(HOST, (PathRoute("/now", "db"), PathRoute("/", "db", patient=True))),)


async def waits(served: Served, *asked: asyncio.Task[object]) -> None:
    """All of them still do when a request gives up that has only the usual patience."""
    assert (await served.get(HOST, "/now")).status_code == 503
    assert not [one.result() for one in asked if one.done()]


async def test_requests_and_connections_wait_for_the_new_containers(served: Served) -> None:
    old, new = await Backend("db").start(), await Backend("db").start()
    vip = next_address()
    address = VirtualAddress(vip, free_port(vip), "db")
    before = EdgeTable((cluster(old),), (address,), HOSTS)
    # The last requests to the old one are still under way.
    between = replace(before, clusters=(
        Cluster("db", (Endpoint(old.address, old.port, draining=True),), held=True),))
    after = replace(before, clusters=(replace(cluster(new), held=True),))
    url = f"http://{served.ingress.address}:{served.ingress.http_port}/"
    limits = httpx.Limits(max_connections=None)
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30, limits=limits) as web:
        try:
            assert (await served.publish(before)).acked
            assert (await served.get(HOST)).status_code == 200
            assert (await served.publish(between)).acked
            await old.kill()
            asked = [asyncio.create_task(web.request(
                method, url, headers={"host": HOST}, content=b"x" * 1000))
                for method in ("GET", "POST") * 15]
            connected = asyncio.create_task(_ask(address))
            await waits(served, *asked, connected)
            gone = replace(before, clusters=(Cluster("db", held=True),))
            assert (await served.publish(gone)).acked
            await waits(served, *asked, connected)
            assert (await served.publish(after)).acked
            assert {one.status_code for one in await asyncio.gather(*asked)} == {200}
            assert b" 200 " in await connected
        finally:
            await old.kill()
            await new.kill()


async def _ask(address: VirtualAddress) -> bytes:
    reader, writer = await asyncio.open_connection(address.ip, address.port)
    writer.write(b"GET / HTTP/1.1\r\nhost: db\r\n\r\n")
    line = await reader.readline()
    writer.close()
    return line


async def test_who_waits_for_too_long_is_told(served: Served) -> None:
    assert (await served.publish(EdgeTable((Cluster("db", held=True),), (), HOSTS))).acked
    began = time.monotonic()
    response = await served.get(HOST)
    assert response.status_code == 503
    assert time.monotonic() - began > 3


async def test_requests_wait_where_what_serves_falls_and_others_stand_by(served: Served) -> None:
    """As after a switch that is watched: no answer is 503 before the old ones are back."""
    old, new = await Backend("db").start(), await Backend("db").start()
    standby = Endpoint(old.address, old.port, draining=True)
    serves = Endpoint(new.address, new.port)
    table = EdgeTable((Cluster("db", tuple(sorted((standby, serves))), held=True),), (), HOSTS)
    back = replace(table, clusters=(Cluster("db", (replace(standby, draining=False),)),))
    try:
        assert (await served.publish(table)).acked
        for _ in range(20):
            assert (await served.get(HOST)).status_code == 200
        assert (new.served, old.served) == (20, 0)
        await new.kill()
        asked = [asyncio.create_task(served.get(HOST)) for _ in range(20)]
        await waits(served, *asked)
        assert (await served.publish(back)).acked
        assert {one.status_code for one in await asyncio.gather(*asked)} == {200}
    finally:
        await old.kill()
        await new.kill()
