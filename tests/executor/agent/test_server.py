"""The agent server accepts only the newest term and only certificates of the cluster's CA."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import grpc
import msgspec
import pytest

from reconciler.api.server.cluster_log_reader import ClusterLogReader
from reconciler.errors import MillError, Unavailable
from reconciler.executor.agent.server import (
    UNLEASED_HEARTBEAT_INTERVAL_S,
    AgentServer,
    LeaderTermStore,
)
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import (
    AGENT_SERVICE,
    SESSION_METHOD,
    AgentReport,
    AgentRequest,
    Heartbeat,
    LogRequest,
    NodeInventory,
    ProbeConfig,
    SessionHello,
    StartRequest,
    decode_report,
    encode,
)
from reconciler.executor.rpc.peer_client import (
    LocalRpcDispatcher,
    PeerClient,
    RpcHandlers,
    RpcMethod,
    build_grpc_handlers,
)
from reconciler.executor.rpc.tls_listener import TlsPeerRelayProtocol
from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.executor.world import (
    ExecutorCluster,
    FakeLogReader,
    Node,
    service,
    virtual_time_world,
    world,
)
from tests.support.wait import wait_until


def _start_request(alloc: str, term: int) -> StartRequest:
    return StartRequest(
        term=term,
        alloc=alloc,
        service="web",
        image="r/web:ok",
        digest="sha256:1",
        address="10.77.1.9",
        probe=ProbeConfig(kind="running"),
    )


def _open_session(
    channel: grpc.aio.Channel,
) -> grpc.aio.StreamStreamCall[AgentRequest, AgentReport]:
    return channel.stream_stream(
        f"/{AGENT_SERVICE}/{SESSION_METHOD}",
        request_serializer=encode,
        response_deserializer=decode_report,
    )()


async def _send_hello(channel: grpc.aio.Channel) -> None:
    call = _open_session(channel)
    await call.write(SessionHello(99, "node-1"))
    await call.read()


def _credentials(w: ExecutorCluster, name: str = "node-1") -> PeerCredentials:
    identity = issue_tls_identity(w.authority, name, ("127.0.0.1",))
    return PeerCredentials(identity.ca_pem, identity.cert_pem, identity.key_pem)


async def _wait_until_started(node: Node, alloc: str) -> None:
    async with asyncio.timeout(30):
        while alloc not in node.runtime.started:
            await asyncio.sleep(0.01)


async def test_logs_are_sent_in_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    timestamp_format = "2026-01-31T12:00:00.00000{}Z"
    log_text = "".join(
        f"{timestamp_format.format(number)} {text}\n"
        for number, text in enumerate(("stdout a\tb", "mill 9 s behind", "stderr c"))
    )
    monkeypatch.setattr(FakeLogReader, "output", log_text.encode())
    async with world(tmp_path, 1) as w:
        logs = ClusterLogReader(PeerClient(w.ledger, _credentials(w)))
        [lines] = [batch async for batch in logs._read_lines("node-1", LogRequest(alloc="web-1"))]
        assert [(line.stream, line.line) for line in lines] == [
            ("stdout", "a\tb"),
            ("mill", "9 s behind"),
            ("stderr", "c"),
        ]


async def test_leader_sends_nothing_in_response_to_heartbeats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default, gRPC follows a received message with a ping that estimates the bandwidth."""
    received: list[bytes] = []
    relay = TlsPeerRelayProtocol.data_received

    def record(connection: TlsPeerRelayProtocol, data: bytes) -> None:
        received.append(data)
        relay(connection, data)

    monkeypatch.setattr(TlsPeerRelayProtocol, "data_received", record)
    monkeypatch.setattr("reconciler.executor.agent.server.HEARTBEAT_INTERVAL_S", 0.2)
    async with world(tmp_path, 1) as w:
        await wait_until(lambda: w.links.get("node-1"), "the connection")
        agent = w.links.get("node-1")
        for number in range(12):
            if number == 2:
                received.clear()
            await wait_until(lambda seen_at=agent.seen_at: agent.seen_at != seen_at, "a heartbeat")
        assert len(received) <= 2  # a keepalive, on a slow machine


