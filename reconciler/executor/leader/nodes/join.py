"""Admit a machine that presents a join token."""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
from collections.abc import Callable

import structlog

from reconciler.errors import Unprocessable
from reconciler.executor.leader.nodes.ca import NodeCertificateIssuer, host_of_address
from reconciler.executor.requests import (
    JoinRequest,
    JoinResponse,
    JoinResponseNodeInfo,
    JoinResponseRaftMember,
    JoinTokenExpiredError,
    UnknownJoinTokenError,
)
from reconciler.fsm.commands import JoinNode
from reconciler.fsm.node_versions import LOCAL_VERSION, NodeSoftwareVersion, check_version_can_join
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.pki.certificates import CsrSigner
from reconciler.raft.settings_and_members import RaftMember
from reconciler.versioned_structs import copy_shared_fields

log = structlog.get_logger()


# A join first records the token's use in the log, then signs the certificate.
#
# The order ensures that no certificate exists without a node record. A retry with the same key
# after a lost response counts as the same join.


MAX_CPU_MILLI = 1_000_000
MAX_MEMORY_BYTES = 1 << 46
_JOIN_TOKEN_HINT = "create a join token with: mill token create --join"  # noqa: S105

GetRaftMembers = Callable[[], tuple[tuple[RaftMember, bool], ...]]
"""Returns the current Raft members, each with whether it is a voter."""


class NodeJoinOperations:
    """Admits new machines to the cluster. `join` runs only on the leader."""

    def __init__(
        self,
        ledger: Ledger,
        ca: NodeCertificateIssuer,
        signer: CsrSigner,
        members: GetRaftMembers,
        ca_pem: bytes,
    ) -> None:
        self._ledger = ledger
        self._ca = ca
        self._signer = signer
        self._members = members
        self.ca_pem = ca_pem

    async def admit_new_node(
        self, request: JoinRequest, node_version: NodeSoftwareVersion = LOCAL_VERSION
    ) -> JoinResponse:
        """Register a machine as a node and sign its certificate. A rejected request does not use
        the token.

        Raises UnknownJoinTokenError or JoinTokenExpiredError for a bad token, Conflict if the name
        is taken or the machine's version is too old, and Unprocessable for an invalid request.
        """
        state = await self._ledger.read_linearizable()
        csr_pem = request.csr.encode()
        # Check the token first, so that an unauthenticated caller learns no names or addresses.
        _check_token_secret(state, request)
        key_sha256 = self._signer.key_fingerprint(csr_pem)
        validate_join_request(request)
        check_version_can_join(node_version, state)
        self._check_token_usable(state, request, key_sha256)
        # Sign once as a dry run, so that a CSR for the wrong name does not use up the token.
        self._ca.sign_node_certificate(Node(number=0, **copy_shared_fields(request, Node)), csr_pem)
        try:
            await self._ledger.propose_command(
                JoinNode(
                    token=request.id,
                    key_sha256=key_sha256,
                    name=request.name,
                    api=request.api,
                    agent=request.agent,
                    log=request.log,
                    cpu_milli=request.cpu_milli,
                    memory_bytes=request.memory_bytes,
                    format=node_version.format,
                    version=node_version.version,
                )
            )
        except ProposalRejectedError:
            # Another machine may have taken the token's last use meanwhile.
            self._check_token_usable(self._ledger.state, request, key_sha256)
            raise
        state = self._ledger.state
        node = state.nodes[request.name]
        certificate = self._ca.sign_node_certificate(node, csr_pem)
        log.info("node_joined", node=node.name, number=node.number, token=request.id)
        return JoinResponse(
            cluster=state.cluster,
            number=node.number,
            certificate=certificate.decode(),
            ca=self.ca_pem.decode(),
            nodes=_joined_nodes(state),
            members=_joined_members(self._members()),
            prefix=state.prefix,
        )

    def _check_token_usable(self, state: State, request: JoinRequest, key_sha256: str) -> None:
        """Raise if the join token was revoked, has expired, or was used up by other machines."""
        token = state.tokens.get(request.id)
        if token is None:
            raise UnknownJoinTokenError("the join token was revoked", hint=_JOIN_TOKEN_HINT)
        if token.expires_ms <= self._ledger.clock.wall_ms():
            raise JoinTokenExpiredError(
                "the join token has expired: join tokens are valid for one hour",
                hint=_JOIN_TOKEN_HINT,
            )
        is_retry = request.name in state.nodes and key_sha256 in token.joined
        if len(token.joined) >= token.uses and not is_retry:
            raise JoinTokenExpiredError(
                f"the join token is used up: {len(token.joined)} of {token.uses} uses",
                hint="create a token for several machines with: mill token create --join --uses N",
            )


def validate_join_request(request: JoinRequest) -> None:
    """Raise Unprocessable if the request's name, addresses or capacity are invalid."""
    if request.name == "localhost":
        raise Unprocessable(
            "invalid node name: localhost is reserved", hint="choose another name with --name"
        )
    hosts = {
        _parse_advertised_host(endpoint, address)
        for endpoint, address in (
            ("api", request.api),
            ("agent", request.agent),
            ("log", request.log),
        )
    }
    if len(hosts) != 1:
        raise Unprocessable(
            "a node must use the same IP address for its API, agent and Raft endpoints",
            hint="set it with --advertise IP",
        )
    if not 0 < request.cpu_milli <= MAX_CPU_MILLI:
        raise Unprocessable(
            f"cannot join the cluster: invalid CPU capacity: {request.cpu_milli} millicores"
        )
    if not 0 < request.memory_bytes <= MAX_MEMORY_BYTES:
        raise Unprocessable(
            f"cannot join the cluster: invalid memory capacity: {request.memory_bytes} bytes"
        )


def _parse_advertised_host(endpoint: str, address: str) -> str:
    host = host_of_address(address)
    port = address.rpartition(":")[2]
    try:
        ip = ipaddress.ip_address(host)
        usable = not (ip.is_unspecified or ip.is_multicast)
    except ValueError:
        usable = False
    if not usable or not (port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65_536):
        raise Unprocessable(
            f"{endpoint}: invalid address {address[:80]!r}, expected an IP:PORT that "
            "other nodes can reach",
            hint="set this machine's address with --advertise IP",
        )
    return host


def _check_token_secret(state: State, request: JoinRequest) -> None:
    """Raise the same error for an unknown token, a revoked token and a wrong secret."""
    token = state.tokens.get(request.id)
    expected = token.sha256 if token is not None and token.role == "join" else "0" * 64
    # Compare even if there is no token, so that timing does not reveal which ids exist.
    if not hmac.compare_digest(expected, _sha256_hex(request.token)) or token is None:
        raise UnknownJoinTokenError(
            "join token not found: it is incorrect or was revoked", hint=_JOIN_TOKEN_HINT
        )


def _joined_nodes(state: State) -> tuple[JoinResponseNodeInfo, ...]:
    return tuple(
        JoinResponseNodeInfo(**copy_shared_fields(n, JoinResponseNodeInfo))
        for n in sorted(state.nodes.values(), key=lambda node: node.number)
    )


def _joined_members(
    members: tuple[tuple[RaftMember, bool], ...],
) -> tuple[JoinResponseRaftMember, ...]:
    return tuple(
        JoinResponseRaftMember(name=m.name, host=m.host, port=m.port, voter=votes)
        for m, votes in members
    )


def _sha256_hex(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
