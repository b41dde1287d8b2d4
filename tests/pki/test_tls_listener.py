"""The agent's TLS listener: data is relayed intact, and invalid or slow clients
are disconnected.
"""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import ssl
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from reconciler.executor.leader.nodes.ca import AgentRejectedError, fetch_cluster_key
from reconciler.executor.rpc import tls_listener
from reconciler.executor.rpc.tls_listener import MutualTlsListener, create_server_context
from reconciler.net import connection_acceptor as acceptor
from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.pki.cluster import HOST, PkiCluster, closing_sockets
from tests.pki.flood import GARBAGE, tls_client_hello
from tests.support.ports import free_port
from tests.support.wait import wait_until

CA = create_ca()
NODE = issue_tls_identity(CA, "node-1", (HOST,))


class EchoListener:
    """A TLS listener in front of an echo server."""

    def __init__(self, directory: Path) -> None:
        self.allowed_names = {"node-1", "node-2"}
        self.listener = MutualTlsListener(
            lambda name: name in self.allowed_names, lambda: ["127.0.0.9"]
        )
        self.port = free_port()
        self.path = directory / "behind.sock"
        self.talks = 0
        self.peers: list[str] = []
        self.server: asyncio.Server | None = None

    async def start(self) -> None:
        self.server = await asyncio.start_unix_server(self._serve, self.path)
        self.listener.set_certificate(NODE.ca_pem, NODE.cert_pem, NODE.key_pem)
        self.listener.open(f"{HOST}:{self.port}", self.path)

    @property
    def acceptor(self) -> acceptor.ConnectionAcceptor:
        assert self.listener._acceptor is not None
        return self.listener._acceptor

    @property
    def unauthenticated(self) -> list[acceptor.PendingConnection]:
        """The connections that have not completed their handshake, in arrival order."""
        return [*self.acceptor._pending, *self.acceptor._handshakes]

    async def stop(self) -> None:
        await self.listener.close()
        assert self.server is not None
        self.server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = writer.get_extra_info("peername")
        self.peers.append(self.listener.peer_name(f"unix-abstract:{peer[1:].decode()}"))
        try:
            while chunk := await reader.read(65_536):
                writer.write(chunk)
                await writer.drain()
        finally:
            writer.transport.abort()

    async def dial(
        self, name: str = "node-2", ca: object = CA
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        identity = issue_tls_identity(ca, name, (HOST,))
        context = ssl.create_default_context(cadata=NODE.ca_pem.decode())
        context.set_alpn_protocols(["h2"])
        pem_path = self.path.with_name(f"{name}.pem")
        pem_path.write_bytes(identity.cert_pem + identity.key_pem)
        context.load_cert_chain(pem_path)
        return await asyncio.open_connection(HOST, self.port, ssl=context, server_hostname="node-1")


@pytest.fixture
async def echo(tmp_path: Path) -> AsyncIterator[EchoListener]:
    fixture, failed = EchoListener(tmp_path), list[object]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failed.append(context))
    await fixture.start()
    yield fixture
    await fixture.stop()
    assert not failed


def connect_plain(port: int, source: str = "127.0.0.2") -> socket.socket:
    return socket.create_connection((HOST, port), 10, (source, 0))


@pytest.mark.slow
async def test_data_is_relayed_in_order_to_slow_reader(echo: EchoListener) -> None:
    reader, writer = await echo.dial()
    sent = os.urandom(1 << 20) * 24

    async def send() -> None:
        for offset in range(0, len(sent), 1 << 20):
            writer.write(sent[offset : offset + (1 << 20)])
            await writer.drain()

    sending = asyncio.create_task(send())
    received = bytearray()
    async with asyncio.timeout(60):
        while len(received) < len(sent):
            chunk = await reader.read(30_000)
            assert chunk
            received += chunk
            await asyncio.sleep(0)
    assert received == sent
    await sending
    assert echo.peers == ["node-2"]
    writer.transport.abort()


async def test_peer_that_does_not_read_gets_backpressure(echo: EchoListener) -> None:
    """The server echoes; a peer that sends and never reads is stopped by full buffers."""
    _, writer = await echo.dial()
    before = _rss_mib()

    async def send() -> None:
        for _ in range(400):
            writer.write(bytes(1 << 20))
            await writer.drain()

    sending = asyncio.create_task(send())
    assert not (await asyncio.wait({sending}, timeout=3.0))[0]
    sending.cancel()
    assert _rss_mib() - before < 100
    writer.transport.abort()


def _rss_mib() -> int:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") >> 20


async def test_closing_either_side_closes_the_other(echo: EchoListener) -> None:
    _, writer = await echo.dial()
    await wait_until(lambda: echo.peers, "the peer to connect")
    writer.transport.abort()
    await wait_until(lambda: not echo.listener._peers, "it is gone")
    reader, writer = await echo.dial()
    await wait_until(lambda: echo.listener._peers, "it is in again")
    echo.allowed_names.clear()
    async with asyncio.timeout(30):
        assert await reader.read() == b""
    writer.transport.abort()


async def test_graceful_close_releases_the_connection(
    echo: EchoListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_listener, "LINGER_TIMEOUT_S", 0.0)
    for number in range(1, 4):
        _, writer = await echo.dial()
        await wait_until(lambda number=number: len(echo.peers) == number, "the peer to connect")
        writer.close()
        await wait_until(lambda: not echo.listener._peers, "it is gone")


