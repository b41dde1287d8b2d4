"""gRPC, and with it HTTP/2 from end to end, by a route and by a service's own address."""

from __future__ import annotations

from collections.abc import AsyncIterator

import grpc
import pytest
import pytest_asyncio

from reconciler.edge.table import (
    Cluster,
    EdgeTable,
    Endpoint,
    HostRoutes,
    PathRoute,
    VirtualAddress,
)
from tests.edge.backends import free_port, next_address
from tests.edge.conftest import Served

HOST = "app.example.com"


async def count(request: bytes, context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
    for number in range(int(request)):
        yield str(number).encode()
    context.set_trailing_metadata((("counted", request.decode()),))


async def refuse(_request: bytes, context: grpc.aio.ServicerContext) -> bytes:
    await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not today")


@pytest_asyncio.fixture
async def greeter(served: Served) -> AsyncIterator[VirtualAddress]:
    """A gRPC server behind a route and a virtual address."""
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.Greeter", {
        "Count": grpc.unary_stream_rpc_method_handler(count),
        "Refuse": grpc.unary_unary_rpc_method_handler(refuse),
    }),))
    ip, vip = next_address(), next_address()
    port = server.add_insecure_port(f"{ip}:0")
    await server.start()
    address = VirtualAddress(vip, free_port(vip), "greeter")
    table = EdgeTable(
        (Cluster("greeter", (Endpoint(ip, port),)),), (address,),
        (HostRoutes(HOST, (PathRoute("/", "greeter", protocol="h2c"),)),))
    assert (await served.publish(table)).acked
    yield address
    await server.stop(None)


async def speaks(channel: grpc.aio.Channel) -> None:
    async with channel:
        call = channel.unary_stream("/t.Greeter/Count")(b"3")
        assert [number async for number in call] == [b"0", b"1", b"2"]
        assert ("counted", "3") in tuple(await call.trailing_metadata())
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary("/t.Greeter/Refuse")(b"")
        assert refused.value.code() == grpc.StatusCode.FAILED_PRECONDITION
        assert refused.value.details() == "not today"


async def test_a_route_speaks_grpc_with_and_without_tls(
    served: Served, greeter: VirtualAddress
) -> None:
    authority = (("grpc.default_authority", HOST),)
    where = served.ingress.address
    await speaks(grpc.aio.insecure_channel(f"{where}:{served.ingress.http_port}", authority))
    trusted = grpc.ssl_channel_credentials(served.authority.cert_pem)
    override = (*authority, ("grpc.ssl_target_name_override", HOST))
    await speaks(grpc.aio.secure_channel(
        f"{where}:{served.ingress.https_port}", trusted, override))


async def test_a_service_speaks_grpc_by_its_name(greeter: VirtualAddress) -> None:
    await speaks(grpc.aio.insecure_channel(f"{greeter.ip}:{greeter.port}"))
