"""The Raft port's handling of non-members and of members that misbehave."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import pickle
import resource
import socket
import ssl
import struct
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from reconciler.raft import messages
from reconciler.raft import transport as transport_module
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.settings_and_members import Membership, RaftTimings
from reconciler.raft.socket_poller import EpollPoller
from reconciler.raft.transport import TlsTransport
from tests.pki.flood import tls_client_hello
from tests.raft.applied import wait_applied
from tests.raft.certificates import ThrowawayCa
from tests.raft.cluster import TIMEOUT_S, ReplicaCluster, running_cluster
from tests.support.wait import wait_until

LENGTH = struct.Struct("<I")
PICKLE = pickle.dumps({"type": "append_entries"})


class TransportTarget:
    """Two running members of three. The test holds the third member's certificate."""

    def __init__(self, cluster: ReplicaCluster, leader: RaftReplica) -> None:
        self.cluster, self.leader = cluster, leader
        me = leader._settings.me
        self.address = (me.host, me.port)
        self.stolen = cluster.ca.issue("node-3")

    async def closes_connection(
        self, send: bytes, tls: ssl.SSLContext | None, *, member: bool = False
    ) -> bool:
        """Return True if the node closes a connection that sends `send`, without responding.

        If `member` is set, data is tolerated, because a leader may already have sent messages.
        """
        try:
            async with asyncio.timeout(30):
                reader, writer = await asyncio.open_connection(*self.address, ssl=tls)
                try:
                    writer.write(send)
                    await writer.drain()
                    return await reader.read() == b"" or member
                finally:
                    writer.transport.abort()
        except TimeoutError:  # a subclass of OSError
            return False
        except OSError, ssl.SSLError:
            return True


@pytest.fixture
async def target(tmp_path: Path) -> AsyncIterator[TransportTarget]:
    cluster = ReplicaCluster(tmp_path, 3)
    try:
        await cluster.start("node-1", "node-2")
        yield TransportTarget(cluster, await cluster.wait_for_leader())
    finally:
        await cluster.stop()


def client_context(ca: ThrowawayCa, files: tuple[Path, Path] | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(ca.file)
    if files is not None:
        context.load_cert_chain(*files)
    return context


async def is_still_leader(target: TransportTarget, term: int) -> bool:
    await target.leader.propose(b"still here")
    return target.leader.term == term and target.leader.is_leader


@pytest.mark.parametrize("peer_kind", ["nobody", "another CA", "not a member", "TLS 1.2"])
async def test_unauthenticated_peer_is_closed_before_its_message_is_read(
    target: TransportTarget, peer_kind: str
) -> None:
    ca, term = target.cluster.ca, target.leader.term
    match peer_kind:
        case "nobody":
            context = client_context(ca, None)
        case "another CA":
            evil = ThrowawayCa(target.cluster.directory, "evil")
            context = client_context(ca, evil.issue("node-3", "evil-node-3"))
        case "not a member":
            context = client_context(ca, ca.issue("node-9"))
        case _:
            context = client_context(ca, target.stolen)
            context.maximum_version = ssl.TLSVersion.TLSv1_2
    vote = messages.encode_raft_message(messages.RequestVote(999, 999, 999))
    assert await target.closes_connection(LENGTH.pack(len(vote)) + vote, context)
    assert await is_still_leader(target, term)


async def test_node_sends_nothing_to_server_with_wrong_member_name(target: TransportTarget) -> None:
    """The server at a member's address must have that member's certificate."""
    impostor = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    impostor.load_cert_chain(*target.cluster.ca.issue("node-2", "stolen-node-2"))
    impostor.load_verify_locations(target.cluster.ca.file)
    impostor.verify_mode = ssl.CERT_REQUIRED
    closed = asyncio.Event()
    received = bytearray()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            received.extend(await reader.read())
        writer.transport.abort()
        closed.set()

    # node-3 dials the others, so the test runs a node-3 whose node-1 is somewhere else.
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=impostor)
    port = server.sockets[0].getsockname()[1]
    cluster = target.cluster
    me = cluster.members[2]
    wrong = (type(me)("node-1", "127.0.0.1", port), cluster.members[1], me)
    original, cluster.members = cluster.members, wrong
    try:
        await cluster.start("node-3")
        async with asyncio.timeout(30):
            await closed.wait()
    finally:
        await cluster.stop("node-3")
        cluster.members = original
        server.close()
    assert received == b""


