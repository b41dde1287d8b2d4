"""Short-lived node certificates are renewed without interrupting their users."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import hashlib
import os
import signal
import ssl
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from reconciler.errors import Unavailable
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.nodes.ca import CLUSTER_KEY_RPC, EmptyRequest, fetch_cluster_key
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import AGENT_SERVICE, encode
from reconciler.node.certificate_renewal import NodeCertificateRenewer
from reconciler.node.config import PeerConfig
from reconciler.pki.certificates import (
    CertificateError,
    CsrSigner,
    NodeIdentity,
    certificate_expiry_time,
    certificate_ip_addresses,
    create_ca,
    issue_tls_identity,
    load_identity,
    write_identity,
)
from tests.pki.cluster import (
    HOST,
    TEST_CLUSTER_KEY,
    LoopbackAgent,
    PkiCluster,
    credentials_for,
    running_cluster,
    seconds_to_days,
)
from tests.support.wait import wait_until

CERT_LIFETIME_S = 15.0


def make_renewal(cluster: PkiCluster, agent: LoopbackAgent) -> NodeCertificateRenewer:
    return NodeCertificateRenewer(
        cluster.ledger,
        agent.identity,
        agent.credentials,
        (agent.credentials.renew, agent.server.reload_certificate),
    )


async def served_fingerprint(agent: LoopbackAgent, client: PeerCredentials) -> str:
    """Return the SHA-256 of the certificate that an agent presents to a new connection."""
    context = ssl.create_default_context(cadata=client.ca.decode())
    pem_path = agent.identity._directory.parent / f"pair-{os.urandom(4).hex()}.pem"
    pem_path.write_bytes(client.certificate + client.key)
    context.load_cert_chain(pem_path)
    host, port = agent.address.split(":")
    reader, writer = await asyncio.open_connection(
        host, int(port), ssl=context, server_hostname=agent.name
    )
    with contextlib.suppress(OSError):
        await reader.read(1)
    der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    return hashlib.sha256(der).hexdigest()


def all_connected(agents: AgentPool, cluster: PkiCluster) -> bool:
    return all(agent is not None and agent.connected for agent in map(agents.get, cluster.agents))


def fingerprint_of(pem: bytes) -> str:
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem.decode())).hexdigest()


async def test_public_address_enters_the_certificate_and_survives_renewals(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 2) as cluster, asyncio.TaskGroup() as group:
        agent = cluster.agents["node-2"]
        peer = PeerConfig(
            name=agent.name, number=2, host=HOST, public_host="198.51.100.1", api_port=1,
            log_port=2, agent_port=int(agent.address.split(":")[1]), cpu_milli=1, memory_bytes=1,
        )  # fmt: skip
        renewer = NodeCertificateRenewer(
            cluster.ledger, agent.identity, agent.credentials, (), peer
        )

        def list_addresses() -> set[str]:
            return set(certificate_ip_addresses(load_identity(tmp_path / agent.name).cert_pem))

        running = group.create_task(renewer.run())
        await wait_until(lambda: peer.public_host in list_addresses(), "the public address")
        running.cancel()
        await renewer.renew_now()
        assert list_addresses() == {HOST, peer.public_host}


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_short_lived_certificates_renew_without_dropping_sessions(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path, 2, seconds_to_days(CERT_LIFETIME_S)) as cluster,
        asyncio.TaskGroup() as group,
    ):
        first = {name: agent.identity.identity for name, agent in cluster.agents.items()}
        node1, node2 = cluster.agents["node-1"], cluster.agents["node-2"]
        agents = AgentPool(cluster.ledger, "node-1", node1.credentials, cluster.clock)
        running = [group.create_task(agents.run(1))]
        await wait_until(lambda: all_connected(agents, cluster), "sessions to both")
        sessions = {name: agent.server._session_task for name, agent in cluster.agents.items()}
        running += [
            group.create_task(make_renewal(cluster, agent).run())
            for agent in cluster.agents.values()
        ]
        await wait_until(
            lambda: all(a.credentials.serial for a in cluster.agents.values()), "renewals"
        )
        for name, agent in cluster.agents.items():
            # Renewed before the old certificate expired.
            assert certificate_expiry_time(first[name].cert_pem) > datetime.datetime.now(
                datetime.UTC
            )
            renewed = load_identity(tmp_path / name)
            assert renewed == agent.identity.identity
            assert renewed.key_pem != first[name].key_pem
            assert renewed.cert_pem == agent.credentials.certificate
        # Open sessions continue, and new connections get the new certificate.
        assert all_connected(agents, cluster)
        assert await served_fingerprint(node2, node1.credentials) == fingerprint_of(
            node2.credentials.certificate
        )
        expired_at = max(
            certificate_expiry_time(i.cert_pem) for i in first.values()
        ) + datetime.timedelta(seconds=1)
        await wait_until(lambda: datetime.datetime.now(datetime.UTC) > expired_at, "their end")
        # The old certificates have expired and are rejected; everything else still works.
        with pytest.raises(Unavailable):
            await fetch_cluster_key(node2.address, "node-2", credentials_for(first["node-1"]), 0.0)
        assert (
            await fetch_cluster_key(node2.address, "node-2", node1.credentials) == TEST_CLUSTER_KEY
        )
        assert all_connected(agents, cluster)
        assert sessions == {
            name: agent.server._session_task for name, agent in cluster.agents.items()
        }
        await wait_until(
            lambda: all(a.credentials.serial > 1 for a in cluster.agents.values()), "again"
        )
        # After an agent restarts, the leader reconnects with its current certificate.
        await node2.server.stop()
        await wait_until(lambda: not agents["node-2"].connected, "the session's end")
        fresh = node2.identity.identity
        await node2.server.start(node2.address, fresh.ca_pem, fresh.cert_pem, fresh.key_pem)
        await wait_until(lambda: agents["node-2"].connected, "a session with new certificates")
        for task in running:
            task.cancel()


async def test_renewal_fails_without_leader_and_succeeds_once_elected(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, seconds_to_days(CERT_LIFETIME_S)) as cluster:
        agent = cluster.agents["node-1"]
        original = (tmp_path / "node-1" / "cert.pem").read_bytes()
        cluster.replica.leading = False
        with pytest.raises(Unavailable):
            await make_renewal(cluster, agent).renew_now()
        assert (tmp_path / "node-1" / "cert.pem").read_bytes() == original
        cluster.replica.leading = True
        await make_renewal(cluster, agent).renew_now()
        assert (tmp_path / "node-1" / "cert.pem").read_bytes() != original
        assert agent.credentials.serial == 1


def test_renewal_is_due_when_a_third_of_lifetime_remains(tmp_path: Path) -> None:
    write_identity(tmp_path, issue_tls_identity(create_ca(), "node-1", days=30))
    issued_at = datetime.datetime.now(datetime.UTC)
    for after_days, due in ((0, False), (19.9, False), (20.1, True), (31, True)):
        now = issued_at + datetime.timedelta(days=after_days)
        node_identity = NodeIdentity("node-1", tmp_path, lambda now=now: now)
        assert (node_identity.seconds_until_renewal() < 0) is due
    assert node_identity.seconds_until_expiry() < 0


def test_certificate_that_does_not_match_request_is_not_installed(tmp_path: Path) -> None:
    ca = create_ca()
    write_identity(tmp_path, issue_tls_identity(ca, "node-1"))
    before = (tmp_path / "cert.pem").read_bytes()
    node_identity = NodeIdentity("node-1", tmp_path)
    csr = node_identity.create_renewal_csr()
    other, signer = create_ca(), CsrSigner()
    for wrong in (
        signer.sign(other.cert_pem, other.key_pem, csr, "node-1", ()),  # signed by another CA
        issue_tls_identity(ca, "node-1").cert_pem,  # for another key
        issue_tls_identity(ca, "node-2").cert_pem,
        CsrSigner(seconds_to_days(-1)).sign(
            ca.cert_pem, ca.key_pem, csr, "node-1", ()
        ),  # already expired
        b"nothing",
    ):
        with pytest.raises(CertificateError):
            node_identity.install_certificate(wrong)
    assert (tmp_path / "cert.pem").read_bytes() == before
    good = signer.sign(ca.cert_pem, ca.key_pem, csr, "node-1", ())
    node_identity.install_certificate(good)
    assert load_identity(tmp_path).cert_pem == good


_WRITER_SCRIPT = """
import sys
from pathlib import Path
from reconciler.pki.certificates import create_ca, issue_tls_identity, write_identity
ca = create_ca()
pair = [issue_tls_identity(ca, "node-1"), issue_tls_identity(ca, "node-1")]
write_identity(Path(sys.argv[1]), pair[0])
print("begins", flush=True)
while True:
    for identity in pair:
        write_identity(Path(sys.argv[1]), identity)
