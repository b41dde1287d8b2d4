"""Ping the other nodes, so that the edge avoids an unreachable one before it is marked down."""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from time import monotonic
from typing import NamedTuple

import structlog

from reconciler.edge.envoy.upstreams import HTTP_SOCKET_MARK
from reconciler.edge.packet_size_probes import RETRY_INTERVAL_S, PacketSizeProbes
from reconciler.edge.routing_table import UpstreamCluster
from reconciler.edge.spared_replicas import SparedReplicas
from reconciler.net.netns import run_in_namespace
from reconciler.util.aligned_timers import EARLY_WAKE_UP_S, time_to_next_tick_s
from reconciler.util.asyncio_helpers import completes_within

log = structlog.get_logger()


# Distinguish dead nodes from busy ones, and close the connections to dead ones.
#
# A paused program (garbage collection, a checkpoint, CPU throttling) does not read, which TCP's
# timers cannot tell from a network failure. Its kernel still answers, so each node pings the others
# by ICMP:
#
# - No reply for 1.25 s: send no new traffic there, abort waiting requests, and retry them elsewhere
#   if that is safe.
# - `down` in the state: also close connections to virtual addresses, which survive a short outage.
# - Both spare a service that has no other reachable replica, for up to 15 s (`spared_replicas.py`).
#
# A node without connections has no request to abort. In a large cluster it pings the peers that
# reply less often, so that its idle cost does not grow with their number.

PING_INTERVAL_S = 0.25
MAX_PEERS_AT_FULL_PACE, IDLE_PING_INTERVAL_S = 5, 10.0
"""With more peers, a node without connections uses this interval."""
CONNECTION_CHECK_INTERVAL_S = 2.0
"""How soon such a node notices a connection and resumes the full pace. Its first request to a dead
peer is still aborted and retried before Envoy's connect timeout of 5 s.
"""
MAX_MISSED_PINGS = 5
"""A peer is unresponsive after this many consecutive missed pings. Pings are counted only while
this process is reading, because an unread reply is still a reply.
"""
MAX_INITIAL_MISSED_PINGS = 60
"""The larger allowance for a peer that has never replied, whose tunnel may still be starting."""
REROUTE_TIMEOUT_S = 1.0
"""How long aborting requests waits for Envoy to drop the dead peers. A GET is retried only once,
and would otherwise fail if that retry went to another dead peer.
"""
KILL_COMMAND_TIMEOUT_S = 5.0
"""The timeout for `ss`, which normally takes 20 ms."""
KILL_REPEAT_DELAY_S = 1.0
"""A second pass after this delay closes connections that were being opened or still routed."""

_ICMP_ECHO, _ICMP_ECHO_REPLY = 8, 0  # RFC 792
_HEADER_BYTES = 28  # of IP and ICMP
_GET_MTU, _MTU_REQUEST = 0x8921, struct.Struct("16si20x")  # SIOCGIFMTU in netdevice(7)


class MonitoredPeer(NamedTuple):
    """Another node: its address to ping, its container network, and whether it is marked down.

    `has_unknown`: it is down, but has containers that stay in service while it answers pings.
    `drained`: the addresses of its containers that have been replaced.
    """

    address: str
    network: str
    down: bool = False
    has_unknown: bool = False
    drained: frozenset[str] = frozenset()


