"""The cluster CA, and the RPCs through which nodes get certificates and the cluster key.

Any node may become the leader and sign, so the CA is stored in the log, encrypted with the cluster
key. Its private key is in plaintext only in the leader's memory. The signer creates the
certificates.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import TYPE_CHECKING

import grpc
import msgspec
import structlog

from reconciler.errors import MillError, Unavailable
from reconciler.executor.rpc.peer_client import RpcHandlers, RpcMethod, call_unary
from reconciler.fsm.commands import SetClusterCa
from reconciler.fsm.secret_encryption import NONCE_BYTES, decrypt_file_data, encrypt_file_data
from reconciler.fsm.state import State
from reconciler.fsm.state_records import EncryptedClusterCa, Node
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.pki.certificates import CsrSigner

if TYPE_CHECKING:
    from reconciler.executor.rpc.grpc_channels import PeerCredentials

log = structlog.get_logger()


CA_ASSOCIATED_DATA = b"mill authority 1\n"
"""Prefixes the CA certificate in the encrypted key's associated data, which binds the two together.
"""


class UnknownNodeError(MillError):
    """The caller has a valid certificate but is not a node of this cluster (403)."""

    problem_type = "no-such-node"
    status = 403


async def bootstrap_ca(
    ledger: Ledger, ca_pem: bytes, ca_key_pem: bytes, cluster_key: bytes
) -> None:
    """Store the cluster's first certificate authority (CA) in the Raft log, unless one is already
    stored.

    Runs only on the leader.
    """
    if ledger.state.authority is not None:
        return
    nonce = os.urandom(NONCE_BYTES)
    sealed = encrypt_file_data(cluster_key, nonce, CA_ASSOCIATED_DATA + ca_pem, ca_key_pem)
    with contextlib.suppress(ProposalRejectedError):
        # Another node stored its CA first, which then applies.
        await ledger.propose_command(SetClusterCa(EncryptedClusterCa(ca_pem, nonce, sealed)))


def decrypt_cluster_ca(state: State, cluster_key: bytes) -> tuple[bytes, bytes]:
    """Return the CA's certificate and key as PEM. Raises Unavailable before the cluster is
    bootstrapped.
    """
    stored = state.authority
    if stored is None:
        raise Unavailable(
            "the cluster CA has not been initialized yet",
            hint="try again in a moment: the first leader creates it",
        )
    key_pem = decrypt_file_data(
        cluster_key, stored.nonce, CA_ASSOCIATED_DATA + stored.cert_pem, stored.sealed
    )
    if key_pem is None:
        raise MillError(
            "cannot decrypt the cluster CA with this node's cluster key",
            hint="check that cluster.key on this node belongs to this cluster",
        )
    return stored.cert_pem, key_pem


def host_of_address(address: str) -> str:
    """Return the host of `host:port`, without IPv6 brackets."""
    return address.rpartition(":")[0].strip("[]")


class NodeCertificateIssuer:
    """Signs certificates for the cluster's nodes, and gives them the cluster key."""

    def __init__(self, ledger: Ledger, signer: CsrSigner, cluster_key: bytes) -> None:
        self._ledger = ledger
        self._signer = signer
        self._cluster_key = cluster_key

    @property
    def rpc_handlers(self) -> RpcHandlers:
        """The RPC methods that other nodes may call, with their handlers."""
        return {CLUSTER_KEY_RPC: self._handle_cluster_key, SIGN_RPC: self._handle_sign}

    async def _handle_cluster_key(self, caller: str, _: EmptyRequest) -> ClusterKeyResponse:
        """Return the cluster key to a member node. Any node can serve this."""
        await self._require_node(caller)
        log.info("cluster_key_given", node=caller)
        return ClusterKeyResponse(self._cluster_key)

    async def _handle_sign(
        self, caller: str, request: SignCertificateRequest
    ) -> SignCertificateResponse:
        """Sign a new certificate for the calling node. Only the leader can serve this."""
        if not self._ledger.is_leader:
            raise Unavailable(
                "only the leader can sign certificates (current leader: "
                f"{self._ledger.leader or 'none'})"
            )
        node = await self._require_node(caller)
        certificate = self.sign_node_certificate(node, request.csr, request.public_host)
        log.info("certificate_renewed", node=caller)
        return SignCertificateResponse(certificate)

    def sign_node_certificate(self, node: Node, csr_pem: bytes, public_host: str = "") -> bytes:
        """Sign a node's certificate, with the name and address from its record, not from
        the CSR.

        Only the node knows its `public_host`. A false one gains nothing, because a node holds the
        cluster key, and thereby the CA.
        """
        ca_pem, key_pem = decrypt_cluster_ca(self._ledger.state, self._cluster_key)
        hosts = tuple(filter(None, (host_of_address(node.agent), public_host)))
        return self._signer.sign(ca_pem, key_pem, csr_pem, node.name, hosts)

    async def _require_node(self, name: str) -> Node:
        """Return a node's record from a linearizable read, since it may have just joined or been
        removed.
        """
        node = (await self._ledger.read_linearizable()).nodes.get(name)
        if node is None:
            raise UnknownNodeError(
                f"{name or 'the caller'} is not a node of this cluster",
                hint="if the node was removed, join it again with a new join token",
            )
        return node


