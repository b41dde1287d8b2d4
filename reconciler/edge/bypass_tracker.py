"""Do for the connections that bypass Envoy what Envoy does for its own: report those that a drain
must wait for, and close those whose replica is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Set
from ipaddress import IPv4Address, IPv4Network
from time import monotonic

import structlog

from reconciler.errors import MillError
from reconciler.fsm.state import State
from reconciler.net.bypass_connections import (
    list_bypass_connections,
    reset_connections,
    send_keepalive_probes,
)
from reconciler.net.conntrack import TcpFlow
from reconciler.net.netns import NodeNetworkLayout
from reconciler.util.asyncio_helpers import completes_within

log = structlog.get_logger()

UNREACHABLE_TIMEOUT_S = 40.0
"""Connections to a node that is silent for this long are closed even if no leader marks it down.
Envoy's keepalive closes its connections after the same time.
"""
KEEPALIVE_INTERVAL_S = 3600.0
KEEPALIVE_BELOW_S = 86_400
"""Connections whose conntrack entry expires within this time get a keepalive probe. The kernel
would otherwise forget an idle connection after five days.
"""
REPEAT_PROBE_DELAY_S = 1.0
"""A reset is repeated after this delay, because Linux answers only two probes a second."""
RETRY_DELAY_S = 5.0


class BypassConnectionTracker:
    """Watches the connections that one node forwards to services without Envoy.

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
        self._listing = asyncio.Lock()
        self._wake = asyncio.Event()

    def update(self, backends: Set[str], state: State, unreachable_networks: Set[str]) -> None:
        """Record the addresses to which the loaded rules send new connections, and the state."""
        self._former = (self._former | (self._current - backends)) - backends
        self._current, self._state = backends, state
        if unreachable_networks != self._unreachable_since.keys():
            self._unreachable_since = {
                network: self._unreachable_since.get(network, monotonic())
                for network in unreachable_networks
            }
            self._wake.set()
        if not self._has_listed or self._select_dead(self._former):
            self._wake.set()

    async def select_busy(self, addresses: Set[str]) -> set[str]:
        """Return the container addresses that have open connections, or all if that is unknown."""
        if self._state is None or (
            self._has_listed and addresses.isdisjoint(self._former | self._current)
        ):
            return set()
        try:
            return {flow.backend for flow in await self._list_connections()} & addresses
        except (MillError, OSError):
            return set(addresses)

    async def run(self) -> None:
        """Close the connections to dead replicas and keep idle ones alive, until cancelled."""
        await self._wake.wait()
        while True:
            self._wake.clear()
            try:
                await self._sweep()
                delay_s = self._next_sweep_delay_s()
            except (MillError, OSError) as error:
                log.warning("connections_not_ended", reason=str(error))
                delay_s = RETRY_DELAY_S
            await completes_within(delay_s, self._wake.wait())

    async def _sweep(self) -> None:
        flows = await self._list_connections()
        dead = self._select_dead({flow.backend for flow in flows})
        broken = [flow for flow in flows if flow.backend in dead]
        idle = [f for f in flows if f.backend not in dead and f.expires_in_s < KEEPALIVE_BELOW_S]
        if broken:
            await asyncio.to_thread(reset_connections, self._layout, broken)
            log.info("connections_ended", backends=sorted(dead), count=len(broken))
            await asyncio.sleep(REPEAT_PROBE_DELAY_S)
        self._former -= dead
        await asyncio.to_thread(send_keepalive_probes, self._layout, [*broken, *idle])

    async def _list_connections(self) -> list[TcpFlow]:
        async with self._listing:
            # An address that is replaced during the listing may still get a connection.
            settled = set(self._former)
            flows = await asyncio.to_thread(list_bypass_connections, self._layout)
            connected = {flow.backend for flow in flows}
            self._former = ((self._former - settled) | connected) - self._current
            self._has_listed = True
            return flows

    def _select_dead(self, addresses: set[str]) -> set[str]:
        """Return the addresses whose container has ended, or whose node has long been silent."""
        if not addresses or self._state is None:
            return set()
        active = {holder.address for holder in self._state.active_allocs_and_runs()}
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
        if self._select_dead(self._former):  # a timeout passed during the sweep
            return 0.0
        remaining = (
            since + self._unreachable_timeout_s - monotonic()
            for since in self._unreachable_since.values()
        )
        return min((delay_s for delay_s in remaining if delay_s > 0), default=KEEPALIVE_INTERVAL_S)