class PeerReachabilityMonitor:
    """Pings other nodes and closes the connections to those that stop responding.

    `make_socket` creates a raw ICMP socket in the namespace at `netns_path`. `on_change` receives
    the networks of the unresponsive peers. `pings_since_contact` is updated in place: for each peer
    that is up, the pings sent since its last reply or ping. `has_connections` returns True if the
    node may be waiting for a response from a peer. `wait_until_rerouted` returns once no new
    request goes to the networks that `on_change` last received. Peers also get pings with the MTU
    of `full_size_device`, if that is set. `list_upstreams` returns all services with their
    replicas, including the unreachable ones.
    """

    def __init__(
        self,
        netns_path: str,
        make_socket: Callable[[], socket.socket],
        on_change: Callable[[frozenset[str]], None],
        pings_since_contact: dict[str, int] | None = None,
        has_connections: Callable[[], bool] = lambda: True,
        wait_until_rerouted: Callable[[], Awaitable[object]] | None = None,
        full_size_device: str = "",
        list_upstreams: Callable[[], Iterable[UpstreamCluster]] = tuple,
        set_spared_services: Callable[[frozenset[str]], None] = lambda _: None,
    ) -> None:
        self._set_spared_services = set_spared_services
        self._list_upstreams = list_upstreams
        self._spared = SparedReplicas()
        self._full_size_device = full_size_device
        self._size_probes = PacketSizeProbes()
        self._next_size_check_at = 0.0
        self._wait_until_rerouted = wait_until_rerouted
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
        self._drained: frozenset[str] = frozenset()
        self._reachable: set[str] = set()

    @property
    def responsive(self) -> list[str]:
        """The addresses of the peers that reply to pings."""
        return [
            address
            for address, missed in self._missed_pings.items()
            if 0 <= missed <= MAX_MISSED_PINGS
        ]

    @property
    def size_limits(self) -> dict[str, int]:
        """The largest packet size that passes, by the address of each peer that has a limit."""
        return self._size_probes.limits

    @property
    def size_suspects(self) -> list[str]:
        """The addresses of the peers that have missed several full-size pings."""
        return self._size_probes.suspects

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
        """Return the ping interval, or longer if the node is idle and no reply is outstanding."""
        if any(self._missed_pings.values()) or monotonic() >= self._next_round_at:
            return PING_INTERVAL_S
        return time_to_next_tick_s(CONNECTION_CHECK_INTERVAL_S)

    def _select_peers_to_ping(self, peers: tuple[MonitoredPeer, ...]) -> tuple[MonitoredPeer, ...]:
        """Return all peers if a round is due, and otherwise those that have not replied."""
        now = monotonic()
        if len(peers) <= MAX_PEERS_AT_FULL_PACE or self._has_connections():
            self._next_round_at = now
        elif now + EARLY_WAKE_UP_S < self._next_round_at:
            return tuple(peer for peer in peers if self._missed_pings[peer.address])
        else:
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
            peer.address: self._missed_pings.get(peer.address, -MAX_INITIAL_MISSED_PINGS - 1)
            for peer in peers
        }
        self._send_size_probes(icmp_socket)
        up = {
            peer.address: self._pings_since_contact.get(peer.address, 0)
            for peer in peers
            if not peer.down
        }
        for peer in self._select_peers_to_ping(peers):
            _send_ping(icmp_socket, peer.address, self._ping_id)
            # A new peer's count rises from below zero. It skips the counts of a responsive peer.
            missed = self._missed_pings[peer.address]
            self._missed_pings[peer.address] = missed + 1 or MAX_MISSED_PINGS + 1
            if not peer.down:
                up[peer.address] += 1
        self._pings_since_contact.clear()
        self._pings_since_contact.update(up)
        unresponsive = frozenset(
            peer.network
            for peer in peers
            if self._missed_pings.get(peer.address, 0) > MAX_MISSED_PINGS
        )
        down = frozenset(
            peer.network
            for peer in peers
            if peer.down and (not peer.has_unknown or peer.network in unresponsive)
        )
        self._reachable = {peer.network for peer in peers} - unresponsive - down
        released = self._spared.update(
            self._list_upstreams(),
            {peer.network: self._missed_pings[peer.address] for peer in peers},
            unresponsive - self._unresponsive,
        )
        self._set_spared_services(self._spared.services)
        kills = [(released - down, HTTP_SOCKET_MARK), (released & down, None)]
        if unresponsive != self._unresponsive:
            log.info("peers_silent", networks=sorted(unresponsive))
            kills.append((unresponsive - self._unresponsive, HTTP_SOCKET_MARK))
            self._unresponsive = unresponsive
            self._on_change(unresponsive)
        if down != self._down:
            kills.append((down - self._down, None))
            self._down = down
        drained = frozenset(address for peer in peers for address in peer.drained)
        kills.append((drained - self._drained, None))
        self._drained = drained
        return [(networks, mark) for networks, mark in kills if networks]

    def _send_size_probes(self, icmp_socket: socket.socket) -> None:
        now = monotonic()
        if not self._full_size_device or now < self._next_size_check_at:
            return
        self._next_size_check_at = now + RETRY_INTERVAL_S
        try:
            request = _MTU_REQUEST.pack(self._full_size_device.encode(), 0)
            _, mtu = _MTU_REQUEST.unpack(fcntl.ioctl(icmp_socket, _GET_MTU, request))
        except OSError:
            return  # the device is being recreated
        answered = [address for address, missed in self._missed_pings.items() if not missed]
        for address, size in self._size_probes.select_probes(self.responsive, answered, mtu, now):
            _send_ping(icmp_socket, address, self._ping_id, size)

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
                if (size := int.from_bytes(packet[2:4])) > _HEADER_BYTES:
                    self._size_probes.record_reply(address, size)

    async def _kill_connections(self, networks: frozenset[str], mark: int | None) -> None:
        """Close the connections to these networks that have socket mark `mark`, or all if it is
        None. A peer that has recovered meanwhile is skipped, because it gets new requests again.
        """
        if self._wait_until_rerouted is not None:
            await completes_within(REROUTE_TIMEOUT_S, self._wait_until_rerouted())
        for pause_s in (0.0, KILL_REPEAT_DELAY_S):
            await asyncio.sleep(pause_s)
            for network in sorted(networks):
                if network in self._reachable:
                    continue
                selector = ["dst", network]
                if mark is not None:
                    selector += ["and", "fwmark", "=", f"{mark:#x}"]
                for address in self._spared.list_addresses(network):
                    selector += ["and", "not", "dst", address]
                await self._run_in_namespace("ss", "-K", "-Htn", "state", "connected", *selector)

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


def _send_ping(
    icmp_socket: socket.socket, address: str, identity: bytes, size: int = _HEADER_BYTES
) -> None:
    """Send an ICMP echo request of `size` bytes. A failure to send counts as a missed ping."""
    head = bytes([_ICMP_ECHO, 0])
    total = (head[0] << 8) + int.from_bytes(identity)
    checksum = ~(total + (total >> 16)) & 0xFFFF
    try:
        icmp_socket.sendto(
            head + checksum.to_bytes(2) + identity + bytes(2 + size - _HEADER_BYTES), (address, 0)
        )
    except OSError:
        return