@pytest.mark.parametrize(
    ("nodes", "leased", "interval_s"), [(6, False, 2), (7, False, 4), (20, True, 1)]
)
async def test_heartbeats_are_less_frequent_in_large_cluster_unless_they_renew_a_lease(
    tmp_path: Path, nodes: int, leased: bool, interval_s: int
) -> None:
    async with virtual_time_world(tmp_path, nodes) as w:
        node, heartbeat = w.nodes["node-1"], Heartbeat(at_ms=0, number=int(leased))
        server = AgentServer(
            node.name,
            node.supervisor,
            node.images,
            lambda: heartbeat,
            lambda: 0,
            nodes=lambda: w.ledger.state.nodes,
            unleased_interval_s=UNLEASED_HEARTBEAT_INTERVAL_S,
        )
        assert server._interval_after(heartbeat) == interval_s


async def test_node_whose_containerd_hangs_stays_ready_under_a_new_leader(tmp_path: Path) -> None:
    async def hang() -> None:
        await asyncio.Event().wait()

    async with virtual_time_world(tmp_path, 2) as w:
        await w.unlead()
        w.nodes["node-2"].images.list_images = hang
        w.lead()
        await w.links.wait_until(lambda: w.links.get_if_connected("node-2") is not None)
        assert w.ledger.state.nodes["node-2"].status == "ready"


async def test_session_with_older_term_is_rejected(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        await w.unlead()
        node = w.nodes["node-1"]
        async with _credentials(w).create_channel(node.address, "node-1") as channel:
            newer = _open_session(channel)
            await newer.write(SessionHello(9, "node-1"))
            assert isinstance(await newer.read(), NodeInventory)
            older = _open_session(channel)
            await older.write(SessionHello(8, "node-1"))
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await older.read()
        assert caught.value.code() == grpc.StatusCode.FAILED_PRECONDITION


async def test_requests_of_superseded_session_are_ignored(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        await w.unlead()
        node = w.nodes["node-1"]
        async with _credentials(w).create_channel(node.address, "node-1") as channel:
            old, new = _open_session(channel), _open_session(channel)
            await old.write(SessionHello(8, "node-1"))
            assert isinstance(await old.read(), NodeInventory)
            await new.write(SessionHello(9, "node-1"))
            assert isinstance(await new.read(), NodeInventory)
            with contextlib.suppress(
                grpc.aio.AioRpcError, asyncio.InvalidStateError, asyncio.CancelledError
            ):
                await old.write(_start_request("late-000001", 8))  # it may be closed already
            await new.write(_start_request("good-000001", 9))
            await _wait_until_started(node, "good-000001")
        assert "late-000001" not in node.runtime.started


async def test_open_session_ends_at_its_first_request_after_raft_has_seen_a_newer_term(
    tmp_path: Path,
) -> None:
    """The new leader has not connected yet, so only the node's Raft replica knows of it."""
    async with world(tmp_path, 1) as w:
        await w.unlead()
        node = w.nodes["node-1"]
        node.raft_term = 8
        async with _credentials(w).create_channel(node.address, "node-1") as channel:
            session = _open_session(channel)
            await session.write(SessionHello(8, "node-1"))
            await session.write(_start_request("good-000001", 8))
            await _wait_until_started(node, "good-000001")
            node.raft_term = 9
            await session.write(_start_request("late-000001", 8))
            async with asyncio.timeout(30):
                while await session.read() is not grpc.aio.EOF:
                    assert "late-000001" not in node.runtime.started
        assert [report.alloc for report in node.supervisor.list_alloc_reports()] == ["good-000001"]


async def test_session_is_rejected_if_raft_has_seen_a_newer_term(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        await w.unlead()
        node = w.nodes["node-1"]
        node.raft_term = 100
        async with _credentials(w).create_channel(node.address, "node-1") as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="stale leader term 99"):
                await _send_hello(channel)


class _EchoRequest(msgspec.Struct, frozen=True):
    text: str
    term: int = 0


class _EchoResponse(msgspec.Struct, frozen=True):
    text: str


UNARY_RPC = RpcMethod("Once", _EchoRequest, _EchoResponse, streaming=False)
STREAMING_RPC = RpcMethod("Steps", _EchoRequest, _EchoResponse, leader_only=True)
ERRORS = {
    "refused": MillError("no", hint="never"),
    "away": Unavailable("not now"),
    "disk": OSError(28, "No space left on device"),
}


def _echo_or_raise(request: _EchoRequest) -> _EchoResponse:
    if request.text in ERRORS:
        raise ERRORS[request.text]
    return _EchoResponse(request.text)


async def _handle_unary(request: _EchoRequest) -> _EchoResponse:
    return _echo_or_raise(request)


async def _handle_stream(request: _EchoRequest) -> AsyncGenerator[_EchoResponse]:
    yield _EchoResponse("begun")
    yield _echo_or_raise(request)


async def test_local_call_behaves_like_remote_call(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        address = w.nodes["node-1"].address
        rpc_handlers: RpcHandlers = {UNARY_RPC: _handle_unary, STREAMING_RPC: _handle_stream}
        server = grpc.aio.server()
        rejections: dict[int, str] = {3: "term 3 is over"}

        async def check(context: grpc.aio.ServicerContext[Any, Any], term: int) -> None:
            if term in rejections:
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, rejections[term])

        server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler(
                    AGENT_SERVICE, build_grpc_handlers(rpc_handlers, check, lambda _: "node-1")
                ),
            )
        )
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()

        class Plain(PeerCredentials):
            def create_channel(self, _address: str, _node: str, **_: bool) -> grpc.aio.Channel:
                return grpc.aio.insecure_channel(f"127.0.0.1:{port}")

        remote, local = Plain(b"", b"", b""), Plain(b"", b"", b"")
        local.local = LocalRpcDispatcher(
            "node-1", rpc_handlers, lambda term: rejections.get(term, "")
        )

        async def call_and_describe(
            credentials: PeerCredentials,
            call: RpcMethod[_EchoRequest, _EchoResponse],
            request: _EchoRequest,
        ) -> str:
            peers, results = PeerClient(w.ledger, credentials), []
            try:
                if call is UNARY_RPC:
                    results.append((await peers.call("node-1", call, request)).text)
                else:
                    async for response in peers.call_streaming("node-1", call, request, address):
                        results.append(response.text)
            except MillError as error:
                results.append(f"{type(error).__name__}: {error}")
            return "; ".join(results)

        for call in (UNARY_RPC, STREAMING_RPC):
            for request in (
                _EchoRequest("this"),
                _EchoRequest("this", 3),
                *map(_EchoRequest, ERRORS),
            ):
                assert await call_and_describe(local, call, request) == await call_and_describe(
                    remote, call, request
                )
        await server.stop(0)


