"""A test cluster of loopback agents with a real CA and an in-memory log."""

from __future__ import annotations

import contextlib
import datetime
import hashlib
import socket
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.server import AgentServer
from reconciler.executor.leader.nodes.ca import NodeCertificateIssuer, bootstrap_ca
from reconciler.executor.leader.nodes.join import NodeJoinOperations
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import Heartbeat
from reconciler.fsm import commands as c
from reconciler.pki.certificates import (
    CsrSigner,
    NodeIdentity,
    TlsIdentity,
    create_ca,
    issue_tls_identity,
    write_identity,
)
from reconciler.raft.settings_and_members import RaftMember
from reconciler.versioned_structs import FORMAT
from tests.executor.world import MemoryImages, MemoryRuntime, SteppedClock
from tests.support.fake_replica import memory_ledger
from tests.support.ports import free_port

HOST = "127.0.0.1"
TEST_CLUSTER_KEY = hashlib.sha256(b"the cluster's key of a test").digest()


def credentials_for(identity: TlsIdentity) -> PeerCredentials:
    """Return the client credentials of the node with this identity."""
    return PeerCredentials(identity.ca_pem, identity.cert_pem, identity.key_pem)


@dataclass
class LoopbackAgent:
    """One node's agent server, with its address, identity and credentials."""

    name: str
    address: str
    identity: NodeIdentity
    server: AgentServer
    credentials: PeerCredentials


class PkiCluster:
    """Nodes that share an in-memory log. node-1 is the initial leader."""

    def __init__(self, directory: Path, days: float = 365.0) -> None:
        self.directory, self._days = directory, days
        self.clock = SteppedClock()
        self.ledger, self.replica = memory_ledger(self.clock)
        self.ca = create_ca()
        self.agents: dict[str, LoopbackAgent] = {}
        self.signer = CsrSigner(days)
        self.authority = NodeCertificateIssuer(self.ledger, self.signer, TEST_CLUSTER_KEY)
        self.joining = NodeJoinOperations(
            self.ledger,
            self.authority,
            self.signer,
            lambda: ((RaftMember("node-1", HOST, 4401), True),),
            self.ca.cert_pem,
        )

    async def actual_digest(self, nodes: int) -> None:
        await self.ledger.propose_command(c.InitCluster("test", "t", "0" * 64))
        await bootstrap_ca(self.ledger, self.ca.cert_pem, self.ca.key_pem, TEST_CLUSTER_KEY)
        for number in range(1, nodes + 1):
            agent = await self.update(f"node-{number}")
            await self.ledger.propose_command(
                c.RegisterNode(
                    name=agent.name,
                    number=number,
                    api=f"{HOST}:{free_port()}",
                    agent=agent.address,
                    cpu_milli=4000,
                    memory_bytes=4_000_000_000,
                    log=f"{HOST}:{free_port()}",
                    format=FORMAT,
                )
            )

    async def update(self, name: str) -> LoopbackAgent:
        """Start an agent without registering its node in the log."""
        write_identity(
            self.directory / name,
            issue_tls_identity(self.ca, name, (HOST,), names=("localhost",), days=self._days),
        )
        node_identity = NodeIdentity(name, self.directory / name)
        server: AgentServer

        def heartbeat() -> Heartbeat:
            return Heartbeat(at_ms=0, edge_index=self.ledger.state.index)

        supervisor = AllocSupervisor(
            MemoryRuntime(),
            self.directory / name / "allocs",
            lambda r: server.send_report(r),  # noqa: PLW0108  # `server` is assigned below
            time.monotonic,
        )
        server = AgentServer(
            name,
            supervisor,
            MemoryImages(),
            heartbeat,
            lambda: 0,
            lambda: self.ledger.state.nodes,
            handlers=self.authority.rpc_handlers,
        )
        address = f"{HOST}:{free_port()}"
        identity = node_identity.identity
        await server.start(address, identity.ca_pem, identity.cert_pem, identity.key_pem)
        agent = LoopbackAgent(name, address, node_identity, server, credentials_for(identity))
        self.agents[name] = agent
        return agent


@contextlib.asynccontextmanager
async def running_cluster(
    directory: Path, nodes: int = 1, days: float = 365.0
) -> AsyncIterator[PkiCluster]:
    """Yield a bootstrapped cluster, and stop its agents afterwards."""
    cluster = PkiCluster(directory, days)
    try:
        await cluster.actual_digest(nodes)
        yield cluster
    finally:
        for agent in cluster.agents.values():
            await agent.server.stop()


def seconds_to_days(seconds: float) -> float:
    """Convert a certificate lifetime from seconds to days."""
    return datetime.timedelta(seconds=seconds) / datetime.timedelta(days=1)


@contextlib.contextmanager
def closing_sockets(sockets: list[socket.socket]) -> Iterator[list[socket.socket]]:
    """Close all the sockets on exit, even after a failure."""
    try:
        yield sockets
    finally:
        for sock in sockets:
            sock.close()
