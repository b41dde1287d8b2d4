"""The RPC with which a node tells the leader its new IP address."""

from __future__ import annotations

from ipaddress import IPv4Address

import grpc
import msgspec

from reconciler.errors import Conflict, Malformed, Unavailable
from reconciler.executor.leader.nodes.ca import (
    RPC_TIMEOUT_S,
    EmptyRequest,
    UnknownNodeError,
    host_of_address,
)
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.peer_client import RpcMethod, call_unary
from reconciler.fsm.commands import RegisterNode
from reconciler.fsm.state_records import Node
from reconciler.ledger.replicated_state import Ledger


class ChangeAddressRequest(msgspec.Struct, frozen=True):
    """A node's request to record its new IPv4 address. Its ports stay the same."""

    host: str


CHANGE_ADDRESS_RPC = RpcMethod(
    "ChangeAddress", ChangeAddressRequest, EmptyRequest, streaming=False, pass_caller=True
)


async def request_address_change(
    credentials: PeerCredentials, peer: str, peer_address: str, new_host: str
) -> str:
    """Ask `peer` to record this node's new address. Return its error, or "" if it did."""
    try:
        async with credentials.create_channel(peer_address, peer) as channel:
            request = ChangeAddressRequest(new_host)
            await call_unary(channel, CHANGE_ADDRESS_RPC, request, RPC_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        is_old = error.code() is grpc.StatusCode.UNIMPLEMENTED
        return f"{peer}: {'it must be upgraded' if is_old else error.details()}"
    return ""


async def change_node_address(
    ledger: Ledger, caller: str, request: ChangeAddressRequest
) -> EmptyRequest:
    """Record the address of the calling node. Raises Unavailable unless this node is the leader."""
    if not ledger.is_leader:
        raise Unavailable("it is not the leader")
    try:
        host = str(IPv4Address(request.host))
    except ValueError as error:
        raise Malformed(f"invalid IPv4 address: {request.host[:60]!r}") from error
    nodes = (await ledger.read_linearizable()).nodes
    if caller not in nodes:
        raise UnknownNodeError(f"{caller or 'the caller'} is not a node of this cluster")
    for other in nodes.values():
        # Allow the address of a node that is down: two machines may have swapped their addresses.
        if other.name != caller and other.status != "down" and host_of_address(other.agent) == host:
            raise Conflict(f"address {host} is already used by {other.name}")
    await ledger.propose_command(build_address_change(nodes[caller], host))
    return EmptyRequest()


def build_address_change(node: Node, host: str) -> RegisterNode:
    """Return the command that changes a node's IP address, and nothing else."""

    def move(address: str) -> str:
        return address and f"{host}:{address.rpartition(':')[2]}"

    return RegisterNode(
        name=node.name,
        number=node.number,
        api=move(node.api),
        agent=move(node.agent),
        log=move(node.log),
        cpu_milli=node.cpu_milli,
        memory_bytes=node.memory_bytes,
        voter=node.voter,
        format=node.format,
        version=node.version,
    )
