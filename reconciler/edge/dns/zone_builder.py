"""Compute the `.mill` DNS zone from the cluster state. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from reconciler.edge.dns import control_messages as dns
from reconciler.edge.routing_table import (
    can_receive_traffic_on_any_port,
    is_service_in_first_deploy,
    service_spec_used_for_routing,
)
from reconciler.fsm.apply_volumes import spec_of_container
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_differences import SpecFieldCheck
from reconciler.fsm.state_records import Allocation, Service, TaskRun

_STARTED_STATUSES = frozenset({"starting", "running", "healthy", "stopping"})
"""Statuses in which an allocation has a container or is about to have one."""


def build_dns_zone(state: State) -> dns.DnsZone:
    """Compute the cluster's internal `.mill` DNS zone from `state`.

    A new service gets its name once one of its allocations has been healthy. An allocation has its
    name from start to exit, so that it can resolve itself; so does a task run, as `RUN.mill`.
    """
    holders: list[AllocOrRun] = [*state.allocations.values(), *state.runs.values()]
    allocations = {
        holder.id: name for holder in holders if (name := allocation_dns_record(holder)) is not None
    }
    return build_dns_zone_with_previews(
        state, service_dns_records(state), allocations, create_alias_check()
    )


def build_dns_zone_with_previews(
    state: State,
    services: dict[str, dns.DnsServiceRecord],
    allocations: dict[str, dns.DnsAllocationRecord],
    alias_check: SpecFieldCheck,
) -> dns.DnsZone:
    """Build a zone that includes the aliases and clients of each project, preview and environment.

    A container is listed as soon as it has an address, since it may send a query right at start-up.
    """
    # An environment's services may outlive their source, so the specs decide.
    if not (state.previewed or alias_check.is_any_field_set(state)):
        return dns.DnsZone(services, allocations, isolated=state.drill)
    aliases: dict[str, dict[str, str]] = {}
    for name, service in sorted(state.services.items()):
        spec = service_spec_used_for_routing(state, service)
        if spec is not None and (namespace := spec.dns_namespace):
            names = (spec.name_in_manifest, spec.name_in_production, *spec.aliases)
            aliases.setdefault(namespace, {}).update(dict.fromkeys(names, name))
    namespace_by_address = {
        holder.address: namespace
        for holder in state.active_allocs_and_runs()
        if (workload := spec_of_container(state, holder)) and (namespace := workload.dns_namespace)
    }
    return dns.DnsZone(services, allocations, aliases, namespace_by_address, state.drill)


def create_alias_check() -> SpecFieldCheck:
    """Return a check for projects and environments, which have their own DNS names."""
    return SpecFieldCheck("environment", "project")


def allocation_dns_record(alloc: AllocOrRun) -> dns.DnsAllocationRecord | None:
    """Return the DNS record of an allocation or task run, or None if it has none now."""
    if isinstance(alloc, TaskRun):
        return None if alloc.has_ended else dns.DnsAllocationRecord(alloc.address)
    return (
        dns.DnsAllocationRecord(alloc.address, alloc.service)
        if alloc.status in _STARTED_STATUSES
        else None
    )


def service_dns_records(state: State) -> dict[str, dns.DnsServiceRecord]:
    """Return the DNS records of the services that are live or have had a healthy replica."""
    named = new_services_with_dns_name(state, state.allocations.values())
    return dns_records_of_services(
        state,
        (service for service in state.services.values() if service.live or service.name in named),
    )


def new_services_with_dns_name(state: State, allocs: Iterable[Allocation]) -> set[str]:
    """Return the services in their first deploy that have had a healthy replica among `allocs`."""
    return {
        alloc.service
        for alloc in allocs
        if (alloc.status == "healthy" or alloc.routed) and is_service_in_first_deploy(state, alloc)
    }


def dns_records_of_services(
    state: State, services: Iterable[Service]
) -> dict[str, dns.DnsServiceRecord]:
    """Return the DNS record of each of these services that has a spec."""
    records = {}
    workers_have_addresses = can_receive_traffic_on_any_port(state)
    for service in services:
        spec = service_spec_used_for_routing(state, service)
        if spec is not None:
            has_address = spec.port is not None or workers_have_addresses
            records[service.name] = dns.DnsServiceRecord(
                service.vip if has_address else "", spec.port
            )
    return records
