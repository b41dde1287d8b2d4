"""Track the connections that bypass Envoy: report those that a drain must wait for, probe idle
ones, and close those whose replica is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Set
from ipaddress import IPv4Address, IPv4Network
from time import monotonic

import structlog

from reconciler.edge.envoy.upstreams import HTTP_SOCKET_MARK
from reconciler.errors import MillError
from reconciler.fsm.state import State
from reconciler.net.bypass_connections import (
    abort_at_client,
    list_bypass_connections,
    list_forwarded_connections,
    reset_connections,
    send_keepalive_probes,
)
from reconciler.net.conntrack import TcpFlow
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.tcp_sockets import list_tcp_connections
from reconciler.plan.lingering import list_drained_addresses
from reconciler.util.aligned_timers import time_to_next_tick_s
from reconciler.util.asyncio_helpers import completes_within

log = structlog.get_logger()

UNREACHABLE_TIMEOUT_S = 40.0
"""Connections to a node that is silent for this long are closed even if no leader marks it down.
Envoy's keepalive closes its connections after the same time.
"""
KEEPALIVE_INTERVAL_S = 10.0
"""How often idle connections to other nodes are probed, as in Envoy. A container that has lost its
end in a power cut responds with a reset. The state cannot tell: without a leader, it never changes.
"""
OUTAGE_KEEPALIVE_INTERVAL_S, OUTAGE_PERIOD_S = 1.0, 60.0
"""The interval for this long after a node has fallen silent or returned."""
SINGLE_NODE_INTERVAL_S = 3600.0
KEEPALIVE_BELOW_S = 86_400
"""Connections within the node are probed if their conntrack entry expires within this time. The
kernel would otherwise forget an idle connection after five days.
"""
MAX_PROBES_PER_S = 1000
"""The interval grows with the number of connections, so that probes take little processor time."""
RECENT_USE_S = 1.0
"""A connection without data for this long is idle. Conntrack's times are no finer."""
REPEAT_PROBE_DELAY_S = 1.0
"""A reset is repeated after this delay, because Linux answers only two probes a second."""
RETRY_DELAY_S = 5.0


