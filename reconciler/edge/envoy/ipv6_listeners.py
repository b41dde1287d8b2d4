"""Serve the ingress and raw ports on IPv6 too, if they listen on all IPv4 addresses.

Each IPv4 listener gets a copy on `[::]`. Envoy sets IPV6_V6ONLY on it, so an IPv4 client never
appears as a mapped address. One listener with `additional_addresses` would load its certificates
only once, but Envoy rejects all of it if one address cannot be bound, and has to bind the IPv4 port
again when the list changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable, Iterable
from pathlib import Path
from time import monotonic
from typing import NamedTuple

import structlog
from envoy.config.listener.v3 import listener_pb2

from reconciler.edge.envoy.listeners import IPV6_SUFFIX, IngressConfig
from reconciler.edge.envoy.tcp_udp_ports import (
    ALLOW_IPV6_FRAGMENTS,
    PORT_NAME_PREFIX,
    PORT_POLL_INTERVAL_S,
    raw_port_resource_name,
)
from reconciler.edge.envoy.xds import LDS, SerializedXdsResource, XdsResources
from reconciler.edge.envoy.xds_resources import serialize_xds_resource
from reconciler.edge.listening_sockets import (
    PortKey,
    port_inodes,
    probe_port,
    socket_inodes,
    socket_owner_names,
)
from reconciler.edge.routing_table import PublishedTcpUdpPort
from reconciler.net.netns import run_in_namespace

log = structlog.get_logger()

ALL_IPV4_ADDRESSES, ALL_IPV6_ADDRESSES = "0.0.0.0", "::"  # noqa: S104

REJECTED_RETRY_DELAY_S = 600.0
"""How long a port stays closed after Envoy rejected its listener although the port seems free."""

_MAX_REASON_CHARS = 300


class _ClosedPort(NamedTuple):
    """Why a port is closed on IPv6. `holders` are the inodes of the sockets that have it."""

    reason: str
    holders: frozenset[int] = frozenset()
    retry_at: float = 0.0


class Ipv6Listeners:
    """Adds an IPv6 listener for each public port that Envoy can bind, and polls the other ports.

    `pids` returns the node's Envoy processes. `on_change` is called if `add_to` would give a new
    result, or the warnings have changed.
    """

    def __init__(
        self,
        ingress: IngressConfig,
        pids: Callable[[], Iterable[int]],
        on_change: Callable[[], None],
    ) -> None:
        self._ingress = ingress
        self._pids = pids
        self._on_change = on_change
        self._open: dict[PortKey, str] = {}
        """The name of the IPv6 listener on each open port."""
        self._closed: dict[PortKey, _ClosedPort] = {}
        self._owner_names: dict[frozenset[int], str] = {}
        self._copies: dict[str, SerializedXdsResource] = {}
        """The IPv6 listeners, by the version of their original."""
        self._has_closed_ports = asyncio.Event()

    @property
    def warnings(self) -> tuple[str, ...]:
        """A message for each port that serves only IPv4 although the kernel has IPv6."""
        return tuple(
            f"{protocol} port {number} is not served on IPv6: "
            + (
                f"{self._owner_names.get(closed.holders) or 'another program'} is using it; stop "
                "that program, or remove this node's AAAA records"
                if closed.holders
                else closed.reason
            )
            for (protocol, number), closed in sorted(self._closed.items())
        )

    @property
    def is_http_open(self) -> bool:
        """True if the HTTP port, which answers ACME challenges, is served on IPv6."""
        return ("tcp", self._ingress.http_port) in self._open

    def add_to(self, resources: XdsResources, ports: Iterable[PublishedTcpUdpPort]) -> XdsResources:
        """Return the resources with an IPv6 copy of each public listener whose port is free."""
        listeners = dict(resources[LDS])
        before = self.warnings
        opened = {}
        closed = {}
        copies = {}
        for name, key in self._list_public_listeners(ports).items():
            if (original := listeners.get(name)) is None:
                continue
            try:
                if key not in self._open and (obstacle := self._find_obstacle(key)):
                    closed[key] = obstacle
                    continue
            except OSError:
                continue  # The kernel has no IPv6, which `mill doctor` reports.
            opened[key] = name + IPV6_SUFFIX
            listeners[opened[key]] = copies[original.version] = self._copies.get(
                original.version
            ) or _copy_for_ipv6(original, opened[key])
        self._open = opened
        self._closed = closed
        self._copies = copies
        if closed:
            self._has_closed_ports.set()
        else:
            self._has_closed_ports.clear()
        if self.warnings != before:
            self._on_change()
        return {**resources, LDS: listeners}

    def clear_open_ports_cache(self) -> None:
        self._open = {}

    def record_rejections(self, nacks: tuple[str, ...]) -> None:
        """Close the ports whose IPv6 listeners Envoy rejected, so that the next update succeeds."""
        for key, name in list(self._open.items()):
            if nack := next((nack for nack in nacks if f"{name}:" in nack), ""):
                reason = nack.partition(f"{name}:")[2].strip().partition("\n")[0]
                del self._open[key]
                self._closed[key] = _ClosedPort(
                    reason[:_MAX_REASON_CHARS], retry_at=monotonic() + REJECTED_RETRY_DELAY_S
                )
                self._on_change()

    async def poll_closed_ports(self) -> None:
        """Identify the programs that have IPv6 ports and wait for their exit, until cancelled."""
        while True:
            await self._has_closed_ports.wait()
            await self._identify_owners()
            await asyncio.sleep(PORT_POLL_INTERVAL_S)
            with contextlib.suppress(OSError):
                if any(self._find_obstacle(key) != old for key, old in self._closed.items()):
                    self._on_change()

    async def _identify_owners(self) -> None:
        before = self._owner_names
        names = {}
        for (protocol, number), closed in list(self._closed.items()):
            if closed.holders in before:
                names[closed.holders] = before[closed.holders]
            elif closed.holders:
                owners = await asyncio.to_thread(socket_owner_names, set(closed.holders))
                names[closed.holders] = owner = next(iter(owners.values()), "")
                log.warning("port_taken", protocol=protocol, port=number, at="::", by=owner)
        self._owner_names = names
        if names != before:
            self._on_change()

    def _list_public_listeners(self, ports: Iterable[PublishedTcpUdpPort]) -> dict[str, PortKey]:
        """Return the port of each listener that would be on all IPv4 addresses, by name."""
        ingress = self._ingress
        listeners: dict[str, PortKey] = {}
        if ingress.address == ALL_IPV4_ADDRESSES:
            listeners = ingress.ports_by_listener
        if (ingress.raw_ports_address or ingress.address) == ALL_IPV4_ADDRESSES:
            listeners |= {raw_port_resource_name(p): (p.protocol, p.number) for p in ports}
        return listeners

    def _find_obstacle(self, key: PortKey) -> _ClosedPort | None:
        """Return the reason why Envoy cannot have a port, or None.

        Raises OSError if the kernel has no IPv6.
        """
        path = self._ingress.netns_path
        error, holders = run_in_namespace(Path(path), lambda: _probe(key)) if path else _probe(key)
        if error is None:
            earlier = self._closed.get(key)
            return earlier if earlier and monotonic() < earlier.retry_at else None
        if any(holders & socket_inodes(pid) for pid in self._pids()):
            return None  # Envoy has it from before the agent's restart.
        return _ClosedPort(error.strerror or str(error), holders)


def _probe(key: PortKey) -> tuple[OSError | None, frozenset[int]]:
    """Return the error from binding a port on IPv6, and the sockets that have the port."""
    error = probe_port(ALL_IPV6_ADDRESSES, *key)
    if error is None or error.errno != errno.EADDRINUSE:
        return error, frozenset()
    try:
        return error, frozenset(port_inodes(key, socket.AF_INET6))
    except OSError:
        return None, frozenset()  # It may be Envoy's own. If not, Envoy rejects the listener.


def _copy_for_ipv6(original: SerializedXdsResource, name: str) -> SerializedXdsResource:
    """Copy a listener with another name and address. Concatenated protobuf messages are merged."""
    changes = listener_pb2.Listener(name=name)
    changes.address.socket_address.address = ALL_IPV6_ADDRESSES
    if name.startswith(f"{PORT_NAME_PREFIX}udp:"):
        changes.socket_options.add(**ALLOW_IPV6_FRAGMENTS)
    return serialize_xds_resource(LDS, original.body.value + changes.SerializeToString())
