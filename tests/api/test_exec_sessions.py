"""Tests for exec sessions: authorization, relaying through any node, and the events they record."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated

import httpx
import pytest

from reconciler.api.calls import Query
from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.calls.task_runs import StartTaskRun
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError, UntrustedServerError
from reconciler.api.server.endpoint_definitions import InvalidQueryError
from reconciler.api.server.handlers.exec_sessions import (
    MAX_EVENT_COMMAND_CHARS,
    describe_exec_request,
    parse_exec_request,
)
from reconciler.errors import Malformed
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.executor.rpc.exec_session_frames import (
    CONTROL,
    EXIT_CONNECTION_LOST,
    STDIN,
    STDOUT,
    EofFrame,
    ExitFrame,
    encode_control_frame,
    encode_frame,
)
from reconciler.executor.rpc.messages import (
    AttachRequest,
    CopyInRequest,
    CopyOutRequest,
    ExecRequest,
)
from reconciler.fsm import commands as c
from reconciler.pki.certificates import create_ca
from reconciler.util.secret_masking import build_mask
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import (
    TOKENS,
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    complete_deploy,
    running_cluster,
)


@pytest.fixture
async def two_nodes() -> AsyncIterator[ApiTestCluster]:
    """Yield a cluster whose leader, node-1, runs one replica each of `web` and `api`; node-2 is a
    follower.
    """
    async with running_cluster(2, format=FORMAT) as cluster:
        await complete_deploy(cluster, "service web\nservice api")
        yield cluster


class SessionWithUnknownParameter(OpenExecSession, frozen=True):
    x: Annotated[str, Query("A parameter that the server does not know")] = ""


def make_client(cluster: ApiTestCluster, node: int = 1, token: str = "admin") -> Client:
    return Client([cluster.nodes[node].url], TOKENS.get(token, token))


def find_allocation(cluster: ApiTestCluster, service: str = "web") -> str:
    return next(a.id for a in cluster.nodes[0].state.allocations.values() if a.service == service)


async def test_exec_frames_are_relayed_both_ways_through_a_follower(
    two_nodes: ApiTestCluster,
) -> None:
    alloc = find_allocation(two_nodes)
    big = bytes(range(256)) * 256
    async with (
        make_client(two_nodes) as api_client,
        api_client.open_session(
            OpenExecSession(
                alloc, command=("psql", "my db"), terminal=True, columns=120, env=("A=1", "B=2")
            )
        ) as session,
    ):
        for data in (b"hello", big):
            await session.send(encode_frame(STDIN, data))
            assert await session.receive() == (STDOUT, data)
        await session.send(encode_control_frame(EofFrame()))
        assert await session.receive() == (CONTROL, ExitFrame(7))
        assert await session.receive() is None
    assert two_nodes.exec_peers.requests == [
        (
            "node-1",
            "127.0.0.1:1",
            ExecRequest(
                alloc=alloc,
                command=("psql", "my db"),
                terminal=True,
                columns=120,
                env=("A=1", "B=2"),
            ),
        )
    ]


async def test_exec_over_tls_is_verified_against_the_cluster_ca() -> None:
    tls_cluster = ApiTestCluster(tls=True, format=FORMAT)
    try:
        await tls_cluster.start(2)
        await complete_deploy(tls_cluster)
        node = tls_cluster.nodes[1]
        async with (
            Client([node.url], TOKENS["admin"], tls_cluster.ca.cert_pem) as api_client,
            api_client.open_session(OpenExecSession(find_allocation(tls_cluster))) as session,
        ):
            await session.send(encode_control_frame(EofFrame()))
            assert await session.receive() == (CONTROL, ExitFrame(7))
        other_ca = create_ca().cert_pem
        async with Client([node.url], TOKENS["admin"], other_ca) as api_client:
            with pytest.raises(UntrustedServerError):
                await api_client.open_session(
                    OpenExecSession(find_allocation(tls_cluster))
                ).__aenter__()
    finally:
        await tls_cluster.stop()


async def test_exec_session_survives_loss_of_the_leader(two_nodes: ApiTestCluster) -> None:
    async with (
        make_client(two_nodes) as api_client,
        api_client.open_session(OpenExecSession(find_allocation(two_nodes))) as session,
    ):
        two_nodes.log.leader = None
        await session.send(encode_frame(STDIN, b"still here"))
        assert await session.receive() == (STDOUT, b"still here")


async def test_exec_event_records_user_allocation_and_command_but_not_input(
    two_nodes: ApiTestCluster,
) -> None:
    created = (
        await two_nodes.client().post("/v1/tokens", json={"role": "admin", "name": "ann"})
    ).json()
    async with make_client(two_nodes, token=created["token"]) as api_client:
        async with api_client.open_session(
            OpenExecSession(find_allocation(two_nodes), command=("sh", "-c ls"))
        ) as session:
            await session.send(encode_frame(STDIN, b"typed-secret"))
            await session.receive()
        event = (await api_client.call(ListEvents())).events[-1]
    assert event.data == {
        "phase": "note",
        "kind": "exec",
        "subject": find_allocation(two_nodes),
        "message": "ann: sh '-c ls'",
        "node": "node-1",
    }
    assert b"typed-secret" not in b"".join(two_nodes.log.entries)


async def test_exec_requires_deploy_permission_for_the_service(two_nodes: ApiTestCluster) -> None:
    two_nodes.add_token("read")
    two_nodes.add_token("deploy")
    created = (
        await two_nodes.client().post("/v1/tokens", json={"role": "deploy", "services": ["web"]})
    ).json()
    for token, service, status in (
        ("deploy", "web", 0),
        (created["token"], "web", 0),
        (created["token"], "api", 403),
        ("read", "web", 403),
        ("unknown", "web", 401),
    ):
        async with make_client(two_nodes, token=token) as api_client:
            opening = api_client.open_session(OpenExecSession(find_allocation(two_nodes, service)))
            if status:
                with pytest.raises(RequestRejectedError) as rejected:
                    await opening.__aenter__()
                assert rejected.value.status == status
            else:
                async with opening as session:
                    await session.send(encode_control_frame(EofFrame()))
                    assert await session.receive() == (CONTROL, ExitFrame(7))
    assert len(two_nodes.exec_peers.requests) == 2


async def test_invalid_exec_request_is_rejected_during_the_handshake(
    two_nodes: ApiTestCluster,
) -> None:
    alloc = find_allocation(two_nodes)
    async with make_client(two_nodes) as api_client:
        for call, status, hint in (
            (OpenExecSession("web"), 404, "one of its allocations"),
            (OpenExecSession("nobody"), 404, "mill ps"),
            (OpenExecSession(alloc, columns=0), 422, "from 1 to"),
            (OpenExecSession(alloc, copy="in"), 422, "path"),
            (SessionWithUnknownParameter(alloc, x="0"), 422, "command"),
        ):
            with pytest.raises(RequestRejectedError) as rejected:
                await api_client.open_session(call).__aenter__()
            assert rejected.value.status == status
            assert hint in rejected.value.hint
        ledger = two_nodes.nodes[0].ledger
        await ledger.propose_command(c.SetAllocStatus(alloc=alloc, status="failed", was="healthy"))
        with pytest.raises(RequestRejectedError, match="no longer running") as rejected:
            await api_client.open_session(OpenExecSession(alloc)).__aenter__()
        assert rejected.value.status == 409


async def test_exec_accepts_a_long_command_and_rejects_one_over_the_limit(
    two_nodes: ApiTestCluster,
) -> None:
    script = "SELECT 1;" * 4_000
    async with make_client(two_nodes) as api_client:
        async with api_client.open_session(
            OpenExecSession(find_allocation(two_nodes), command=(script,))
        ) as session:
            await session.send(encode_control_frame(EofFrame()))
            assert await session.receive() == (CONTROL, ExitFrame(7))
        assert two_nodes.exec_peers.requests[0][2] == ExecRequest(
            alloc=find_allocation(two_nodes), command=(script,)
        )
        for argument, reason in ((script * 2, "limit of 60 KB"), ("\udcff", "not valid UTF-8")):
            with pytest.raises(Malformed, match=reason):
                await api_client.open_session(
                    OpenExecSession(find_allocation(two_nodes), command=(argument,))
                ).__aenter__()


async def test_plain_http_request_to_exec_is_426(two_nodes: ApiTestCluster) -> None:
    response = await two_nodes.client(1).get(f"/v1/exec/{find_allocation(two_nodes)}")
    assert (response.status_code, response.headers["upgrade"]) == (426, "websocket")
    assert not two_nodes.exec_peers.requests


async def test_other_endpoints_ignore_the_websocket_upgrade_header(
    two_nodes: ApiTestCluster,
) -> None:
    upgrade_headers = {
        "connection": "Upgrade",
        "upgrade": "websocket",
        "sec-websocket-version": "13",
        "sec-websocket-key": "dGhlIHNhbXBsZSBub25jZQ==",
    }
    response: httpx.Response = await two_nodes.client(1).get(
        "/v1/services", headers=upgrade_headers
    )
    assert response.status_code == 200


async def test_client_disconnect_is_propagated_to_the_container_node(
    two_nodes: ApiTestCluster,
) -> None:
    async with make_client(two_nodes) as api_client:
        async with api_client.open_session(OpenExecSession(find_allocation(two_nodes))) as session:
            await session.send(encode_frame(STDIN, b"x"))
            await session.receive()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not two_nodes.exec_peers.disconnect_count:
                await asyncio.sleep(0.01)


async def test_broken_agent_connection_is_reported_in_the_exit_frame(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.exec_peers.error_message = "the way to node-1 broke: reset"
    async with (
        make_client(two_nodes) as api_client,
        api_client.open_session(OpenExecSession(find_allocation(two_nodes))) as session,
    ):
        assert await session.receive() == (
            CONTROL,
            ExitFrame(EXIT_CONNECTION_LOST, "the way to node-1 broke: reset"),
        )


async def test_relaying_node_reports_its_shutdown_to_exec_clients(
    two_nodes: ApiTestCluster,
) -> None:
    async with (
        make_client(two_nodes) as api_client,
        api_client.open_session(OpenExecSession(find_allocation(two_nodes))) as session,
    ):
        stopping = asyncio.create_task(two_nodes.nodes[1].server.stop())
        assert await session.receive() == (
            CONTROL,
            ExitFrame(
                EXIT_CONNECTION_LOST, "the session was relayed by node-2, which is shutting down"
            ),
        )
        assert await session.receive() is None
        await stopping


async def test_exec_into_privileged_container_requires_admin_role(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.add_token("deploy")
    two_nodes.nodes[0].deploys.privileged.add("web")
    await complete_deploy(two_nodes, "service web")
    alloc = max(
        a.id for a in two_nodes.nodes[0].state.allocations.values() if a.service == "web" and a.live
    )
    async with make_client(two_nodes, token="deploy") as api_client:
        with pytest.raises(RequestRejectedError, match="access to the host") as rejected:
            await api_client.open_session(OpenExecSession(alloc)).__aenter__()
        assert rejected.value.status == 403
        with pytest.raises(RequestRejectedError, match="access to the host"):
            await api_client.call(StartTaskRun(StartTaskRunRequest(service="web", command=("sh",))))
    async with (
        make_client(two_nodes) as api_client,
        api_client.open_session(OpenExecSession(alloc)) as session,
    ):
        await session.send(encode_control_frame(EofFrame()))
        assert await session.receive() == (CONTROL, ExitFrame(7))


def test_exec_query_selects_copy_attach_or_exec_request() -> None:
    assert parse_exec_request("a", {"copy": "in", "path": "/x"}) == CopyInRequest(
        alloc="a", path="/x"
    )
    assert parse_exec_request("a", {"copy": "out", "path": "/x"}) == CopyOutRequest(
        alloc="a", path="/x"
    )
    assert parse_exec_request("a", {"attach": True}) == AttachRequest(alloc="a")
    assert parse_exec_request("a", {}) == ExecRequest(alloc="a", command=())
    for query in (
        {"copy": "in"},
        {"path": "/x"},
        {"copy": "in", "path": "x", "user": "root"},
        {"attach": True, "user": "root"},
    ):
        with pytest.raises(InvalidQueryError):
            parse_exec_request("a", dict(query))


def test_exec_event_message_is_one_line_of_limited_length() -> None:
    assert describe_exec_request(ExecRequest(alloc="a", command=())) == "a shell"
    script = ExecRequest(alloc="a", command=("sh", "-c", "ls\nrm x\x1b[2J"))
    assert describe_exec_request(script) == "sh -c 'ls\\nrm x\\x1b[2J'"
    assert (
        len(describe_exec_request(ExecRequest(alloc="a", command=("x" * 10_000,))))
        == MAX_EVENT_COMMAND_CHARS
    )
    assert (
        describe_exec_request(CopyInRequest(alloc="a", path="/etc/app"))
        == "copies files to /etc/app"
    )


def test_secret_in_an_argument_is_masked_before_it_is_quoted() -> None:
    request = ExecRequest(alloc="a", command=("psql", "-c", "alter role a password 'it's'"))
    assert "it" not in describe_exec_request(request, build_mask(["it's"]))
