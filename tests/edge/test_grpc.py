"""Tests of gRPC (end-to-end HTTP/2) through a route and through a virtual address."""

from __future__ import annotations

from collections.abc import AsyncIterator

import grpc
import pytest
import pytest_asyncio

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
)
from tests.edge.backends import free_port, next_loopback_address
from tests.edge.conftest import EnvoyHarness

HOST = "app.example.com"


async def stream_count(request: bytes, context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
    for number in range(int(request)):
        yield str(number).encode()
    context.set_trailing_metadata((("counted", request.decode()),))


async def abort_call(_request: bytes, context: grpc.aio.ServicerContext) -> bytes:
    await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not today")


@pytest_asyncio.fixture
async def greeter(harness: EnvoyHarness) -> AsyncIterator[VirtualAddress]:
    """Run a gRPC server behind a route and a virtual address."""
    server = grpc.aio.server()
    server.add_generic_rpc_handlers(
        (
            grpc.method_handlers_generic_handler(
                "t.Greeter",
                {
                    "Count": grpc.unary_stream_rpc_method_handler(stream_count),
                    "Refuse": grpc.unary_unary_rpc_method_handler(abort_call),
                },
            ),
        )
    )
    ip, vip = next_loopback_address(), next_loopback_address()
    port = server.add_insecure_port(f"{ip}:0")
    await server.start()
    address = VirtualAddress(vip, free_port(vip), "greeter")
    table = EdgeRoutingTable(
        (UpstreamCluster("greeter", (UpstreamEndpoint(ip, port),)),),
        (address,),
        (HostRoutes(HOST, (PathRoute("/", "greeter", protocol="h2c"),)),),
    )
    assert (await harness.publish(table)).acked
    yield address
    await server.stop(None)


async def assert_grpc_works(channel: grpc.aio.Channel) -> None:
    async with channel:
        call = channel.unary_stream("/t.Greeter/Count")(b"3")
        assert [number async for number in call] == [b"0", b"1", b"2"]
        assert ("counted", "3") in tuple(await call.trailing_metadata())
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary("/t.Greeter/Refuse")(b"")
        assert caught.value.code() == grpc.StatusCode.FAILED_PRECONDITION
        assert caught.value.details() == "not today"


async def test_grpc_works_through_route_with_and_without_tls(
    harness: EnvoyHarness, greeter: VirtualAddress
) -> None:
    authority = (("grpc.default_authority", HOST),)
    address = harness.ingress.address
    await assert_grpc_works(
        grpc.aio.insecure_channel(f"{address}:{harness.ingress.http_port}", authority)
    )
    credentials = grpc.ssl_channel_credentials(harness.authority.cert_pem)
    override = (*authority, ("grpc.ssl_target_name_override", HOST))
    await assert_grpc_works(
        grpc.aio.secure_channel(f"{address}:{harness.ingress.https_port}", credentials, override)
    )


async def test_grpc_works_through_virtual_address(greeter: VirtualAddress) -> None:
    await assert_grpc_works(grpc.aio.insecure_channel(f"{greeter.ip}:{greeter.port}"))
