"""Decide which traffic to a service's address the kernel forwards, and keep its rules up to date.

That is every port on which Envoy does not listen, and Envoy's TCP ports while it could neither try
another replica nor make a connection wait.
"""

from __future__ import annotations

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Callable, Set
from ipaddress import IPv4Address, IPv4Network

import structlog

from reconciler.edge.bypass_tracker import BypassConnectionTracker
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    UpstreamCluster,
    UpstreamEndpoint,
    allocation_endpoint_on_port,
    can_receive_traffic_on_any_port,
    exclude_endpoints_in_networks,
    routable_endpoints,
)
from reconciler.errors import MillError
from reconciler.fsm.state import State
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.service_nat import (
    ServiceNat,
    delete_stale_udp_flows,
    ensure_service_nat,
    has_removed_backends,
)

log = structlog.get_logger()

RETRY_DELAY_S = 5.0


def build_service_nat(
    state: State, table: EdgeRoutingTable, avoided_networks: frozenset[str] = frozenset()
) -> ServiceNat:
    """Compute the NAT rules that forward each service's virtual IP address to its containers.

    The rules match `table`, which Envoy serves for `state`. Services without a `port` are not in
    the table. Their allocations are chosen by the same rules.
    """
    if not can_receive_traffic_on_any_port(state):
        return ServiceNat()
    workers: dict[str, list[UpstreamEndpoint]] = defaultdict(list)
    for alloc in state.allocations.values():
        if alloc.port is None and (endpoint := allocation_endpoint_on_port(state, alloc, 0)):
            workers[alloc.service].append(endpoint)
    worker_table = EdgeRoutingTable(
        tuple(UpstreamCluster(name, routable_endpoints(items)) for name, items in workers.items())
    )
    backends = {}
    for cluster in (
        *exclude_endpoints_in_networks(worker_table, avoided_networks).clusters,
        *table.clusters,
    ):
        addresses = tuple(endpoint.ip for endpoint in cluster.endpoints if not endpoint.draining)
        if addresses and (service := state.services.get(cluster.service)):
            backends[service.vip] = addresses
    if not backends:
        return ServiceNat()
    proxied: set[tuple[str, str, int]] = {(item.ip, "tcp", item.port) for item in table.addresses}
    proxied.update((port.vip, port.protocol, port.target_port) for port in table.ports)
    bypassed = _find_bypassed_ports(table, avoided_networks)
    return ServiceNat(
        backends,
        frozenset(entry for entry in proxied if entry[0] in backends),
        frozenset(entry for entry in bypassed if entry[0] in backends),
    )


def _find_bypassed_ports(
    table: EdgeRoutingTable, avoided_networks: frozenset[str]
) -> set[tuple[str, int]]:
    """Return the service addresses and TCP ports for which Envoy would only copy bytes.

    A deploy by itself is no reason to use Envoy: the connection pools that its containers open
    would stay there for as long as they run.
    """
    avoided = [IPv4Network(network) for network in avoided_networks]
    only_endpoints = {}
    for cluster in table.clusters:
        serving = [endpoint for endpoint in cluster.endpoints if not endpoint.draining]
        if (
            len(serving) == 1
            and not cluster.held
            and not any(IPv4Address(serving[0].ip) in network for network in avoided)
        ):
            only_endpoints[cluster.service] = serving[0]
    # Envoy adds the PROXY header, and maps the port while a deploy changes it.
    rewritten = {
        (port.vip, port.target_port)
        for port in table.ports
        if port.protocol == "tcp" and port.proxy_protocol
    }
    candidates = {
        (port.vip, port.target_port)
        for port in table.ports
        if port.protocol == "tcp" and port.service in only_endpoints
    }
    for address in table.addresses:
        if endpoint := only_endpoints.get(address.service):
            (candidates if endpoint.port == address.port else rewritten).add(
                (address.ip, address.port)
            )
    return candidates - rewritten