@pytest.mark.parametrize("case", ["garbage", "huge record", "empty record", "pickle", "TLS alert"])
async def test_data_other_than_tls_hello_is_closed_immediately(
    echo: EchoListener, case: str
) -> None:
    sent = {
        "garbage": GARBAGE,
        "huge record": b"\x16\x03\x01\xff\xff" + bytes(100),
        "empty record": b"\x16\x03\x01\x00\x00",
        "pickle": b"\x80\x04\x95",
        "TLS alert": b"\x15\x03\x01\x00\x02\x01\x00",
    }[case]
    with closing_sockets([connect_plain(echo.port)]) as (client,):
        client.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(client, sent)
        async with asyncio.timeout(acceptor.HANDSHAKE_TIMEOUT_S - 1):  # shorter than any timeout
            assert await _wait_until_closed(client)


async def _wait_until_closed(client: socket.socket) -> bool:
    loop = asyncio.get_running_loop()
    try:
        while await loop.sock_recv(client, 4096):
            pass
    except ConnectionError:
        pass
    return True


@pytest.mark.parametrize(
    "begin", [b"", tls_client_hello()[:50], tls_client_hello()], ids=["silent", "half", "hello"]
)
async def test_unfinished_handshake_times_out(
    echo: EchoListener, begin: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_S", 0.5)
    with closing_sockets([connect_plain(echo.port)]) as (client,):
        client.setblocking(False)
        await asyncio.get_running_loop().sock_sendall(client, begin)
        await wait_until(lambda: echo.unauthenticated, "the connection to be accepted")
        async with asyncio.timeout(60):
            assert await _wait_until_closed(client)
        assert not echo.unauthenticated


async def test_trickled_bytes_do_not_extend_handshake_timeout(
    echo: EchoListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_S", 1.0)
    loop = asyncio.get_running_loop()
    with closing_sockets([connect_plain(echo.port)]) as (client,):
        client.setblocking(False)
        closed = asyncio.create_task(_wait_until_closed(client))
        started = loop.time()
        for byte in tls_client_hello():
            try:
                await loop.sock_sendall(client, bytes([byte]))
            except OSError:
                break
            if (await asyncio.wait({closed}, timeout=0.05))[0]:
                break
        assert loop.time() - started >= 0.9  # closed by the timeout, not because of its data
        async with asyncio.timeout(1):
            assert await closed


@pytest.mark.slow
async def test_full_listener_evicts_unknown_addresses_but_not_nodes(echo: EchoListener) -> None:
    node_client = connect_plain(echo.port, "127.0.0.9")
    await wait_until(lambda: echo.unauthenticated, "the connection to be accepted")
    clients = [
        await asyncio.to_thread(connect_plain, echo.port)
        for _ in range(2 * tls_listener.MAX_UNAUTHENTICATED_CONNECTIONS)
    ]
    with closing_sockets([node_client, *clients]):
        await wait_until(
            lambda: echo.listener._rejected_count or echo.listener._last_rejection, "refusals"
        )
        await wait_until(
            lambda: len(echo.unauthenticated) == tls_listener.MAX_UNAUTHENTICATED_CONNECTIONS,
            "the listener to be full",
        )
        assert next(iter(echo.unauthenticated)).source_ip == "127.0.0.9"
        # A node can still connect.
        async with asyncio.timeout(30):
            reader, writer = await echo.dial()
            writer.write(b"hello")
            assert await reader.readexactly(5) == b"hello"
        writer.transport.abort()


@pytest.fixture
def low_file_limit() -> Iterator[None]:
    """Limit the process to about 40 more file descriptors."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(map(int, os.listdir("/proc/self/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 40, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


async def test_listener_pauses_and_resumes_after_running_out_of_descriptors(
    echo: EchoListener, low_file_limit: None
) -> None:
    clients: list[socket.socket] = []
    with closing_sockets(clients):
        try:
            while True:
                clients.append(connect_plain(echo.port))
        except OSError:
            pass
        echo.acceptor._accept()  # with no descriptor left it must neither raise nor spin
    async with asyncio.timeout(60):
        while True:
            try:
                reader, writer = await echo.dial()
                break
            except OSError:
                await asyncio.sleep(0.1)
        writer.write(b"again")
        assert await reader.readexactly(5) == b"again"
    writer.transport.abort()


async def test_connections_per_node_are_limited(
    echo: EchoListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_listener, "MAX_CONNECTIONS_PER_NODE", 2)
    connections = [await echo.dial() for _ in range(2)]
    await wait_until(lambda: len(echo.peers) == 2, "both are in")
    reader, writer = await echo.dial()
    async with asyncio.timeout(30):
        assert await reader.read() == b""
    other = await echo.dial("node-1")
    other[1].write(b"x")
    assert await other[0].readexactly(1) == b"x"
    for _, conn_writer in (*connections, other, (reader, writer)):
        conn_writer.transport.abort()


async def test_stale_socket_file_does_not_prevent_start(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(tmp_path / "agent.sock"))
    cluster = PkiCluster(tmp_path)
    agent = await cluster.update("node-1")
    await agent.server.stop()
    identity = agent.identity.identity
    await agent.server.start(
        agent.address, identity.ca_pem, identity.cert_pem, identity.key_pem, tmp_path / "agent.sock"
    )
    try:
        # An application-level rejection proves that the request arrived.
        with pytest.raises(AgentRejectedError):
            await fetch_cluster_key(agent.address, "node-1", agent.credentials)
    finally:
        await agent.server.stop()


def test_listener_requires_tls_1_3_and_client_certificate() -> None:
    context = create_server_context(NODE.ca_pem, NODE.cert_pem, NODE.key_pem)
    assert context.minimum_version == ssl.TLSVersion.TLSv1_3
    assert context.verify_mode == ssl.CERT_REQUIRED
