"""Make every port of a service's address reachable, also those on which Envoy does not listen."""

from __future__ import annotations

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Callable

import structlog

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
    """Compute the NAT rules that forward undeclared ports of each service's virtual IP address to
    its containers.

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
    return ServiceNat(backends, frozenset(entry for entry in proxied if entry[0] in backends))


class ServiceNatController:
    """Keeps a node's NAT rules for the undeclared ports of services up to date.

    A failure is a `warning`, not an error of the edge: declared ports still work, so deploys must
    continue. `on_change` is called if the warning changes.
    """

    def __init__(self, layout: NodeNetworkLayout, on_change: Callable[[], None]) -> None:
        self._layout = layout
        self._on_change = on_change
        self._desired = ServiceNat()
        self._applied: ServiceNat | None = None  # an earlier process may have left rules
        self._lock = asyncio.Lock()
        self._needs_follow_up = asyncio.Event()
        self.warning = ""

    async def apply(self, nat: ServiceNat) -> None:
        """Load the NAT rules into the kernel if they have changed. `run` retries after
        a failure.
        """
        self._desired = nat
        # nftables is optional for `mill dev`, which reports once that it is missing.
        if nat != self._applied and not self.warning and shutil.which("nft"):
            before = self._applied
            await self._load_rules()
            if self.warning or before is None or has_removed_backends(before, nat):
                self._needs_follow_up.set()

    async def run(self) -> None:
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
                    self._applied = desired
            except (MillError, OSError) as error:
                warning = (
                    f"cannot forward the undeclared ports of services: {error}; check that the "
                    "kernel supports nftables NAT (`modprobe -a nft_nat nft_numgen nft_ct`)"
                )
        if warning != self.warning:
            if warning:
                log.warning("service_nat_failed", reason=warning)
            self.warning = warning
            self._on_change()