class ServiceNatController:
    """Keeps a node's NAT rules for services up to date.

    A failure is a `warning`: Envoy still serves the declared ports, so deploys must continue. It
    is also an `error` of the edge only if outdated rules bypass Envoy. `on_change` is called if the
    warning changes.
    """

    def __init__(self, layout: NodeNetworkLayout, on_change: Callable[[], None]) -> None:
        self._layout = layout
        self._on_change = on_change
        self._desired = ServiceNat()
        self._applied: ServiceNat | None = None  # an earlier process may have left rules
        self._last_loaded = ServiceNat()  # a failed transaction leaves these rules in place
        self._connections = BypassConnectionTracker(layout)
        self._inputs: tuple[State, frozenset[str]] | None = None
        self._lock = asyncio.Lock()
        self._needs_follow_up = asyncio.Event()
        self.warning = ""

    @property
    def error(self) -> str:
        """The reason why connections still bypass Envoy although they should not, or ""."""
        loaded, desired = self._last_loaded, self._desired
        if self.warning and not (
            loaded.bypassed <= desired.bypassed
            and loaded.bypass_backends <= desired.bypass_backends
        ):
            return self.warning
        return ""

    async def select_busy(self, addresses: Set[str]) -> set[str]:
        """Return the container addresses with open connections that bypass Envoy."""
        return await self._connections.select_busy(addresses)

    async def apply(
        self, state: State, table: EdgeRoutingTable, avoided_networks: frozenset[str]
    ) -> None:
        """Load the NAT rules that match Envoy's `table` into the kernel, if they have changed.
        `run` retries after a failure.
        """
        self._desired = nat = build_service_nat(state, table, avoided_networks)
        self._inputs = state, avoided_networks
        # nftables is optional for `mill dev`, which reports once that it is missing.
        if nat != self._applied and not self.warning and shutil.which("nft"):
            before = self._applied
            await self._load_rules()
            if self.warning or before is None or has_removed_backends(before, nat):
                self._needs_follow_up.set()
        self._update_tracker()

    async def run(self) -> None:
        """Maintain the rules and the tracked connections, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._connections.run())
            group.create_task(self._follow_up())

    def _update_tracker(self) -> None:
        if self._inputs and (self._applied is not None or self._last_loaded.bypassed):
            self._connections.update(self._last_loaded.bypass_backends, *self._inputs)

    async def _follow_up(self) -> None:
        """Retry failed updates of the NAT rules and delete stale tracked UDP flows, until
        cancelled.

        Listing the flows walks the kernel's whole table, which takes about 10 ms of CPU time. So
        it is done only after a backend was removed, and deploys do not wait for it.
        """
        while True:
            await self._needs_follow_up.wait()
            self._needs_follow_up.clear()
            while self.warning:
                await asyncio.sleep(RETRY_DELAY_S)
                await self._load_rules()
                self._update_tracker()
            try:
                async with self._lock:
                    applied = self._applied
                if applied is not None:
                    await delete_stale_udp_flows(self._layout, applied)
            except (MillError, OSError) as error:
                log.warning("udp_flows_not_deleted", reason=str(error))

    async def _load_rules(self) -> None:
        warning = ""
        async with self._lock:
            try:
                while self._applied != (desired := self._desired):
                    # The rules are unknown if the command fails or is cancelled.
                    loaded, self._applied = self._applied, None
                    await ensure_service_nat(self._layout, desired, loaded)
                    self._applied = self._last_loaded = desired
            except (MillError, OSError) as error:
                warning = (
                    f"cannot forward the undeclared ports of services: {error}; check that the "
                    "kernel supports nftables NAT "
                    "(`modprobe -a nft_nat nft_numgen nft_ct nft_limit`)"
                )
        if warning != self.warning:
            if warning:
                log.warning("service_nat_failed", reason=warning)
            self.warning = warning
            self._on_change()
