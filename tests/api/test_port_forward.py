"""Tests for `mill forward`: permissions, recorded events, and errors reported before it listens."""

from __future__ import annotations

import asyncio
import os
import socket
import sys

import click
import pytest

from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.server.endpoint_definitions import InvalidQueryError
from reconciler.api.server.handlers.exec_sessions import parse_exec_request
from reconciler.cli.commands.port_forward import parse_port_mapping
from reconciler.executor.rpc.exec_session_frames import STDIN, STDOUT, encode_frame
from reconciler.executor.rpc.messages import PortForwardRequest
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy, running_cluster


def find_allocation(cluster: ApiTestCluster, service: str) -> str:
    return next(a.id for a in cluster.nodes[0].state.allocations.values() if a.service == service)


async def run_until_failure(cluster: ApiTestCluster, *args: str) -> str:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "reconciler.cli.main",
        "forward",
        *args,
        env=os.environ | {"MILL_ADDRESS": cluster.nodes[1].url, "MILL_TOKEN": TOKENS["admin"]},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    output, errors = await process.communicate()
    assert process.returncode
    assert not output
    return errors.decode()


async def test_forwarding_needs_the_exec_permission_and_is_recorded() -> None:
    async with running_cluster(2, format=FORMAT) as cluster:
        await complete_deploy(cluster, "service web\nservice api")
        web, follower = find_allocation(cluster, "web"), [cluster.nodes[1].url]

        async def create_token(**body: object) -> str:
            return str((await cluster.client().post("/v1/tokens", json=body)).json()["token"])

        for token in (
            await create_token(role="read"),
            await create_token(role="admin", without=["exec"]),
            await create_token(role="deploy", services=["api"]),
        ):
            async with Client(follower, token) as client:
                with pytest.raises(RequestRejectedError) as rejected:
                    await client.open_session(OpenExecSession(web, port=5432)).__aenter__()
                assert rejected.value.status == 403
        assert not cluster.exec_peers.requests

        token = await create_token(role="deploy", services=["web"], name="ann")
        async with (
            Client(follower, token) as client,
            client.open_session(OpenExecSession(web, port=5432)) as session,
        ):
            await session.send(encode_frame(STDIN, b"query"))
            assert await session.receive() == (STDOUT, b"query")
            assert (await client.call(ListEvents())).events[-1].data[
                "message"
            ] == "ann: forwards port 5432"
        assert [request for *_, request in cluster.exec_peers.requests] == [
            PortForwardRequest(alloc=web, port=5432)
        ]


@pytest.mark.slow
async def test_busy_local_port_is_reported_at_the_start() -> None:
    async with running_cluster(2) as cluster:
        await complete_deploy(cluster, "service web")
        with socket.create_server(("127.0.0.1", 0)) as busy:
            errors = await run_until_failure(cluster, "web", f"{busy.getsockname()[1]}:5432")
        assert "the port is in use" in errors
        assert not cluster.exec_peers.requests


@pytest.mark.slow
async def test_revoked_token_ends_the_command_with_its_error_and_no_traceback() -> None:
    async with running_cluster(1, format=FORMAT) as cluster:
        await complete_deploy(cluster, "service web")
        token = (await cluster.client().post("/v1/tokens", json={"role": "deploy"})).json()
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "reconciler.cli.main", "forward", "web", "0:5432"),
            env=os.environ | {"MILL_ADDRESS": cluster.nodes[0].url, "MILL_TOKEN": token["token"]},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            assert process.stdout is not None
            port = int((await process.stdout.readline()).split()[0].partition(b":")[2])
            assert (await cluster.client().delete(f"/v1/tokens/{token['id']}")).is_success
            with socket.create_connection(("127.0.0.1", port)):
                errors = (await process.communicate())[1].decode()
        finally:
            if process.returncode is None:
                process.kill()
        assert (process.returncode, "Traceback" in errors) == (4, False), errors
        assert "token" in errors


def test_port_cannot_be_combined_with_other_parameters() -> None:
    for other in ({"command": ("sh",)}, {"copy": "in"}, {"attach": True}):
        with pytest.raises(InvalidQueryError):
            parse_exec_request("a", {"port": 80, **other})


def test_ports_are_numbers_and_never_an_address() -> None:
    assert [parse_port_mapping(text) for text in ("15432:5432", "80", "0:80")] == [
        (15432, 5432),
        (80, 80),
        (0, 80),
    ]
    for text in ("", "0", "80:0", "65536:80", "80:", ":80", "127.0.0.1:80:80", "80:db:80"):
        with pytest.raises(click.UsageError):
            parse_port_mapping(text)