async def test_certificate_of_another_ca_is_rejected(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        node = w.nodes["node-1"]
        foreign_identity = issue_tls_identity(create_ca(), "node-1", ("127.0.0.1",))
        trusted = _credentials(w)
        forged = PeerCredentials(trusted.ca, foreign_identity.cert_pem, foreign_identity.key_pem)
        async with forged.create_channel(node.address, "node-1") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await _send_hello(channel)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_client_rejects_certificate_of_wrong_node(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        node = w.nodes["node-1"]
        async with _credentials(w).create_channel(node.address, "node-7") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await _send_hello(channel)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_repeated_start_request_starts_nothing(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as w:
        await w.has_ended(await w.deploy(service("web")))
        node = w.nodes["node-1"]
        (alloc,) = node.runtime.started
        assert node.server is not None
        await w.unlead()
        async with _credentials(w).create_channel(node.address, "node-1") as channel:
            call = _open_session(channel)
            await call.write(SessionHello(99, "node-1"))
            assert isinstance(await call.read(), NodeInventory)
            request = node.runtime.running[alloc]
            await call.write(request)
            await call.write(_start_request("next-000001", 99))
            await _wait_until_started(node, "next-000001")
        assert node.runtime.started == [alloc, "next-000001"]


def test_term_store_persists_term_and_tolerates_disk_errors(tmp_path: Path) -> None:
    LeaderTermStore(tmp_path / "agent.term", timeout_s=None).save(16)
    store = LeaderTermStore(tmp_path / "agent.term")
    assert store.load() == 16
    (tmp_path / "agent.term").write_text("garbage")
    assert store.load() == 0
    unwritable = LeaderTermStore(tmp_path / "not-there" / "agent.term")
    unwritable.save(17)  # a failed write must not stop the agent
    assert unwritable.load() == 0


async def test_agent_connection_ignores_proxy_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, 1) as w:
        credentials = _credentials(w)
    first_bytes: asyncio.Queue[bytes] = asyncio.Queue()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        first_bytes.put_nowait(await reader.read(8))
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        for name in ("grpc_proxy", "https_proxy", "http_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{port}")
        monkeypatch.delenv("no_proxy", raising=False)
        async with credentials.create_channel(f"127.0.0.1:{port}", "node-1") as channel:
            call = _open_session(channel)
            received = await asyncio.wait_for(first_bytes.get(), 30)
            call.cancel()
    assert received[:2] == b"\x16\x03", "a TLS handshake, where a proxy would be told CONNECT"
