"""Raw TCP and UDP ports in Envoy: one listener and one cluster each, named only after the port.

Moving a port to another service or container port therefore only affects new connections. Changing
the listener would close its connections a minute later.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

import msgspec
import structlog
from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.listener.v3 import listener_pb2
from envoy.extensions.filters.udp.udp_proxy.v3 import route_pb2, udp_proxy_pb2
from envoy.extensions.transport_sockets.proxy_protocol.v3 import upstream_proxy_protocol_pb2
from envoy.extensions.transport_sockets.raw_buffer.v3 import raw_buffer_pb2
from google.protobuf import json_format

from reconciler.edge.envoy.listeners import IngressConfig, build_tcp_proxy_listener
from reconciler.edge.envoy.process import EnvoyError
from reconciler.edge.envoy.upstreams import (
    HTTP_SOCKET_MARK,
    build_cluster_load_assignment,
    build_tcp_cluster,
)
from reconciler.edge.routing_table import EdgeRoutingTable, PublishedTcpUdpPort, UpstreamCluster
from reconciler.language.spec import ListenProtocol
from reconciler.net.netns import run_in_namespace
from reconciler.util.aligned_timers import time_to_next_tick_s

log = structlog.get_logger()

PROTO_MODULES = (route_pb2, udp_proxy_pb2, upstream_proxy_protocol_pb2, raw_buffer_pb2)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

PORT_NAME_PREFIX = "port/"
"""The name prefix of the listeners and clusters of raw ports."""

UDP_IDLE_TIMEOUT = "60s"
"""A UDP session ends after this long without a datagram."""
MAX_DATAGRAM_BYTES = 65_507
"""The largest UDP payload over IPv4."""

_EXTENSIONS_URL = "type.googleapis.com/envoy.extensions."


def raw_port_resource_name(port: PublishedTcpUdpPort) -> str:
    """Return the name of the Envoy listener and cluster for a published TCP or UDP port."""
    return f"{PORT_NAME_PREFIX}{port.protocol}:{port.number}"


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
    """Build a raw port's external listener on the node's address."""
    return _build_listener(
        raw_port_resource_name(port),
        port,
        ingress.socket_address(port.number, ingress.raw_ports_address),
        exclusive=bool(ingress.netns_path),
    )


def _build_listener(
    name: str, port: PublishedTcpUdpPort, address: dict[str, Any], *, exclusive: bool
) -> Any:
    if port.protocol == "tcp":
        return build_tcp_proxy_listener(
            name, address, raw_port_resource_name(port), exclusive=exclusive
        )
    route = {
        "@type": f"{_EXTENSIONS_URL}filters.udp.udp_proxy.v3.Route",
        "cluster": raw_port_resource_name(port),
    }
    proxy = {
        "@type": f"{_EXTENSIONS_URL}filters.udp.udp_proxy.v3.UdpProxyConfig",
        "stat_prefix": "port",
        "matcher": {"on_no_match": {"action": {"name": "route", "typed_config": route}}},
        "idle_timeout": UDP_IDLE_TIMEOUT,
        "upstream_socket_config": {"max_rx_datagram_size": MAX_DATAGRAM_BYTES},
    }
    return json_format.ParseDict(
        {
            "name": name,
            "address": {"socket_address": {**address, "protocol": "UDP"}},
            # One socket per worker: Envoy requires this if it has several workers.
            "enable_reuse_port": True,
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


def build_raw_port_endpoints(port: PublishedTcpUdpPort, upstream: UpstreamCluster) -> Any:
    """Build the Envoy endpoint list for a published TCP or UDP port, pointing at the containers'
    target port.

    UDP traffic is never held (made to wait for a replica), unlike TCP connections.
    """
    endpoints = (
        msgspec.structs.replace(endpoint, port=port.target_port) for endpoint in upstream.endpoints
    )
    held = upstream.held and port.protocol == "tcp"
    return build_cluster_load_assignment(
        UpstreamCluster(upstream.service, tuple(endpoints), held), raw_port_resource_name(port)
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
        without_backends, conflicts = {}, {}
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
        self._open, self._without_backends, self._conflicts = chosen, without_backends, conflicts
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
                        if raw_port_resource_name(port) not in busy
                    }
            if freed or self._drained & self._without_backends.keys():
                self._on_change()

    async def _identify_owners(self, *, refresh: bool) -> None:
        before = self._owners
        self._owners = {key: owner for key, owner in before.items() if key in self._conflicts}
        for key in self._conflicts.keys() - (set() if refresh else before.keys()):
            names: dict[int, str] = {}
            with contextlib.suppress(OSError):
                names = await asyncio.to_thread(socket_owner_names, _port_inodes(key))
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
            inodes = _port_inodes(key)
        except OSError:
            return True  # unknown; if this is wrong, Envoy reports it
        return bool(inodes) and any(inodes & socket_inodes(pid) for pid in self._pids())


def _port_inodes(key: PortKey) -> set[int]:
    return {sock.inode for sock in listening_sockets() if (sock.protocol, sock.port) == key}


# port owners Ask the kernel which programs have which ports in this process's network namespace.

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLMSG_DONE, _NLMSG_ERROR = 4, 20, 3, 2
_DUMP_FLAGS = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_NETLINK_HEADER = struct.Struct("=IHHII")  # nlmsghdr
_DIAG_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, extensions, states
_DIAG_RESPONSE = struct.Struct("=4x2s62xI")  # inet_diag_msg: the port, and last the inode
_LISTEN_STATE, _UNCONNECTED_STATE = 1 << 10, 1 << 7
"""State masks (TCP_LISTEN, TCP_CLOSE) for listening TCP and unconnected UDP sockets."""

PortKey = tuple[ListenProtocol, int]
SocketDump = list[tuple[ListenProtocol, bytes]]


class ListeningSocket(NamedTuple):
    """A listening TCP or unconnected UDP socket. `inode` is unique on the system."""

    protocol: ListenProtocol
    port: int
    inode: int


def listening_sockets() -> Iterator[ListeningSocket]:
    """Yield all listening sockets, including IPv6 ones, which may also occupy IPv4 ports.

    Raises OSError if the kernel lacks sock_diag.
    """
    return parse_socket_dump(dump_listening_sockets())


def parse_socket_dump(dump: SocketDump) -> Iterator[ListeningSocket]:
    """Yield the sockets in a result of `dump_listening_sockets`."""
    for protocol, messages in dump:
        offset = 0
        while offset < len(messages):
            size = _NETLINK_HEADER.unpack_from(messages, offset)[0]
            port, inode = _DIAG_RESPONSE.unpack_from(messages, offset + _NETLINK_HEADER.size)
            yield ListeningSocket(protocol, int.from_bytes(port), inode)
            offset += (size + 3) & ~3


def dump_listening_sockets() -> SocketDump:
    """Return the kernel's unparsed list of listening sockets, which is cheap to compare.

    Uses sock_diag(7), because `/proc/net/tcp` walks all connections however few lines are read.
    Raises OSError if the kernel lacks sock_diag.
    """
    dump: SocketDump = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            tcp = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, 0, _LISTEN_STATE)
            udp = _DIAG_REQUEST.pack(family, socket.IPPROTO_UDP, 0, _UNCONNECTED_STATE)
            dump += ("tcp", _query_sock_diag(kernel, tcp)), ("udp", _query_sock_diag(kernel, udp))
    return dump


def _query_sock_diag(kernel: socket.socket, request: bytes) -> bytes:
    """Return the netlink messages of one dump, without the message that ends it."""
    head = _NETLINK_HEADER.pack(
        _NETLINK_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_FLAGS, 0, 0
    )
    kernel.send(head + request)
    messages = b""
    while True:
        payload, offset = kernel.recv(1 << 16), 0
        while offset < len(payload):
            size, kind, _, _, _ = _NETLINK_HEADER.unpack_from(payload, offset)
            if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                return messages + payload[:offset]
            offset += (size + 3) & ~3
        messages += payload


def socket_inodes(pid: int) -> set[int]:
    """Return the inodes of a process's sockets, or an empty set if it has exited."""
    inodes = set()
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for entry in os.scandir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):
                link = os.readlink(entry.path)
                if link.startswith("socket:["):
                    inodes.add(int(link[8:-1]))
    return inodes


