"""Revise the placement of a deploy whose nodes were drained while it built its images. Pure.

The deploy reserves its new nodes before its services move, so no move takes the room that it needs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress

from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.fsm.apply_helpers import copy_mapping_with_key
from reconciler.fsm.commands import ReviseDeploy, RollBackDeploy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployFailure,
    ReplicaSlot,
    ServiceChange,
    persistent_volumes,
)
from reconciler.plan.capacity import find_node_for_task_run
from reconciler.plan.deploy_plan import place_change_again
from reconciler.plan.drain import (
    drain_moves_in_progress,
    draining_nodes,
    find_replacement_node,
    has_start_on_draining_node,
    is_only_building,
)
from reconciler.plan.worker_failures import list_replicas


def iter_commands_for_drains(
    state: State, deploy: Deploy, suspects: Collection[str]
) -> Iterator[ReviseDeploy | RollBackDeploy]:
    """Yield the commands that take a building deploy off the draining nodes.

    Each command is planned from `state`, so the caller must propose only one.
    """
    draining = draining_nodes(state)
    successors = {
        move.retiring.id: ReplicaSlot(move.survivor.node, move.survivor.id)
        for move in drain_moves_in_progress(state)
        if move.survivor.status == "healthy"
    }
    for change in deploy.changes:
        kept = {old: new for old, new in successors.items() if new not in change.slots}
        slots = tuple(kept.get(slot.keep, slot) for slot in change.slots)
        if has_start_on_draining_node(state, change):
            if revision := revise_placement(state, deploy, change, suspects):
                yield revision
            elif can_postpone(state, deploy) and _has_movable_replica(state, change.service):
                yield make_postponement(deploy, change.service)
        elif slots != change.slots:
            yield ReviseDeploy(deploy.id, (replace(change, slots=slots),), ())
    for task in deploy.tasks:
        if task.node in draining:
            spec = state.task_specs[task.spec_hash]
            node = find_node_for_task_run(state, spec, task.digest, draining, suspects)
            if isinstance(node, str):
                yield ReviseDeploy(deploy.id, (), (replace(task, node=node),))


def revise_placement(
    state: State, deploy: Deploy, change: ServiceChange, suspects: Collection[str]
) -> ReviseDeploy | None:
    """Return the command that places a service on the current nodes, or None if its placement is
    the same, does not fit, or depends on a volume. A per-node service that does not fit still
    loses its drained replicas.
    """
    specs = (state.specs.get(change.spec_hash), state.live_spec(change.service))
    if not change.slots or any(map(persistent_volumes, specs)):
        return None
    others = tuple(other for other in deploy.changes if other.service != change.service)
    # As at admission, the deploy's tasks take no room from its services.
    rest = replace(deploy, changes=others, tasks=())
    unreserved = replace(state, deploys=copy_mapping_with_key(state.deploys, deploy.id, rest))
    with suppress(Conflict):
        placed = place_change_again(unreserved, change, suspects)
        if placed != change and placed.slots:
            return ReviseDeploy(deploy.id, (placed,), ())
    return _drop_drained_replicas(state, deploy, change)


def _drop_drained_replicas(
    state: State, deploy: Deploy, change: ServiceChange
) -> ReviseDeploy | None:
    """Return the command that removes the kept per-node replicas that a drain has stopped.

    They have no replacement, and the switch would count them as failed.
    """
    draining = draining_nodes(state)
    live = {a.id for a in list_replicas(state, change.service) if a.status != "stopping"}
    stopped = [s for s in change.slots if s.keep and s.keep not in live and s.node in draining]
    if not stopped or not state.specs[change.spec_hash].per_node:
        return None
    slots = tuple(slot for slot in change.slots if slot not in stopped)
    return ReviseDeploy(deploy.id, (replace(change, slots=slots),), ())


def can_postpone(state: State, deploy: Deploy) -> bool:
    """Return True if a deploy has changed nothing yet, and its source would start it again."""
    return deploy.origin.kind == "git" and is_only_building(state, deploy)


def make_postponement(deploy: Deploy, subject: str) -> RollBackDeploy:
    """Return the command that cancels a deploy for a move, without blaming its commit."""
    reason = f"postponed until {subject} has moved off a draining node"
    return RollBackDeploy(
        deploy.id, DeployFailure(reason=reason, cancelled=True, has_external_cause=True)
    )


def _has_movable_replica(state: State, service: str) -> bool:
    draining = draining_nodes(state)
    return any(
        alloc.node in draining and isinstance(find_replacement_node(state, alloc), str)
        for alloc in state.active_allocs_of_service(service)
        if alloc.live
    )