class BypassConnectionTracker:
    """Watches the connections between containers that one node forwards without Envoy.

    Listing them is costly, so it remembers which container addresses can have any.
    """

    def __init__(
        self, layout: NodeNetworkLayout, unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S
    ) -> None:
        self._layout = layout
        self._unreachable_timeout_s = unreachable_timeout_s
        self._state: State | None = None
        self._current: Set[str] = frozenset()
        self._former: set[str] = set()  # they get no new connections, but may have open ones
        self._has_listed = False  # an earlier process may have left connections
        self._unreachable_since: dict[str, float] = {}
        self._outage_until = 0.0
        self._probed_at: dict[bytes, float] = {}
        self._listing = asyncio.Lock()
        self._wake = asyncio.Event()

    def update(self, backends: Set[str], state: State, unreachable_networks: Set[str]) -> None:
        """Record the addresses to which the loaded rules send new connections, and the state."""
        self._former = (self._former | (self._current - backends)) - backends
        if self._state is None or len(self._state.nodes) != len(state.nodes):
            self._wake.set()
        self._current = backends
        self._state = state
        if unreachable_networks != self._unreachable_since.keys():
            self._unreachable_since = {
                network: self._unreachable_since.get(network, monotonic())
                for network in unreachable_networks
            }
            self._outage_until = monotonic() + OUTAGE_PERIOD_S
            self._wake.set()
        if self._select_dead(self._former):
            self._wake.set()

    async def select_busy(self, addresses: Set[str]) -> set[str]:
        """Return the container addresses that have open connections, or all if that is unknown."""
        try:
            return {flow.backend for flow in await self._list_connections_to(addresses)}
        except MillError, OSError:
            return set(addresses)

    async def select_recently_used(self, addresses: Set[str]) -> set[str]:
        """Return the container addresses whose connections have just carried data, or all if that
        is unknown. This includes Envoy's connections, except those for routes.
        """
        if not addresses:
            return set()
        try:
            flows = await self._list_connections_to(addresses)
            since = monotonic() - RECENT_USE_S - 0.1  # the reply to a probe is no use
            used = {
                flow.backend
                for flow in flows
                if flow.is_active and self._probed_at.get(flow.key, 0.0) < since
            }
            return used | await asyncio.to_thread(self._select_used_by_envoy, addresses - used)
        except MillError, OSError:
            return set(addresses)

    async def run(self) -> None:
        """Close the connections to dead replicas and probe idle ones, until cancelled."""
        await self._wake.wait()
        while True:
            self._wake.clear()
            try:
                count = await self._sweep()
                delay_s = max(self._next_sweep_delay_s(), count / MAX_PROBES_PER_S)
            except (MillError, OSError) as error:
                log.warning("connections_not_ended", reason=str(error))
                delay_s = RETRY_DELAY_S
            await completes_within(delay_s, self._wake.wait())

    async def _sweep(self) -> int:
        """Reset the connections to dead replicas, probe idle ones, and return the number of all."""
        flows = await self._list_connections(only_declared_ports=False)
        dead = self._select_dead({flow.backend for flow in flows})
        translated = list[TcpFlow]()
        direct = list[TcpFlow]()
        idle = list[TcpFlow]()
        local_prefix = self._layout.subnet.removesuffix("0/24")
        for flow in flows:
            if flow.backend in dead:
                (direct if flow.backend == flow.destination[0] else translated).append(flow)
            elif not flow.is_active and (
                flow.expires_in_s < KEEPALIVE_BELOW_S or not flow.backend.startswith(local_prefix)
            ):
                idle.append(flow)
        self._former -= dead
        self._probed_at = {
            flow.key: self._probed_at[flow.key] for flow in flows if flow.key in self._probed_at
        } | {flow.key: monotonic() for flow in idle}
        if idle:
            await asyncio.to_thread(send_keepalive_probes, self._layout, idle)
        if direct:
            await self._abort_direct_connections(direct)
        if translated:
            await asyncio.to_thread(reset_connections, self._layout, translated)
            log.info("connections_ended", backends=sorted(dead), count=len(translated))
            await asyncio.sleep(REPEAT_PROBE_DELAY_S)
            await asyncio.to_thread(send_keepalive_probes, self._layout, translated)
        return len(flows)

    async def _abort_direct_connections(self, flows: list[TcpFlow]) -> None:
        """End connections to a container's own address, for which this node cannot respond."""
        clients = {flow.client[0] for flow in flows}
        for holder in self._state.active_allocs_and_runs() if self._state else ():
            if holder.address in clients:
                try:
                    await asyncio.to_thread(abort_at_client, self._layout, holder.id, flows)
                except (MillError, OSError) as error:
                    log.warning("connections_not_ended", alloc=holder.id, reason=str(error))

    def _select_used_by_envoy(self, addresses: Set[str]) -> set[str]:
        return {
            address
            for address in addresses
            for connection in list_tcp_connections(self._layout.node_netns_path, address)
            if connection.mark != HTTP_SOCKET_MARK and connection.idle_s < RECENT_USE_S
        }

    async def _list_connections_to(self, addresses: Set[str]) -> list[TcpFlow]:
        """Return the connections to the declared ports of these containers."""
        if (
            self._state is None
            or not addresses
            or (self._has_listed and addresses.isdisjoint(self._former | self._current))
        ):
            return []
        flows = await self._list_connections(only_declared_ports=True)
        return [flow for flow in flows if flow.backend in addresses]

    async def _list_connections(self, *, only_declared_ports: bool) -> list[TcpFlow]:
        list_flows = list_bypass_connections if only_declared_ports else list_forwarded_connections
        async with self._listing:
            # An address that is replaced during the listing may still get a connection.
            settled = set(self._former)
            flows = await asyncio.to_thread(list_flows, self._layout)
            connected = {flow.backend for flow in flows}
            self._former = ((self._former - settled) | connected) - self._current
            self._has_listed = True
            return flows

    def _select_dead(self, addresses: set[str]) -> set[str]:
        """Return the addresses whose container has ended, or whose node has long been silent."""
        if not addresses or self._state is None:
            return set()
        active = {holder.address for holder in self._state.containers_with_addresses()}
        local_prefix = self._layout.subnet.removesuffix("0/24")
        active -= {
            address
            for address in list_drained_addresses(self._state)
            if not address.startswith(local_prefix)
        }
        silent = [
            IPv4Network(network)
            for network, since in self._unreachable_since.items()
            if monotonic() - since >= self._unreachable_timeout_s
        ]
        return {
            address
            for address in addresses
            if address not in active or any(IPv4Address(address) in network for network in silent)
        }

    def _next_sweep_delay_s(self) -> float:
        if monotonic() < self._outage_until:
            return OUTAGE_KEEPALIVE_INTERVAL_S
        if self._state is not None and len(self._state.nodes) == 1:
            return SINGLE_NODE_INTERVAL_S
        return time_to_next_tick_s(KEEPALIVE_INTERVAL_S)
