"""The cluster key and renewed certificates are only sent over mutual TLS, and only to cluster
nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.nodes.ca import (
    AgentRejectedError,
    fetch_cluster_key,
    renew_node_certificate,
)
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import (
    AGENT_SERVICE,
    SESSION_METHOD,
    AgentReport,
    AgentRequest,
    LogRequest,
    NodeInventory,
    SessionHello,
    decode_report,
    encode,
)
from reconciler.executor.rpc.peer_client import LOGS_RPC
from reconciler.fsm import commands as c
from reconciler.pki.certificates import (
    create_ca,
    create_csr,
    create_key_and_csr,
    issue_tls_identity,
    public_key_sha256,
    sign_csr,
)
from tests.pki.cluster import HOST, TEST_CLUSTER_KEY, PkiCluster, credentials_for, running_cluster
from tests.support.wait import wait_until


@pytest.fixture
async def two_nodes(tmp_path: Path) -> AsyncIterator[PkiCluster]:
    async with running_cluster(tmp_path, 2) as cluster:
        yield cluster


def credentials_named(cluster: PkiCluster, name: str) -> PeerCredentials:
    """Return credentials signed by the cluster CA for any `name`, registered or not."""
    return credentials_for(issue_tls_identity(cluster.ca, name, (HOST,)))


def open_session(channel: grpc.aio.Channel) -> grpc.aio.StreamStreamCall[AgentRequest, AgentReport]:
    return channel.stream_stream(
        f"/{AGENT_SERVICE}/{SESSION_METHOD}",
        request_serializer=encode,
        response_deserializer=decode_report,
    )()


async def send_hello(channel: grpc.aio.Channel, hello: SessionHello) -> object:
    """Send a hello to an agent, and return its first report or the gRPC status of the rejection."""
    call = open_session(channel)
    try:
        await call.write(hello)
        return await call.read()
    except asyncio.InvalidStateError, grpc.aio.AioRpcError:
        return await call.code()


async def test_any_node_serves_cluster_key_to_another_node(two_nodes: PkiCluster) -> None:
    for server_name, client_name in (("node-1", "node-2"), ("node-2", "node-1")):
        target = two_nodes.agents[server_name]
        key = await fetch_cluster_key(
            target.address, server_name, two_nodes.agents[client_name].credentials
        )
        assert key == TEST_CLUSTER_KEY


async def test_agent_with_slow_handshake_is_reached(two_nodes: PkiCluster) -> None:
    """Simulates a busy machine or a lost first packet."""
    target = two_nodes.agents["node-1"]
    host, _, port = target.address.rpartition(":")

    async def relay(client: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(1.0)
        agent, agent_writer = await asyncio.open_connection(host, int(port))
        await asyncio.gather(_forward(client, agent_writer), _forward(agent, client_writer))

    async with await asyncio.start_server(relay, HOST, 0) as slow:
        address = f"{HOST}:{slow.sockets[0].getsockname()[1]}"
        assert (
            await fetch_cluster_key(address, "node-1", two_nodes.agents["node-2"].credentials)
            == TEST_CLUSTER_KEY
        )


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()


async def test_cluster_key_is_denied_to_unregistered_name(two_nodes: PkiCluster) -> None:
    with pytest.raises(AgentRejectedError, match="node-9 is not a node of this cluster"):
        await fetch_cluster_key(
            two_nodes.agents["node-1"].address, "node-1", credentials_named(two_nodes, "node-9")
        )


async def test_cluster_key_is_denied_while_no_node_is_registered(tmp_path: Path) -> None:
    cluster = PkiCluster(tmp_path)
    agent = await cluster.update("node-1")
    try:
        with pytest.raises(AgentRejectedError):
            await fetch_cluster_key(agent.address, "node-1", agent.credentials)
    finally:
        await agent.server.stop()


async def test_cluster_key_is_denied_to_certificate_of_other_cluster(two_nodes: PkiCluster) -> None:
    foreign = issue_tls_identity(create_ca(), "node-2", (HOST,))
    forged = PeerCredentials(two_nodes.ca.cert_pem, foreign.cert_pem, foreign.key_pem)
    with pytest.raises(Unavailable):
        await fetch_cluster_key(two_nodes.agents["node-1"].address, "node-1", forged, within_s=1.0)


async def test_cluster_key_fetch_rejects_server_with_wrong_name(two_nodes: PkiCluster) -> None:
    with pytest.raises(Unavailable):
        await fetch_cluster_key(
            two_nodes.agents["node-1"].address,
            "node-2",
            two_nodes.agents["node-2"].credentials,
            within_s=1.0,
        )


async def test_connection_without_client_certificate_is_rejected(two_nodes: PkiCluster) -> None:
    host, port = two_nodes.agents["node-1"].address.split(":")
    context = ssl.create_default_context(cadata=two_nodes.ca.cert_pem.decode())
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await asyncio.to_thread(_read_one_byte, context, host, int(port))


def _read_one_byte(context: ssl.SSLContext, host: str, port: int) -> None:
    with (
        socket.create_connection((host, port), 10) as raw,
        context.wrap_socket(raw, server_hostname="node-1") as tls,
    ):
        if not tls.recv(1):  # in TLS 1.3 the rejection arrives after our side of the handshake
            raise ConnectionError("closed")


async def test_leader_signs_renewal_for_requesting_node(two_nodes: PkiCluster) -> None:
    key, csr = create_key_and_csr("node-2", ("203.0.113.9",))
    leader = two_nodes.agents["node-1"]
    pem = await renew_node_certificate(
        leader.address, "node-1", csr, two_nodes.agents["node-2"].credentials
    )
    names = (
        x509.load_pem_x509_certificate(pem)
        .extensions.get_extension_for_class(x509.SubjectAlternativeName)
        .value
    )
    assert [str(ip) for ip in names.get_values_for_type(x509.IPAddress)] == [HOST]
    assert names.get_values_for_type(x509.DNSName) == ["node-2", "localhost"]
    assert public_key_sha256(pem) == public_key_sha256(csr)
    fresh = PeerCredentials(two_nodes.ca.cert_pem, pem, key)
    assert await fetch_cluster_key(leader.address, "node-1", fresh) == TEST_CLUSTER_KEY


async def test_renewal_for_another_nodes_name_is_rejected(two_nodes: PkiCluster) -> None:
    leader = two_nodes.agents["node-1"]
    for name in ("node-1", "node-3", "localhost"):
        with pytest.raises(AgentRejectedError, match=f"is for {name}, not for node-2"):
            await renew_node_certificate(
                leader.address,
                "node-1",
                create_key_and_csr(name)[1],
                two_nodes.agents["node-2"].credentials,
            )
    with pytest.raises(AgentRejectedError, match="not a node"):
        await renew_node_certificate(
            leader.address,
            "node-1",
            create_key_and_csr("node-9")[1],
            credentials_named(two_nodes, "node-9"),
        )


async def test_follower_rejects_renewal_request(two_nodes: PkiCluster) -> None:
    two_nodes.replica.node, two_nodes.replica.leading = "node-2", False
    follower = two_nodes.agents["node-1"]
    with pytest.raises(Unavailable, match="only the leader can sign"):
        await renew_node_certificate(
            follower.address,
            "node-1",
            create_key_and_csr("node-2")[1],
            two_nodes.agents["node-2"].credentials,
            within_s=0.5,
        )


async def test_session_is_denied_unless_caller_is_the_claimed_leader(two_nodes: PkiCluster) -> None:
    target = two_nodes.agents["node-2"]
    async with two_nodes.agents["node-1"].credentials.create_channel(
        target.address, "node-2"
    ) as channel:
        assert (
            await send_hello(channel, SessionHello(7, "node-2"))
            == grpc.StatusCode.PERMISSION_DENIED
        )
        assert (
            await send_hello(channel, SessionHello(7, "node-9"))
            == grpc.StatusCode.PERMISSION_DENIED
        )
        # A rejected hello must not raise the term, or this one would be stale.
        assert isinstance(await send_hello(channel, SessionHello(6, "node-1")), NodeInventory)


async def test_unregistered_name_is_denied_sessions_and_logs(two_nodes: PkiCluster) -> None:
    target = two_nodes.agents["node-2"]
    async with credentials_named(two_nodes, "node-9").create_channel(
        target.address, "node-2"
    ) as channel:
        assert (
            await send_hello(channel, SessionHello(9, "node-9"))
            == grpc.StatusCode.PERMISSION_DENIED
        )
        logs: grpc.aio.UnaryStreamCall[LogRequest, bytes] = channel.unary_stream(
            f"/{AGENT_SERVICE}/{LOGS_RPC.name}", request_serializer=encode
        )(LogRequest(alloc="web-000001"))
        assert await logs.code() == grpc.StatusCode.PERMISSION_DENIED


async def test_any_ca_signed_name_opens_session_while_no_node_is_registered(tmp_path: Path) -> None:
    cluster = PkiCluster(tmp_path)
    agent = await cluster.update("node-1")
    try:
        async with credentials_named(cluster, "node-2").create_channel(
            agent.address, "node-1"
        ) as channel:
            assert isinstance(await send_hello(channel, SessionHello(1, "node-2")), NodeInventory)
    finally:
        await agent.server.stop()


async def test_removed_node_is_disconnected_and_denied(two_nodes: PkiCluster) -> None:
    target = two_nodes.agents["node-1"]
    async with two_nodes.agents["node-2"].credentials.create_channel(
        target.address, "node-1"
    ) as channel:
        call = open_session(channel)
        await call.write(SessionHello(3, "node-2"))
        assert isinstance(await call.read(), NodeInventory)
        await two_nodes.ledger.propose_command(c.RemoveNode("node-2"))
        async with asyncio.timeout(60):
            assert await call.code() != grpc.StatusCode.OK
    code: object = grpc.StatusCode.UNAVAILABLE
    async with asyncio.timeout(60):
        while code == grpc.StatusCode.UNAVAILABLE:  # disconnected before the status arrived
            async with two_nodes.agents["node-2"].credentials.create_channel(
                target.address, "node-1"
            ) as channel:
                code = await send_hello(channel, SessionHello(4, "node-2"))
    assert code == grpc.StatusCode.PERMISSION_DENIED
    for rpc in (
        fetch_cluster_key(target.address, "node-1", two_nodes.agents["node-2"].credentials),
        renew_node_certificate(
            target.address,
            "node-1",
            create_key_and_csr("node-2")[1],
            two_nodes.agents["node-2"].credentials,
        ),
    ):
        with pytest.raises(MillError, match="not a node of this cluster"):
            await rpc


async def test_connection_bypassing_tls_listener_is_denied(two_nodes: PkiCluster) -> None:
    """The inner server's socket is root-only, and even there a caller must have a verified name."""
    server = two_nodes.agents["node-1"].server
    assert server._socket_dir is not None
    assert server._socket_dir.stat().st_mode & 0o777 == 0o700
    async with grpc.aio.insecure_channel(f"unix:{server._socket_dir}/agent.sock") as channel:
        assert (
            await send_hello(channel, SessionHello(9, "node-1"))
            == grpc.StatusCode.PERMISSION_DENIED
        )


async def test_stopped_server_removes_its_socket_directory(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        directory = cluster.agents["node-1"].server._socket_dir
        assert directory is not None
        assert directory.exists()
    await wait_until(lambda: not directory.exists(), "the folder is gone")


def test_node_key_of_another_type_is_rejected() -> None:
    pem = Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with pytest.raises(MillError, match="not a P-256 key"):
        create_csr(pem, "node-1")


def test_request_with_unreadable_names_is_not_signed() -> None:
    names = x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, b"damaged")
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name.from_rfc4514_string("CN=node-2"))
        .add_extension(names, critical=False)
        .sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    )
    with pytest.raises(MillError, match="cannot parse the certificate request"):
        sign_csr(create_ca(), request.public_bytes(serialization.Encoding.PEM), "node-2", ())