GARBAGE = {
    "2 GiB": LENGTH.pack(1 << 31),
    "one over": LENGTH.pack(messages.MAX_FRAME_BYTES + 1),
    "empty": LENGTH.pack(0),
    "no msgpack": LENGTH.pack(4) + b"\xc1\xc1\xc1\xc1",
    "too short": LENGTH.pack(3) + b"\x93\x01\x02",
    "a pickle": LENGTH.pack(len(PICKLE)) + PICKLE,
    "no such kind": LENGTH.pack(5) + b"\x94\x63\x01\x02\x03",
    "a negative term": LENGTH.pack(5) + b"\x94\x01\xff\x02\x03",
}


async def test_member_that_sends_garbage_is_disconnected(target: TransportTarget) -> None:
    term = target.leader.term
    context = client_context(target.cluster.ca, target.stolen)
    for case, sent in GARBAGE.items():
        assert await target.closes_connection(sent, context, member=True), case
        assert await is_still_leader(target, term), case


async def test_entries_out_of_order_are_rejected(target: TransportTarget) -> None:
    term = target.leader.term
    entries = [messages.RaftEntry(b"\0x", 7, term), messages.RaftEntry(b"\0y", 9, term)]
    message = messages.encode_raft_message(messages.AppendEntries(term, 1, 0, 6, term, entries))
    follower = target.cluster.followers()[0]._settings.me
    target.address = (follower.host, follower.port)
    context = client_context(target.cluster.ca, target.stolen)
    assert await target.closes_connection(LENGTH.pack(len(message)) + message, context, member=True)
    assert await is_still_leader(target, term)


async def test_plaintext_connection_is_closed(target: TransportTarget) -> None:
    term = target.leader.term
    assert await target.closes_connection(b"GET / HTTP/1.1\r\n\r\n" * 10, None)
    assert await is_still_leader(target, term)


async def test_hundreds_of_idle_connections_do_not_disrupt_leader(target: TransportTarget) -> None:
    term = target.leader.term
    with contextlib.ExitStack() as stack:
        for _ in range(300):
            sock = stack.enter_context(socket.socket())
            sock.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                sock.connect(target.address)
        for _ in range(20):
            assert await is_still_leader(target, term)
        # A member that was down can still connect.
        await target.cluster.start("node-3")
        index, _ = await target.leader.propose(b"and you?")
        await wait_applied(target.cluster.replicas["node-3"], index, 30.0)