# RPCs for the cluster key and for new certificates, served by the agents. The caller is identified
# by its client certificate.


RPC_TIMEOUT_S = 10.0
"""The timeout for one call. A leader without a quorum reports that within this time."""
RETRY_DELAY_S = 0.2
_TRANSIENT_CODES = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
}
"""Status codes worth retrying: no leader yet, a node that is starting, or a lost connection."""


class AgentRejectedError(MillError):
    """An agent rejected the request, and retrying will not help (403)."""

    problem_type = "refusal"
    status = 403


class EmptyRequest(msgspec.Struct, frozen=True):
    """An RPC request without fields."""


class ClusterKeyResponse(msgspec.Struct, frozen=True):
    """The 32-byte key that encrypts the cluster's secrets."""

    key: bytes

    def __repr__(self) -> str:
        return "ClusterKeyResponse(***)"


class SignCertificateRequest(msgspec.Struct, frozen=True):
    """A certificate request (PEM, PKCS #10) for the caller's own name.

    `public_host` is the caller's address in front of NAT, which an older leader ignores.
    """

    csr: bytes
    public_host: str = ""


class SignCertificateResponse(msgspec.Struct, frozen=True):
    """A signed node certificate in PEM format."""

    certificate: bytes


CLUSTER_KEY_RPC = RpcMethod(
    "ClusterKey", EmptyRequest, ClusterKeyResponse, streaming=False, pass_caller=True
)
SIGN_RPC = RpcMethod(
    "Sign", SignCertificateRequest, SignCertificateResponse, streaming=False, pass_caller=True
)


async def fetch_cluster_key(
    address: str, node: str, credentials: PeerCredentials, within_s: float = 30.0
) -> bytes:
    """Fetch the cluster key from the agent of `node` at `address` (host:port).

    A node that has just joined may be unknown there briefly, so this retries for `within_s`. Raises
    AgentRejectedError if the caller is not a node, and Unavailable if there is no response.
    """
    return (
        await _call_with_retry(
            address, node, credentials, CLUSTER_KEY_RPC, EmptyRequest(), within_s
        )
    ).key


async def renew_node_certificate(
    address: str,
    leader: str,
    csr_pem: bytes,
    credentials: PeerCredentials,
    within_s: float = 30.0,
    public_host: str = "",
) -> bytes:
    """Request a PEM certificate for this node's new key from the leader's agent."""
    request = SignCertificateRequest(csr_pem, public_host)
    response = await _call_with_retry(address, leader, credentials, SIGN_RPC, request, within_s)
    return response.certificate


async def _call_with_retry[Q, A](
    address: str,
    node: str,
    credentials: PeerCredentials,
    method: RpcMethod[Q, A],
    request: Q,
    within_s: float,
) -> A:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within_s
    async with credentials.create_channel(address, node) as channel:
        while True:
            try:
                return await call_unary(channel, method, request, RPC_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                detail = error.details() or error.code().name
                if error.code() not in _TRANSIENT_CODES:
                    raise AgentRejectedError(
                        f"node {node} rejected the request: {detail}"
                    ) from error
                if loop.time() > deadline:
                    raise Unavailable(
                        f"{node} is not responding: {detail}",
                        hint="check that port 4402 of that node is reachable from this machine",
                    ) from error
            await asyncio.sleep(RETRY_DELAY_S)
