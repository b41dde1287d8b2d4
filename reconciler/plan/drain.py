"""Decide which allocations leave a draining node, and where they go."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from reconciler.fsm.apply_images import images_still_to_build
from reconciler.fsm.apply_volumes import list_cancelled_moves
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, Deploy, ServiceChange
from reconciler.plan.capacity import find_node_for_replica
from reconciler.plan.placement import CapacityShortage
from reconciler.plan.serving import gets_traffic_while_unhealthy

# These functions depend only on the state, so every leader reaches the same result.
#
# A slot with two live allocations is in the middle of a move: `drain_moves_in_progress` decides
# which one
# stays. `next_allocs_to_move` finds the allocations on draining nodes that have no replacement yet.


class DrainMove(msgspec.Struct, frozen=True):
    """A replica's move during a node drain, as a pair of allocations: `retiring` stops once
    `survivor` serves traffic.
    """

    survivor: Allocation
    retiring: Allocation


def draining_nodes(state: State) -> frozenset[str]:
    """Return the names of the nodes that are being drained, including those that are down."""
    return frozenset(node.name for node in state.nodes.values() if node.draining)


def describe_cancelled_moves(state: State, node: str) -> str:
    """Say which cancels keep volumes on a node, or return ""."""
    return ", ".join(
        f"the move of volume {name} was {cancellation.reason}"
        for name in list_cancelled_moves(state, node)
        if (cancellation := state.volumes[name].move_cancellation)
    )


def is_only_building(state: State, deploy: Deploy) -> bool:
    """Return True if a deploy still waits for a build, and so has touched no container."""
    return deploy.outcome == "running" and bool(images_still_to_build(state, deploy))


def has_start_on_draining_node(state: State, change: ServiceChange) -> bool:
    draining = draining_nodes(state)
    return any(slot.node in draining and not slot.keep for slot in change.slots)


def services_being_deployed(state: State) -> frozenset[str]:
    """Return the services that a running deploy keeps from moving.

    A deploy that is only building blocks a move until it has reserved room on other nodes.
    """
    services = set()
    for deploy in state.running_deploys():
        is_building = is_only_building(state, deploy)
        for change in deploy.changes:
            is_free = is_building and not has_start_on_draining_node(state, change)
            if change.action != "unchanged" and not is_free:
                services.add(change.service)
    return frozenset(services)


def drain_moves_in_progress(state: State) -> list[DrainMove]:
    """Return the replica moves that node drains have started and not finished, sorted by service
    and replica number.

    This includes moves off a node whose drain was cancelled.
    """
    draining = draining_nodes(state)
    return [
        DrainMove(survivor, retiring)
        for allocs in _live_allocs_by_slot(state).values()
        if len(allocs) > 1
        for survivor in (_choose_survivor(allocs, draining),)
        for retiring in allocs
        if retiring.id != survivor.id
    ]


def next_allocs_to_move(state: State) -> list[Allocation]:
    """Return each service's next allocation to move off a draining node. Services that have a move
    or a deploy in progress are skipped.
    """
    draining = draining_nodes(state)
    busy = services_being_deployed(state)
    first: dict[str, Allocation] = {}
    for (service, _), allocs in _live_allocs_by_slot(state).items():
        if service in busy:
            continue
        if len(allocs) > 1:
            busy |= {service}
            first.pop(service, None)
        elif allocs[0].node in draining:
            first.setdefault(service, allocs[0])
    return list(first.values())


def find_replacement_node(
    state: State, alloc: Allocation, suspects: Collection[str] = ()
) -> str | CapacityShortage:
    """Return the node for an allocation's replacement, or the shortage that prevents
    its placement.
    """
    ready = {
        node.name for node in state.nodes.values() if node.status == "ready" and not node.draining
    }
    return find_node_for_replica(
        state,
        alloc.service,
        alloc.cpu_milli,
        alloc.memory_bytes,
        alloc.digest,
        ready,
        suspects=suspects,
    )


def is_drain_move_overdue(state: State, move: DrainMove, now_ms: int) -> bool:
    """Return True if the allocation that replaces one on a draining node has missed its deadline to
    become healthy.
    """
    spec = state.spec_of_alloc(move.survivor)
    deadline_ms = spec.health.deadline_ms if spec else 0
    return move.survivor.status != "healthy" and now_ms - move.survivor.scheduled_ms > deadline_ms


def can_stop_old_alloc_early(
    state: State, move: DrainMove, now_ms: int, *, may_serve: bool = False
) -> bool:
    """Return True if the allocation that a drain move replaces may stop before its replacement is
    healthy.

    It may if it is not healthy either, and is surplus or has waited long enough. But one that
    `may_serve` requests stays for as long as it gets traffic.
    """
    if move.retiring.status == "healthy":
        return False
    if move.retiring.node not in draining_nodes(state):
        return True
    if may_serve and gets_traffic_while_unhealthy(state, move.retiring):
        return False
    return is_drain_move_overdue(state, move, now_ms)


def _choose_survivor(allocs: Iterable[Allocation], draining: frozenset[str]) -> Allocation:
    """Choose the allocation to keep: prefer one on a node that is not draining, then a healthy one,
    then the oldest.
    """
    return min(
        allocs, key=lambda a: (a.node in draining, a.status != "healthy", a.scheduled_ms, a.id)
    )


def _live_allocs_by_slot(state: State) -> dict[tuple[str, int], list[Allocation]]:
    by_slot: dict[tuple[str, int], list[Allocation]] = {}
    for alloc in state.allocations.values():
        if alloc.live and alloc.status not in ENDED_STATUSES and alloc.status != "stopping":
            by_slot.setdefault((alloc.service, alloc.slot), []).append(alloc)
    return {key: sorted(by_slot[key], key=lambda a: a.id) for key in sorted(by_slot)}
