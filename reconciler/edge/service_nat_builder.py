"""Decide which traffic to a service's address the kernel forwards. Pure.

That is every port on which Envoy does not listen, and Envoy's TCP ports while it could neither try
another replica nor make a connection wait.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Set
from ipaddress import IPv4Address, IPv4Network
from itertools import chain, compress, filterfalse
from operator import attrgetter
from typing import NamedTuple, TypeVar

from reconciler.edge.incremental_config import has_same_node_support
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    UpstreamCluster,
    UpstreamEndpoint,
    allocation_endpoint_on_port,
    can_receive_traffic_on_any_port,
    exclude_endpoints_in_networks,
    routable_endpoints,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_differences import find_changed_and_removed
from reconciler.fsm.state_records import Allocation
from reconciler.net.service_nat import ServiceNat

T = TypeVar("T")
_service_of = attrgetter("service")


def build_service_nat(
    state: State, table: EdgeRoutingTable, avoided_networks: frozenset[str] = frozenset()
) -> ServiceNat:
    """Compute the NAT rules that forward each service's virtual IP address to its containers.

    The rules match `table`, which Envoy serves for `state`. Services without a `port` are not in
    the table. Their allocations are chosen by the same rules.
    """
    return _build_rules(state, state.allocations.values(), table, avoided_networks)


def _build_rules(
    state: State,
    allocs: Iterable[Allocation],
    table: EdgeRoutingTable,
    avoided_networks: frozenset[str],
) -> ServiceNat:
    if not can_receive_traffic_on_any_port(state):
        return ServiceNat()
    workers: dict[str, list[UpstreamEndpoint]] = defaultdict(list)
    for alloc in allocs:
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


class _NatInputs(NamedTuple):
    state: State
    table: EdgeRoutingTable
    avoided_networks: frozenset[str]

    def build_for(self, services: Set[str]) -> ServiceNat:
        """Compute only the rules of these services."""
        table = EdgeRoutingTable(
            clusters=_select_by_service(self.table.clusters, services),
            addresses=_select_by_service(self.table.addresses, services),
            ports=_select_by_service(self.table.ports, services),
        )
        allocs = _select_by_service(self.state.allocations.values(), services)
        return _build_rules(self.state, allocs, table, self.avoided_networks)


class IncrementalServiceNat:
    """Computes the same rules as `build_service_nat`, but only for the services that changed."""

    def __init__(self) -> None:
        self._inputs: _NatInputs | None = None
        self._nat = ServiceNat()

    def update(
        self, state: State, table: EdgeRoutingTable, avoided_networks: frozenset[str]
    ) -> ServiceNat:
        """Return the rules for these inputs."""
        before, after = self._inputs, _NatInputs(state, table, avoided_networks)
        if (
            before is None
            or before.avoided_networks != avoided_networks
            or not has_same_node_support(before.state, state)
        ):
            self._nat = build_service_nat(*after)
        elif services := _find_affected_services(before, after):
            old, new = before.build_for(services), after.build_for(services)
            if old != new:
                self._nat = self._nat.without(old).merged_with(new)
        self._inputs = after
        return self._nat


def _find_affected_services(before: _NatInputs, after: _NatInputs) -> set[str]:
    """Return the services whose rules may differ."""
    old, new = before.state, after.state
    allocs = chain(*find_changed_and_removed(old.allocations, new.allocations))
    names = {alloc.service for alloc in allocs}
    services = chain(
        *find_changed_and_removed(old.services, new.services),
        # A new service has endpoints only while its deploy runs.
        filterfalse(attrgetter("live"), new.services.values())
        if _running_deploy_ids(old) != _running_deploy_ids(new)
        else (),
    )
    names.update(service.name for service in services)
    for read_rows in map(attrgetter, ("clusters", "addresses", "ports")):
        old_rows, new_rows = read_rows(before.table), read_rows(after.table)
        if old_rows is not new_rows:
            names.update(map(_service_of, set(old_rows).symmetric_difference(new_rows)))
    return names


def _running_deploy_ids(state: State) -> set[str]:
    return {deploy.id for deploy in state.running_deploys()}


def _select_by_service(rows: Collection[T], services: Set[str]) -> tuple[T, ...]:
    """Return the rows of these services, without running Python code for each row."""
    return tuple(compress(rows, map(services.__contains__, map(_service_of, rows))))