def test_handshakes_per_tick_are_limited_by_time_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Members' messages wait during handshakes, so each tick has a budget. Here it allows one
    handshake.
    """
    monkeypatch.setattr(transport_module, "HANDSHAKE_BUDGET_S", 0.0)
    cluster = ReplicaCluster(tmp_path, 2)
    poller = EpollPoller()
    transport = TlsTransport(cluster.settings("node-1"), poller)
    transport.tryGetReady()
    me = cluster.settings("node-1").me
    with contextlib.ExitStack() as stack:
        for _ in range(8):
            sock = stack.enter_context(socket.create_connection((me.host, me.port)))
            sock.sendall(tls_client_hello())
        answered_counts, stop_at = [0], time.monotonic() + TIMEOUT_S
        while answered_counts[-1] < 8 and time.monotonic() < stop_at:
            poller.poll(0.05)
            transport.tick()
            answered_counts.append(
                sum(conn.is_handshake_answered for conn in transport._unauthenticated)
            )
    transport.destroy()
    poller.close()
    assert sorted(set(answered_counts)) == list(range(9))


@contextlib.contextmanager
def listening_transport(cluster: ReplicaCluster, name: str) -> Iterator[TlsTransport]:
    with contextlib.closing(EpollPoller()) as poller:
        transport = TlsTransport(cluster.settings(name), poller)
        transport.tryGetReady()
        try:
            yield transport
        finally:
            transport.destroy()


@pytest.mark.parametrize("sent", [b"", b"x"])
def test_reset_before_the_handshake_closes_only_that_connection(
    tmp_path: Path, sent: bytes
) -> None:
    """The kernel resets the connection if a peer is killed just after it has connected."""
    cluster = ReplicaCluster(tmp_path, 2)
    me = cluster.settings("node-1").me
    with listening_transport(cluster, "node-1") as transport:
        with socket.create_connection((me.host, me.port)) as sock:
            transport.poller.poll(TIMEOUT_S)
            assert transport._unauthenticated
            sock.sendall(sent)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        transport.poller.poll(TIMEOUT_S)
        transport.tick()
        assert not transport._unauthenticated


def test_peer_is_dialled_again_once_a_descriptor_is_free(tmp_path: Path) -> None:
    cluster = ReplicaCluster(tmp_path, 2)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with listening_transport(cluster, "node-1"), listening_transport(cluster, "node-2") as dialler:
        dialler.set_members({"node-1": cluster.settings("node-1").me})
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
        try:
            dialler.tick()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        deadline_s = time.monotonic() + TIMEOUT_S
        while not dialler._dialled and time.monotonic() < deadline_s:
            dialler.poller.poll(0.05)
            dialler.tick()
        assert dialler._dialled


def test_raft_thread_does_not_spin_without_free_descriptors(tmp_path: Path) -> None:
    cluster = ReplicaCluster(tmp_path, 2)
    poller = EpollPoller()
    transport = TlsTransport(cluster.settings("node-1"), poller)
    transport.tryGetReady()
    me = cluster.settings("node-1").me
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        with socket.create_connection((me.host, me.port)):
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
            polls, stop_at = 0, time.monotonic() + 0.4
            while time.monotonic() < stop_at:
                poller.poll(0.05)
                polls += 1
            assert polls < 50  # a busy loop would make many thousands
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            deadline_s = time.monotonic() + 30
            while not transport._unauthenticated and time.monotonic() < deadline_s:
                transport.tick()
                poller.poll(0.05)
            assert transport._unauthenticated
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        transport.destroy()
        poller.close()


async def test_idle_cluster_opens_one_connection_per_pair(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, transport_module.__name__)

    def count(event: str) -> int:
        return sum(message.startswith(event) for message in caplog.messages)

    async with running_cluster(tmp_path, 4) as cluster:
        await cluster.wait_for_leader()
        await wait_until(lambda: count("log_peer_connected") - count("log_peer_lost") == 2 * 6)
        caplog.clear()
        idle_until = time.monotonic() + 2 * RaftTimings().silence_s
        await wait_until(lambda: time.monotonic() > idle_until or count("log_peer_connected"))
        assert (count("log_peer_connected"), count("log_peer_lost")) == (0, 0)


async def test_idle_peer_stays_connected_until_it_stops_responding(target: TransportTarget) -> None:
    """The peer responds to `TermRequest`, and never pings."""
    follower = target.cluster.followers()[0]._settings.me
    tls = client_context(target.cluster.ca, target.stolen)
    await wait_until(lambda: target.cluster.followers()[0].leader)
    reader, writer = await asyncio.open_connection(follower.host, follower.port, ssl=tls)
    async with asyncio.timeout(6 * RaftTimings().voter_ping_s):
        for _ in range(2):
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            ping = messages.decode_raft_message(await reader.readexactly(length))
            assert isinstance(ping, messages.TermRequest)
            response = messages.encode_raft_message(
                messages.TermResponse(1, ping.number, Membership(target.cluster.members))
            )
            writer.write(LENGTH.pack(len(response)) + response)
        with contextlib.suppress(ConnectionError):
            await reader.read()
    assert reader.at_eof() or reader.exception()
    writer.transport.abort()
