"""A node's configuration, stored as `node.json` (mode 0600) in its data directory."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Literal

import msgspec

from reconciler.errors import MillError
from reconciler.fsm.commands import TrafficEncryption
from reconciler.fsm.state_records import Node
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.net.netns import DevClusterHubOverlay, NodeNetworkLayout, TunnelOverlay
from reconciler.versioned_structs import DECODE_ERRORS


class PeerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The address, ports and capacity of a cluster node. `log_port` is the Raft port.

    `public_host` is the address at which users reach the node through NAT, or "".
    """

    name: str
    number: int
    host: str
    api_port: int
    log_port: int
    agent_port: int
    cpu_milli: int
    memory_bytes: int
    public_host: str = ""

    @property
    def api_address(self) -> str:
        """The node's API address, as host:port."""
        return f"{self.host}:{self.api_port}"

    @property
    def agent_address(self) -> str:
        """The address of the node's agent, as host:port."""
        return f"{self.host}:{self.agent_port}"

    @property
    def raft_address(self) -> str:
        """The node's Raft address, as host:port."""
        return f"{self.host}:{self.log_port}"

    def matches_node_record(self, node: Node | None) -> bool:
        """Return True if the node's record in the state has these addresses and this capacity."""
        return node is not None and (
            (node.api, node.agent, node.log)
            == (self.api_address, self.agent_address, self.raft_address)
            and (node.cpu_milli, node.memory_bytes) == (self.cpu_milli, self.memory_bytes)
        )


class RaftMemberConfig(msgspec.Struct, frozen=True):
    """The address of a Raft member, as given to a joining node."""

    name: str
    host: str
    port: int


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one node.

    `tag`: marks everything that the node creates on the host.
    `run`: the directory for its sockets.
    `peers`: this node and those that bootstrap the cluster with it; they vote from the start.
    `members`: for a node that joined, the Raft members to accept until it has learned the
    membership; otherwise empty.
    `authority`: the directory with the cluster's CA until that is in the log; "" for a node that
    joined.
    `overlay`: how containers on different nodes connect: through the `hub` of one machine, or
    (`vxlan`) through tunnels between machines.
    `traffic`: whether the tunnels are encrypted, chosen at bootstrap.
    `ports_host`: the address of raw ports, if it differs from that of the ingress.
    `trusted_proxies`: the networks whose forwarded client addresses the ingress trusts.
    `proxy_protocol_from`: the networks whose PROXY header the ingress accepts.
    `prefix`: the range of the cluster's networks; "" for the default.
    `address_changes`: this node's part of `State.backup_writer`. It stays here, because an older
    version drops it from the state.

    The first leader writes the cluster's id and the SHA-256 of its first token to the log.
    """

    name: str
    tag: str
    data: str
    run: str
    peers: tuple[PeerConfig, ...]
    cluster: str
    containerd: str
    runc_root: str
    namespace: str
    host_netns: str
    http_port: int
    https_port: int
    ingress_host: str
    ports_host: str = ""
    members: tuple[RaftMemberConfig, ...] = ()
    token_id: str = ""
    token_sha256: str = ""
    authority: str = ""
    overlay: Literal["hub", "vxlan"] = "hub"
    traffic: TrafficEncryption = ""
    prefix: str = ""
    dns_port: int = 0
    dns_upstreams: tuple[str, ...] = ()
    trusted_proxies: tuple[str, ...] = ()
    proxy_protocol_from: tuple[str, ...] = ()
    address_changes: tuple[str, ...] = ()

    @property
    def local_peer(self) -> PeerConfig:
        """This node's own address, ports and capacity, taken from the configured list of peers."""
        return next(peer for peer in self.peers if peer.name == self.name)

    @property
    def containerd_dir(self) -> Path:
        """The directory of the containerd that this node uses."""
        return Path(self.runc_root).parent

    @property
    def network_layout(self) -> NodeNetworkLayout:
        """The names and addresses of this node's network."""
        others = tuple(peer.number for peer in self.peers if peer.name != self.name)
        overlay = (
            DevClusterHubOverlay() if self.overlay == "hub" else TunnelOverlay(self.local_peer.host)
        )
        return NodeNetworkLayout(
            self.tag,
            self.name,
            self.local_peer.number,
            others,
            overlay,
            ClusterAddressPlan(self.prefix),
        )


def load_node_config(path: Path) -> NodeConfig:
    """Read a node's configuration. Raises MillError if it is missing or invalid."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=NodeConfig)
    except (OSError, *DECODE_ERRORS) as error:
        raise MillError(
            f"cannot read the node configuration: {error}",
            at=str(path),
            hint="create it with mill init, mill join or mill dev",
        ) from error


def resource_name_tag_for_data_dir(data: Path) -> str:
    """Return a short hash of a data directory's path, used to name its node's namespaces and
    interfaces.

    The hash has 8 hex digits.
    """
    return hashlib.sha256(os.fsencode(data.resolve())).hexdigest()[:8]