def socket_owner_names(inodes: set[int]) -> dict[int, str]:
    """Map socket inodes to program names.

    A scan of all processes takes tens of milliseconds. It starts with the highest PIDs, because a
    new socket usually belongs to a new process, and stops when all owners are known.
    """
    names: dict[int, str] = {}
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()] if inodes else []
    for pid in sorted(pids, reverse=True):
        if owned := (inodes & socket_inodes(pid)) - names.keys():
            with suppress(FileNotFoundError, ProcessLookupError):
                names |= dict.fromkeys(owned, Path(f"/proc/{pid}/comm").read_text().strip())
            if len(names) == len(inodes):
                break
    return names


def is_port_free(address: str, protocol: ListenProtocol, port: int) -> bool:
    """Return False if the port is in use.

    Other bind errors are left for the caller to encounter.
    """
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET, kind) as probe:
        if protocol == "tcp":  # an earlier listener's connections may be in TIME_WAIT
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError as error:
            return error.errno != errno.EADDRINUSE
    return True


# unresponsive nodes Distinguish dead nodes from busy ones, and close the connections to dead ones.
#
# A paused program (garbage collection, a checkpoint, CPU throttling) does not read, which TCP's
# timers cannot tell from a network failure. Its kernel still answers, so each node pings the others
# by ICMP:
#
# - No reply for 1.25 s: send no new traffic there, abort waiting requests, and retry them elsewhere
#   if that is safe.
# - `down` in the state: also close connections to virtual addresses, which survive a short outage.
#
# A node without connections has no request to abort. In a large cluster it pings the peers that
# reply less often, so that its idle cost does not grow with their number.

