"""Decide which state changes the edge may briefly delay, to publish several at once. Pure."""

from __future__ import annotations

from itertools import compress
from operator import attrgetter

from msgspec.structs import replace

from reconciler.edge.routing_table import EdgeRoutingTable
from reconciler.fsm.allocation_index import find_allocs_of_services, select_by_status
from reconciler.fsm.state import State
from reconciler.fsm.state_differences import find_changed_and_removed
from reconciler.fsm.state_records import Deploy
from reconciler.util.sequence_differences import find_removed_and_added

_STATUSES_BEFORE_START = frozenset({"pending", "pulling", "starting"})

BATCH_DELAY_S = 0.1
"""The longest delay, which is about as long as a container takes to start. The commit of a small
deploy usually follows within it, so that each node updates Envoy once and not for each replica.
"""
LARGE_BATCH_DELAY_S = 1.0
"""The longest delay while at least LARGE_BATCH_PENDING_STARTS containers have yet to start."""
LARGE_BATCH_PENDING_STARTS = 16


def batch_delay_s(state: State) -> float:
    """Return how long the edge may delay the replicas of new services."""
    pending_starts = len(select_by_status(state.allocations, _STATUSES_BEFORE_START))
    return LARGE_BATCH_DELAY_S if pending_starts >= LARGE_BATCH_PENDING_STARTS else BATCH_DELAY_S


def is_change_only_starting_new_services(before: State, after: State) -> bool:
    """Return True if the only allocations that differ are starting replicas of new services, for
    which nothing in their deploy waits.

    Such a service has no routes and no known callers before its deploy commits.
    """
    changed, removed = find_changed_and_removed(before.allocations, after.allocations)
    if removed:
        return False
    deploys = {item.id for item in after.running_deploys() if _has_no_waiters(after, item)}
    if not deploys:
        return False
    for alloc in changed:
        previous = before.allocations.get(alloc.id)
        service = after.services.get(alloc.service)
        if (
            alloc.deploy not in deploys
            or service is None
            or service.live
            or alloc.status not in ("pending", "pulling", "starting", "running", "healthy")
            or (previous is not None and previous.status == "healthy")
        ):
            return False
    return True


def adds_only_services_that_are_starting(
    published: EdgeRoutingTable, desired: EdgeRoutingTable, state: State
) -> bool:
    """Return True if `desired` only adds new services without endpoints, whose deploy is still
    starting containers and has nothing that waits for them.

    Such a service has no callers yet. Updating Envoy later, while the containers become healthy,
    leaves the processors to their start.
    """
    new_services = {
        change.service
        for deploy in state.running_deploys()
        if _has_no_waiters(state, deploy) and _is_starting_containers(state, deploy)
        for change in deploy.changes
        if change.action == "create"
    }
    if not new_services:
        return False
    removed_clusters, clusters = find_removed_and_added(published.clusters, desired.clusters)
    removed_addresses, addresses = find_removed_and_added(published.addresses, desired.addresses)
    return (
        not (removed_clusters or removed_addresses)
        and all(not item.endpoints and item.service in new_services for item in clusters)
        and all(item.service in new_services for item in addresses)
        and new_services.isdisjoint(map(attrgetter("service"), published.addresses))
        and published
        == replace(desired, clusters=published.clusters, addresses=published.addresses)
    )


def has_last_container_started(before: State, after: State) -> bool:
    """Return True if a deploy has started the last of its containers between the two states."""
    return any(
        _is_starting_containers(before, deploy) and not _is_starting_containers(after, deploy)
        for deploy in before.running_deploys()
    )


def _is_starting_containers(state: State, deploy: Deploy) -> bool:
    services = set(map(attrgetter("service"), deploy.changes))
    allocs = find_allocs_of_services(state.allocations, services)
    is_of_deploy = map(deploy.id.__eq__, map(attrgetter("deploy"), allocs))
    statuses = {alloc.status for alloc in compress(allocs, is_of_deploy)}
    return not statuses or not statuses.isdisjoint(_STATUSES_BEFORE_START)


def _has_no_waiters(state: State, deploy: Deploy) -> bool:
    """Return True if a deploy is still starting, and has neither tasks nor dependencies."""
    specs = (state.specs.get(change.spec_hash) for change in deploy.changes)
    return (
        deploy.outcome == "running"
        and not deploy.committed
        and not deploy.tasks
        and not any(spec and spec.depends_on for spec in specs)
    )
