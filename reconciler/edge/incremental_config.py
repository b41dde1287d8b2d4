"""Update the edge's routing table and DNS zone from the differences between two cluster states."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from itertools import chain, compress, repeat
from operator import is_not
from typing import TypeVar

import msgspec

from reconciler.edge.dns import control_messages
from reconciler.edge.dns.zone_builder import (
    allocation_dns_record,
    build_dns_zone,
    build_dns_zone_with_previews,
    dns_records_of_services,
    has_dns_aliases,
    new_services_with_dns_name,
    service_dns_records,
)
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    UpstreamCluster,
    UpstreamEndpoint,
    allocation_endpoint,
    build_edge_routing_table,
    can_receive_traffic_on_any_port,
    routable_endpoints,
    services_whose_requests_wait_for_a_backend,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, TaskRun

T = TypeVar("T")


class IncrementalEdgeConfig:
    """Envoy's routing table and the DNS zone for the latest cluster state, updated incrementally.

    The result equals what `routing_table.py` computes from scratch. Without this, every step of a
    deploy made each node process all allocations, which was costly with 400 of them.
    """

    def __init__(self) -> None:
        self._state: State | None = None
        self.table = EdgeRoutingTable()
        self.zone = control_messages.DnsZone({}, {})
        self._endpoints: dict[str, dict[str, UpstreamEndpoint]] = {}

    def update(self, state: State) -> None:
        """Update the routing table and the DNS zone to match the cluster state `state`."""
        before, self._state = self._state, state
        if before is None or not _has_same_service_config(before, state):
            self._rebuild(state)
        else:
            if before.allocations is not state.allocations:
                self._update_allocations(before.allocations, state)
            if before.runs is not state.runs:
                self._update_runs(before.runs, state)

    def _rebuild(self, state: State) -> None:
        self.table, self.zone = build_edge_routing_table(state), build_dns_zone(state)
        self._endpoints = defaultdict(dict)
        for alloc in state.allocations.values():
            endpoint = allocation_endpoint(state, alloc)
            if endpoint is not None:
                self._endpoints[alloc.service][alloc.id] = endpoint

    def _update_allocations(self, before: dict[str, Allocation], state: State) -> None:
        """Update endpoints and DNS names, given that services, specs and deploys are unchanged."""
        after = state.allocations
        changed, removed = _find_changed_and_removed(before, after)
        touched, names, names_changed = set(), dict(self.zone.allocations), False
        for alloc in (*removed, *changed):
            exists = alloc.id in after
            if _set_or_remove(
                self._endpoints[alloc.service],
                alloc.id,
                allocation_endpoint(state, alloc) if exists else None,
            ):
                touched.add(alloc.service)
            names_changed |= _set_or_remove(
                names, alloc.id, allocation_dns_record(alloc) if exists else None
            )
        if touched:
            self._update_clusters(touched)
        replaced = [before[alloc.id] for alloc in changed if alloc.id in before]
        services = self._service_records(state, [*removed, *replaced], changed)
        if names_changed or services is not self.zone.services or has_dns_aliases(state):
            self._update_zone(state, services, names)

    def _service_records(
        self, state: State, old: list[Allocation], new: list[Allocation]
    ) -> dict[str, control_messages.DnsServiceRecord]:
        """Return the services' DNS records after the allocations `old` were replaced by `new`."""
        named = new_services_with_dns_name(state, new)
        if new_services_with_dns_name(state, old) - named:
            return service_dns_records(state)  # other replicas may still give it its name
        records = self.zone.services
        added = [state.services[name] for name in sorted(named) if name not in records]
        return records | dns_records_of_services(state, added) if added else records

    def _update_zone(
        self,
        state: State,
        services: dict[str, control_messages.DnsServiceRecord],
        names: dict[str, control_messages.DnsAllocationRecord],
    ) -> None:
        new_zone = build_dns_zone_with_previews(state, services, names)
        if new_zone != self.zone:
            self.zone = new_zone

    def _update_runs(self, before: dict[str, TaskRun], state: State) -> None:
        """Update the DNS names of task runs, which affect nothing else in the edge."""
        changed, removed = _find_changed_and_removed(before, state.runs)
        names, names_changed = dict(self.zone.allocations), False
        for run in removed:
            names_changed |= _set_or_remove(names, run.id, None)
        for run in changed:
            names_changed |= _set_or_remove(names, run.id, allocation_dns_record(run))
        if names_changed or has_dns_aliases(state):
            self._update_zone(state, self.zone.services, names)

    def _update_clusters(self, touched: set[str]) -> None:
        clusters = {cluster.service: cluster for cluster in self.table.clusters}
        # An existing service with a port keeps its cluster even without healthy endpoints.
        addressed = {address.service for address in self.table.addresses}
        for name in touched:
            endpoints = routable_endpoints(self._endpoints[name].values())
            if endpoints or name in addressed:
                held = name in clusters and clusters[name].held
                clusters[name] = UpstreamCluster(name, endpoints, held)
            else:
                clusters.pop(name, None)
        self.table = msgspec.structs.replace(
            self.table, clusters=tuple(clusters[name] for name in sorted(clusters))
        )


def _set_or_remove(mapping: dict[str, T], key: str, value: T | None) -> bool:
    """Set `key`, or remove it if `value` is None. Return True if the mapping changed."""
    if mapping.get(key) == value:
        return False
    if value is None:
        del mapping[key]
    else:
        mapping[key] = value
    return True


def _find_changed_and_removed(
    before: Mapping[str, T], after: Mapping[str, T]
) -> tuple[list[T], list[T]]:
    """Return the records that are new or changed in `after`, and those that it no longer has.

    A copy of a table keeps its order and its unchanged records. Comparing by position therefore
    skips most of them without a lookup. Each record must contain its own key.
    """
    differs_at_position = map(is_not, after.values(), chain(before.values(), repeat(None)))
    keys = [
        key for key in compress(after, differs_at_position) if before.get(key) is not after[key]
    ]
    changed = [after[key] for key in keys]
    if len(after) == len(before) + sum(key not in before for key in keys):
        return changed, []
    return changed, [record for key, record in before.items() if key not in after]


def _has_same_service_config(a: State, b: State) -> bool:
    return (
        a.services is b.services
        and a.specs is b.specs
        and a.pages == b.pages
        and a.previews is b.previews
        and a.active_deploy == b.active_deploy
        and a.beside == b.beside
        and has_same_node_support(a, b)
        and (
            a.deploys is b.deploys
            or services_whose_requests_wait_for_a_backend(a)
            == services_whose_requests_wait_for_a_backend(b)
        )
    )


def has_same_node_support(a: State, b: State) -> bool:
    """Return True if the nodes' versions allow the same edge features in both states."""
    return a.nodes is b.nodes or can_receive_traffic_on_any_port(
        a
    ) == can_receive_traffic_on_any_port(b)