"""


@pytest.mark.slow
def test_kill_during_renewal_leaves_matching_certificate_and_key(tmp_path: Path) -> None:
    """SIGSTOP leaves the same files as a kill would, and lets one process be tested at
    many points.
    """
    with subprocess.Popen(
        [sys.executable, "-c", _WRITER_SCRIPT, str(tmp_path)],
        cwd=Path.cwd(),
        stdout=subprocess.PIPE,
    ) as writer:
        try:
            assert writer.stdout is not None
            assert writer.stdout.readline() == b"begins\n"
            for stop_signal in (*[signal.SIGSTOP] * 15, signal.SIGKILL):
                os.kill(writer.pid, signal.SIGCONT)
                for _ in range(20):  # the pair matches even while it is being replaced
                    load_identity(tmp_path)
                os.kill(writer.pid, stop_signal)
                os.waitid(os.P_PID, writer.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                assert load_identity(tmp_path).cert_pem
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(
                    tmp_path / "cert.pem", tmp_path / "key.pem"
                )
        finally:
            writer.kill()


async def test_expired_certificate_is_rejected(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        agent = cluster.agents["node-1"]
        expired = credentials_for(
            issue_tls_identity(cluster.ca, "node-1", (HOST,), days=seconds_to_days(-5))
        )
        async with expired.create_channel(agent.address, "node-1") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary(
                    f"/{AGENT_SERVICE}/{CLUSTER_KEY_RPC.name}", request_serializer=encode
                )(EmptyRequest())
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
