"""Raw TCP and UDP ports in Envoy: one listener and two clusters each, named only after the port.

Moving a port to another service or container port therefore only affects new connections. Changing
the listener would close its connections a minute later.

The second cluster is for *public clients*, which are outside the private networks. It connects
from an address that is not private either, so that a server does not trust them as its own network.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
from collections.abc import Awaitable, Callable, Iterable
from ipaddress import ip_network
from typing import Any

import msgspec
import structlog
from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.listener.v3 import listener_pb2
from envoy.extensions.filters.network.tcp_proxy.v3 import tcp_proxy_pb2
from envoy.extensions.filters.udp.udp_proxy.v3 import route_pb2, udp_proxy_pb2
from envoy.extensions.transport_sockets.proxy_protocol.v3 import upstream_proxy_protocol_pb2
from envoy.extensions.transport_sockets.raw_buffer.v3 import raw_buffer_pb2
from google.protobuf import json_format

from reconciler.edge.envoy.listeners import IngressConfig, build_tcp_proxy_listener
from reconciler.edge.envoy.process import EnvoyError
from reconciler.edge.envoy.routes import to_cidr_range
from reconciler.edge.envoy.upstreams import build_cluster_load_assignment, build_tcp_cluster
from reconciler.edge.listening_sockets import (
    PortKey,
    is_port_free,
    listening_sockets,
    port_inodes,
    socket_inodes,
    socket_owner_names,
)
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    PublishedTcpUdpPort,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.net.addresses import PRIVATE_IPV6_NETWORK, PRIVATE_NETWORKS

log = structlog.get_logger()

PROTO_MODULES = (route_pb2, udp_proxy_pb2, upstream_proxy_protocol_pb2, raw_buffer_pb2)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

PORT_NAME_PREFIX = "port/"
"""The name prefix of the listeners and clusters of raw ports."""

UDP_IDLE_TIMEOUT = "60s"
"""A UDP session ends after this long without a datagram."""
MAX_UDP_FLOWS = 10_000
"""The limit of sessions for each UDP port. Each takes one of the 28,232 ephemeral ports of the
node's namespace. Once they are used up, Envoy stalls in the kernel's search for a free one.
"""
MAX_DATAGRAM_BYTES = 65_507
"""The largest UDP payload over IPv4."""

ALLOW_IPV4_FRAGMENTS = {
    "level": socket.IPPROTO_IP,
    "name": 10,
    "int_value": 0,
    "state": "STATE_BOUND",
}
ALLOW_IPV6_FRAGMENTS = {**ALLOW_IPV4_FRAGMENTS, "level": socket.IPPROTO_IPV6, "name": 23}
"""Set IP_MTU_DISCOVER and IPV6_MTU_DISCOVER to PMTUDISC_DONT. Before it binds a UDP socket, Envoy
forbids fragments, which HTTP/3 requires but which loses every reply above the MTU.
"""

_CHOOSE_PORT_AT_CONNECT = {
    "level": socket.IPPROTO_IP,
    "name": 24,
    "int_value": 1,
    "state": "STATE_PREBIND",
}
"""Set IP_BIND_ADDRESS_NO_PORT. Otherwise, each bound connection takes one of the node's ephemeral
ports for itself, whatever its destination.
"""

_EXTENSIONS_URL = "type.googleapis.com/envoy.extensions."


def raw_port_resource_name(port: PublishedTcpUdpPort) -> str:
    """Return the name of the Envoy listener and cluster for a published TCP or UDP port."""
    return f"{PORT_NAME_PREFIX}{port.protocol}:{port.number}"


def public_client_cluster_name(port: PublishedTcpUdpPort) -> str:
    """Return the name of a port's cluster for public clients.

    Envoy's counts for the port's own name include it.
    """
    return f"{raw_port_resource_name(port)}/public"


def _list_public_ranges() -> list[dict[str, Any]]:
    """Return the ranges of all addresses outside the private networks."""
    networks: list[Any] = [ip_network("0.0.0.0/0"), ip_network("::/0")]
    excluded: list[Any] = [*PRIVATE_NETWORKS, PRIVATE_IPV6_NETWORK]
    for private in excluded:
        outer = next(network for network in networks if private.network_address in network)
        networks.remove(outer)
        networks += outer.address_exclude(private)
    return [to_cidr_range(str(network)) for network in networks]


def virtual_ip_port_listener_name(port: PublishedTcpUdpPort) -> str:
    """Return the name of a raw port's listener on the service's virtual address.

    For TCP it follows the naming of virtual addresses, so it may equal that of the service's main
    port.
    """
    kind = "" if port.protocol == "tcp" else "udp/"
    return f"vip/{kind}{port.vip}:{port.target_port}"


def build_raw_port_vip_listener(port: PublishedTcpUdpPort, *, exclusive: bool) -> Any:
    """Build a raw port's listener on the service's virtual address, for use by containers."""
    address = {"address": port.vip, "port_value": port.target_port}
    return _build_listener(virtual_ip_port_listener_name(port), port, address, exclusive=exclusive)


def build_raw_port_external_listener(port: PublishedTcpUdpPort, ingress: IngressConfig) -> Any:
    """Build a raw port's external listener on the node's address.

    An allow list is the condition of the only filter chain, so Envoy closes other connections when
    it accepts them. Its RBAC filter waits for the client's first byte, so any client would reach
    the container and get its greeting. A changed list replaces the chain, and Envoy closes the old
    chain's connections after DRAIN_TIME_S.
    """
    listener = _build_listener(
        raw_port_resource_name(port),
        port,
        ingress.socket_address(port.number, ingress.raw_ports_address),
        exclusive=bool(ingress.netns_path),
    )
    # Envoy rejects a range that is listed twice, such as `192.0.2.7` and `192.0.2.7/32`.
    ranges = {tuple(cidr.values()): cidr for cidr in map(to_cidr_range, port.allow)}
    if ranges:
        condition = {"source_prefix_ranges": list(ranges.values())}
        json_format.ParseDict(condition, listener.filter_chains[0].filter_chain_match)
    elif ingress.public_client_address:
        _add_route_for_public_clients(listener, port)
    return listener


def _add_route_for_public_clients(listener: Any, port: PublishedTcpUdpPort) -> None:
    """Send a listener's public clients to their own cluster.

    A TCP listener's first chain stays as it is, so that an upgrade closes none of its connections.
    """
    cluster = public_client_cluster_name(port)
    if port.protocol == "tcp":
        chain = listener.filter_chains.add()
        chain.CopyFrom(listener.filter_chains[0])
        proxy = tcp_proxy_pb2.TcpProxy.FromString(chain.filters[0].typed_config.value)
        proxy.cluster = cluster
        chain.filters[0].typed_config.Pack(proxy)
        condition = {"source_prefix_ranges": _list_public_ranges()}
        json_format.ParseDict(condition, chain.filter_chain_match)
        return
    config = listener.listener_filters[0].typed_config
    udp_proxy = udp_proxy_pb2.UdpProxyConfig.FromString(config.value)
    source = {"@type": f"{_EXTENSIONS_URL}matching.common_inputs.network.v3.SourceIPInput"}
    matcher = {
        "@type": "type.googleapis.com/xds.type.matcher.v3.IPMatcher",
        "range_matchers": [{"ranges": _list_public_ranges(), "on_match": _route_udp(cluster)}],
    }
    tree = {
        "input": {"name": "source", "typed_config": source},
        "custom_match": {"name": "networks", "typed_config": matcher},
    }
    json_format.ParseDict({"matcher_tree": tree}, udp_proxy.matcher)
    config.Pack(udp_proxy)


def _route_udp(cluster: str) -> dict[str, Any]:
    route = {"@type": f"{_EXTENSIONS_URL}filters.udp.udp_proxy.v3.Route", "cluster": cluster}
    return {"action": {"name": "route", "typed_config": route}}


def _build_listener(
    name: str, port: PublishedTcpUdpPort, address: dict[str, Any], *, exclusive: bool
) -> Any:
    if port.protocol == "tcp":
        return build_tcp_proxy_listener(
            name, address, raw_port_resource_name(port), exclusive=exclusive
        )
    proxy = {
        "@type": f"{_EXTENSIONS_URL}filters.udp.udp_proxy.v3.UdpProxyConfig",
        "stat_prefix": "port",
        "matcher": {"on_no_match": _route_udp(raw_port_resource_name(port))},
        "idle_timeout": UDP_IDLE_TIMEOUT,
        "upstream_socket_config": {"max_rx_datagram_size": MAX_DATAGRAM_BYTES},
    }
    return json_format.ParseDict(
        {
            "name": name,
            "address": {"socket_address": {**address, "protocol": "UDP"}},
            # One socket per worker: Envoy requires this if it has several workers.
            "enable_reuse_port": True,
            "socket_options": [ALLOW_IPV4_FRAGMENTS],
            "udp_listener_config": {
                "downstream_socket_config": {"max_rx_datagram_size": MAX_DATAGRAM_BYTES}
            },
            "listener_filters": [{"name": "udp", "typed_config": proxy}],
        },
        listener_pb2.Listener(),
    )


def build_raw_port_envoy_cluster(port: PublishedTcpUdpPort) -> Any:
    """Build the Envoy cluster for a published TCP or UDP port.

    If the port uses the PROXY protocol, the cluster passes on the client's address.
    """
    message = build_tcp_cluster(raw_port_resource_name(port))
    if port.protocol == "udp":
        message.circuit_breakers.thresholds[0].max_connections.value = MAX_UDP_FLOWS
    if port.proxy_protocol:
        overrides = {
            "transport_socket": {
                "name": "proxy_protocol",
                "typed_config": {
                    "@type": f"{_EXTENSIONS_URL}transport_sockets.proxy_protocol.v3"
                    ".ProxyProtocolUpstreamTransport",
                    "config": {"version": port.proxy_protocol.upper()},
                    "transport_socket": {
                        "name": "raw",
                        "typed_config": {
                            "@type": f"{_EXTENSIONS_URL}transport_sockets.raw_buffer.v3.RawBuffer"
                        },
                    },
                },
            }
        }
        message.MergeFrom(json_format.ParseDict(overrides, cluster_pb2.Cluster()))
    return message


def build_public_client_cluster(port: PublishedTcpUdpPort, source_address: str) -> Any:
    """Build a port's cluster for public clients. With the PROXY protocol, the server knows each
    client, and accepts the header only from the usual address.
    """
    message = build_raw_port_envoy_cluster(port)
    message.name = public_client_cluster_name(port)
    if port.can_mark_public_clients and not port.proxy_protocol:
        bind = {
            "source_address": {"address": source_address, "port_value": 0},
            "socket_options": [_CHOOSE_PORT_AT_CONNECT],
        }
        json_format.ParseDict(bind, message.upstream_bind_config)
    return message


def build_raw_port_endpoints(
    name: str,
    port: PublishedTcpUdpPort,
    upstream: UpstreamCluster,
    previous: tuple[UpstreamEndpoint, ...] = (),
) -> Any:
    """Build the Envoy endpoint list for a published TCP or UDP port, pointing at the containers'
    target port.

    `previous` are draining endpoints from before the port moved.
    UDP traffic is never held (made to wait for a replica), unlike TCP connections.
    """
    endpoints = (
        msgspec.structs.replace(endpoint, port=port.target_port) for endpoint in upstream.endpoints
    )
    held = upstream.held and port.protocol == "tcp"
    return build_cluster_load_assignment(
        UpstreamCluster(upstream.service, (*endpoints, *previous), held), name
    )


# Decide which of the claimed raw ports the node's Envoy listens on.
#
# - If another program has the port, skip it, warn, and check again every second.
# - If no endpoint serves it, close it so that clients are refused at once, but only after the last
#   connection ends: a database that briefly fails its probe keeps its clients.

PORT_POLL_INTERVAL_S = 1.0
POLLS_PER_OWNER_REFRESH = 10
"""Identify a port's owner again after this many polls: the port may have changed hands, and on a
busy machine the kernel's socket list may be incomplete.
"""


class TcpUdpPortTracker:
    """Decides which published TCP and UDP ports Envoy can open, and polls those that another
    program uses or that have no backends.

    `pids` returns the node's Envoy processes, and `connected` the Envoy cluster name of each port
    with open connections. `on_change` is called if `select_ports_to_listen_on` would give a new
    result.
    """

    def __init__(
        self,
        address: str,
        pids: Callable[[], Iterable[int]],
        connected: Callable[[], Awaitable[set[str]]],
        on_change: Callable[[], None],
    ) -> None:
        self._address = address
        self._pids = pids
        self._connected_ports = connected
        self._on_change = on_change
        self._open: set[PortKey] = set()
        self._drained: set[PortKey] = set()
        self._without_backends: dict[PortKey, PublishedTcpUdpPort] = {}
        self._conflicts: dict[PortKey, PublishedTcpUdpPort] = {}
        self._owners: dict[PortKey, str] = {}
        self._pending = asyncio.Event()

    @property
    def warnings(self) -> tuple[str, ...]:
        """A message for each port that another program is using."""
        return tuple(
            f"{port.protocol} port {port.number} on {self._address} is already in use by "
            f"{self._owners.get(key) or 'another program'}: {port.service} is not reachable there"
            for key, port in sorted(self._conflicts.items())
        )

    def select_ports_to_listen_on(self, table: EdgeRoutingTable) -> EdgeRoutingTable:
        """Return a copy of the routing table in which only the published ports that Envoy should
        listen on are marked `open`.
        """
        if not table.ports and not self._open and not self._conflicts:
            return table
        serving = {
            cluster.service
            for cluster in table.clusters
            if cluster.held or any(not endpoint.draining for endpoint in cluster.endpoints)
        }
        chosen: set[PortKey] = set()
        without_backends = {}
        conflicts = {}
        for port in table.ports:
            key = port.protocol, port.number
            if port.service in serving:
                self._drained.discard(key)
            elif key in self._drained or not (key in self._open or self._is_bound_by_envoy(key)):
                continue
            else:
                without_backends[key] = port
            if (
                key in self._open
                or is_port_free(self._address, *key)
                or self._is_bound_by_envoy(key)
            ):
                chosen.add(key)
            else:
                conflicts[key] = port
        self._open = chosen
        self._without_backends = without_backends
        self._conflicts = conflicts
        self._drained &= {(port.protocol, port.number) for port in table.ports}
        if without_backends or conflicts:
            self._pending.set()
        else:
            self._pending.clear()
        return msgspec.structs.replace(
            table,
            ports=tuple(
                msgspec.structs.replace(port, open=(port.protocol, port.number) in chosen)
                for port in table.ports
            ),
        )

    def clear_open_ports_cache(self) -> None:
        """Forget which ports are open, so that all are checked again after Envoy rejects
        an update.
        """
        self._open = set()

    async def poll_unavailable_ports(self) -> None:
        """Poll the ports that are in use elsewhere or have no backends, until cancelled."""
        for poll_count in itertools.count():
            await self._pending.wait()
            await self._identify_owners(refresh=poll_count % POLLS_PER_OWNER_REFRESH == 0)
            await asyncio.sleep(PORT_POLL_INTERVAL_S)
            freed = any(is_port_free(self._address, *key) for key in self._conflicts)
            with contextlib.suppress(EnvoyError):
                if self._without_backends:
                    busy = await self._connected_ports()
                    self._drained |= {
                        key
                        for key, port in self._without_backends.items()
                        if busy.isdisjoint(
                            (raw_port_resource_name(port), public_client_cluster_name(port))
                        )
                    }
            if freed or self._drained & self._without_backends.keys():
                self._on_change()

    async def _identify_owners(self, *, refresh: bool) -> None:
        before = self._owners
        self._owners = {key: owner for key, owner in before.items() if key in self._conflicts}
        for key in self._conflicts.keys() - (set() if refresh else before.keys()):
            names: dict[int, str] = {}
            with contextlib.suppress(OSError):
                names = await asyncio.to_thread(socket_owner_names, self._other_inodes(key))
            owner = next(iter(names.values()), "")
            if before.get(key) != owner:
                self._owners[key] = owner
                log.warning("port_taken", protocol=key[0], port=key[1], at=self._address, by=owner)
        if self._owners != before:
            self._on_change()

    def _is_bound_by_envoy(self, key: PortKey) -> bool:
        """Return True if this node's Envoy already has the port, such as from before an agent
        restart.
        """
        try:
            inodes = port_inodes(key, socket.AF_INET)
        except OSError:
            return True  # unknown; if this is wrong, Envoy reports it
        return bool(inodes) and any(inodes & socket_inodes(pid) for pid in self._pids())

    def _other_inodes(self, key: PortKey) -> set[int]:
        """Return the inodes of the sockets that conflict with a port on this node's address.

        Envoy's own sockets are excluded, because Envoy may listen on the port over IPv6.
        """
        return {
            sock.inode
            for sock in listening_sockets()
            if (sock.protocol, sock.port) == key and sock.may_occupy(self._address)
        }.difference(*map(socket_inodes, self._pids()))
