"""Query the zone of a cluster state as a container does."""

from __future__ import annotations

import dns.message

from reconciler.edge.dns.control_messages import DnsZone
from reconciler.edge.dns.zone_builder import IncrementalDnsZone
from reconciler.edge.dns.zone_resolver import ZoneResolver
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation


def build_dns_zone(state: State) -> DnsZone:
    """Compute the cluster's internal `.mill` DNS zone from `state`."""
    allocs: dict[str, dict[str, Allocation]] = {}
    for alloc in state.allocations.values():
        allocs.setdefault(alloc.service, {})[alloc.id] = alloc
    builder = IncrementalDnsZone()
    builder.update(state, state.services, state.allocations.values(), (), allocs)
    return builder.zone


def list_addresses(wire: bytes) -> list[str]:
    return sorted(str(item) for rrset in dns.message.from_wire(wire).answer for item in rrset)


def resolve_in_state(state: State, name: str, client: str = "") -> list[str] | None:
    """Return the addresses that the client with this address gets, or None if it is forwarded."""
    query = dns.message.make_query(name, "A").to_wire()
    wire = ZoneResolver(build_dns_zone(state), 1).resolve(query, True, client)
    return None if wire is None else list_addresses(wire)