PING_INTERVAL_S = 0.25
MAX_PEERS_AT_FULL_PACE, IDLE_PING_INTERVAL_S = 5, 2.0
"""With more peers, a node without connections uses this interval. Its first request to a dead peer
is still aborted and retried before Envoy's connect timeout of 5 s.
"""
MAX_MISSED_PINGS = 5
"""A peer is unresponsive after this many consecutive missed pings. Pings are counted only while
this process is reading, because an unread reply is still a reply.
"""
MAX_INITIAL_MISSED_PINGS = 60
"""The larger allowance for a peer that has never replied, whose tunnel may still be starting."""
KILL_COMMAND_TIMEOUT_S = 5.0
"""The timeout for `ss`, which normally takes 20 ms."""
KILL_REPEAT_DELAY_S = 1.0
"""A second pass after this delay closes connections that were being opened or still routed."""

_ICMP_ECHO, _ICMP_ECHO_REPLY = 8, 0  # RFC 792


class MonitoredPeer(NamedTuple):
    """Another node: its address to ping, its container network, and whether it is marked down."""

    address: str
    network: str
    down: bool = False


class PeerReachabilityMonitor:
    """Pings other nodes and closes the connections to those that stop responding.

    `make_socket` creates a raw ICMP socket in the namespace at `netns_path`. `on_change` receives
    the networks of the unresponsive peers. `pings_since_contact` is updated in place: for each peer
    that is up, the pings sent since its last reply or ping. `has_connections` returns True if the
    node may be waiting for a response from a peer.
    """

    def __init__(
        self,
        netns_path: str,
        make_socket: Callable[[], socket.socket],
        on_change: Callable[[frozenset[str]], None],
        pings_since_contact: dict[str, int] | None = None,
        has_connections: Callable[[], bool] = lambda: True,
    ) -> None:
        self._has_connections = has_connections
        self._next_round_at = 0.0  # when to ping the peers that have replied
        self._netns_path = netns_path
        self._make_socket = make_socket
        self._on_change = on_change
        self._pings_since_contact = {} if pings_since_contact is None else pings_since_contact
        self._ping_id = os.urandom(2)
        self._missed_pings: dict[str, int] = {}
        self._unresponsive: frozenset[str] = frozenset()
        self._down: frozenset[str] = frozenset()

    async def ping_peers_until_cancelled(
        self, peers: Callable[[], Iterable[MonitoredPeer]]
    ) -> None:
        """Ping the peers until cancelled."""
        icmp_socket = await asyncio.to_thread(self._make_socket)
        icmp_socket.setblocking(False)
        kill_tasks: set[asyncio.Task[None]] = set()
        try:
            while True:
                current_peers = tuple(peers())
                for networks, mark in self._poll(icmp_socket, current_peers):
                    task = asyncio.create_task(self._kill_connections(networks, mark))
                    kill_tasks.add(task)
                    task.add_done_callback(kill_tasks.discard)
                await asyncio.sleep(self._next_poll_delay_s())
        finally:
            icmp_socket.close()
            for task in kill_tasks:
                task.cancel()

    def _next_poll_delay_s(self) -> float:
        """Return the ping interval while a reply is outstanding, or else the time to a round."""
        if any(self._missed_pings.values()):
            return PING_INTERVAL_S
        return max(PING_INTERVAL_S, self._next_round_at - monotonic())

    def _select_peers_to_ping(self, peers: tuple[MonitoredPeer, ...]) -> tuple[MonitoredPeer, ...]:
        """Return all peers if a round is due, and otherwise those that have not replied."""
        now = monotonic()
        if now < self._next_round_at:
            return tuple(peer for peer in peers if self._missed_pings[peer.address])
        if len(peers) > MAX_PEERS_AT_FULL_PACE and not self._has_connections():
            self._next_round_at = now + time_to_next_tick_s(IDLE_PING_INTERVAL_S)
        return peers

    def _poll(
        self, icmp_socket: socket.socket, peers: tuple[MonitoredPeer, ...]
    ) -> list[tuple[frozenset[str], int | None]]:
        """Read pending ICMP replies, ping the peer nodes that are due, and detect the peers that
        became unresponsive or down.

        Returns the networks and socket marks of the connections to close.
        """
        self._read_replies(icmp_socket)
        self._missed_pings = {
            peer.address: self._missed_pings.get(
                peer.address, MAX_MISSED_PINGS - MAX_INITIAL_MISSED_PINGS
            )
            for peer in peers
        }
        up = {
            peer.address: self._pings_since_contact.get(peer.address, 0)
            for peer in peers
            if not peer.down
        }
        for peer in self._select_peers_to_ping(peers):
            _send_ping(icmp_socket, peer.address, self._ping_id)
            # A new peer's count rises from below zero. It skips zero, which means "replied".
            missed = self._missed_pings[peer.address]
            self._missed_pings[peer.address] = missed + 1 or 1
            if not peer.down:
                up[peer.address] += 1
        self._pings_since_contact.clear()
        self._pings_since_contact.update(up)
        unresponsive = frozenset(
            peer.network
            for peer in peers
            if self._missed_pings.get(peer.address, 0) > MAX_MISSED_PINGS
        )
        down = frozenset(peer.network for peer in peers if peer.down)
        kills: list[tuple[frozenset[str], int | None]] = []
        if unresponsive != self._unresponsive:
            log.info("peers_silent", networks=sorted(unresponsive))
            kills.append((unresponsive - self._unresponsive, HTTP_SOCKET_MARK))
            self._unresponsive = unresponsive
            self._on_change(unresponsive)
        if down != self._down:
            kills.append((down - self._down, None))
            self._down = down
        return [(networks, mark) for networks, mark in kills if networks]

    def _read_replies(self, icmp_socket: socket.socket) -> None:
        while True:
            try:
                packet, (address, _) = icmp_socket.recvfrom(2048)
            except BlockingIOError:
                return
            except OSError:
                continue  # an ICMP error from a router, which this call consumed
            payload = packet[(packet[0] & 15) * 4 :]
            if payload[:1] in (bytes([_ICMP_ECHO]), bytes([_ICMP_ECHO_REPLY])):
                self._pings_since_contact.pop(address, None)
            if payload[:1] == bytes([_ICMP_ECHO_REPLY]) and payload[4:6] == self._ping_id:
                self._missed_pings[address] = 0

    async def _kill_connections(self, networks: frozenset[str], mark: int | None) -> None:
        """Close the connections to these networks that have socket mark `mark`, or all if it is
        None.
        """
        for pause_s in (0.0, KILL_REPEAT_DELAY_S):
            await asyncio.sleep(pause_s)
            for network in sorted(networks):
                marked = ["and", "fwmark", "=", f"{mark:#x}"] if mark is not None else []
                await self._run_in_namespace(
                    "ss", "-K", "-Htn", "state", "connected", "dst", network, *marked
                )

    async def _run_in_namespace(self, *command: str) -> None:
        try:
            process = await asyncio.create_subprocess_exec(
                "nsenter",
                f"--net={self._netns_path}",
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
        except OSError as error:
            log.warning("connections_not_ended", reason=str(error))
            return
        try:
            async with asyncio.timeout(KILL_COMMAND_TIMEOUT_S):
                out, _ = await process.communicate()
        except TimeoutError:
            process.kill()
            await process.wait()
            return
        if out:
            log.info("connections_ended", command=" ".join(command), count=len(out.splitlines()))


class TcpConnectionCounter:
    """Reads the number of established TCP connections in a network namespace. Close it after use.

    The constructor blocks, and raises OSError or `NetworkSetupError`.
    """

    def __init__(self, netns_path: str) -> None:
        # The open file keeps showing the namespace in which it was opened.
        self._descriptor = run_in_namespace(
            Path(netns_path), lambda: os.open("/proc/thread-self/net/snmp", os.O_RDONLY)
        )

    def count_established(self) -> int:
        lines = os.pread(self._descriptor, 16 << 10, 0).splitlines()
        names, values = (line.split() for line in lines if line.startswith(b"Tcp:"))
        return int(values[names.index(b"CurrEstab")])

    def close(self) -> None:
        os.close(self._descriptor)


def _send_ping(icmp_socket: socket.socket, address: str, identity: bytes) -> None:
    """Send an ICMP echo request. A failure to send counts as a missed ping."""
    head = bytes([_ICMP_ECHO, 0])
    total = (head[0] << 8) + int.from_bytes(identity)
    checksum = ~(total + (total >> 16)) & 0xFFFF
    try:
        icmp_socket.sendto(head + checksum.to_bytes(2) + identity + bytes(2), (address, 0))
    except OSError:
        return
