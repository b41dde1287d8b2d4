"""Find a node for one more replica or run, by the same rules as a deploy plan, and limit the share
of the cluster that previews use.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.apply_volumes import spec_of_container
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.language.spec import Manifest, ServiceSpec, TaskSpec, Workload
from reconciler.language.value_formatting import format_cores, format_size
from reconciler.plan.deploy_plan import DeployPlan, InsufficientCapacityError
from reconciler.plan.placement import (
    CapacityShortage,
    ExistingReplica,
    PlacementRequest,
    combined_placement_request,
    place_replicas,
    replicas_eligible_to_keep,
)
from reconciler.plan.placement_constraints import common_eligible_nodes, constraint_blocked_reason
from reconciler.plan.resource_reservations import (
    NodeReservation,
    add_reservations,
    guaranteed_cpu_milli_of,
    is_preview_workload,
    nodes_by_image_digest,
    reservations_by_node,
)
from reconciler.plan.volumes import allowed_nodes_for_workload, start_blocked_reason


def find_other_node_for_replica(
    state: State,
    spec: ServiceSpec,
    digest: str,
    *excluded_nodes: str,
    suspects: Collection[str] = (),
    siblings: Mapping[int, str] | None = None,
) -> str | None:
    """Return the best node outside `excluded_nodes` for one more replica, or None."""
    if spec.per_node:
        return None  # every other node already has its replica
    result = find_node_for_replica(
        state,
        spec.name,
        spec.cpu_milli,
        spec.memory_bytes,
        digest,
        state.nodes.keys() - excluded_nodes,
        spec,
        suspects=suspects,
        siblings=siblings,
    )
    return result if isinstance(result, str) else None


def find_node_for_replica_or_none(
    state: State,
    service: str,
    cpu_milli: int,
    memory_bytes: int,
    digest: str,
    allowed: set[str],
    *,
    count_standbys: bool = True,
    also_reserved: Mapping[str, NodeReservation] | None = None,
    suspects: Collection[str] = (),
) -> str | None:
    """Return the best node in `allowed` for one more replica of a service, or None if it fits on
    none.

    If `count_standbys` is False, standby allocations (old replicas kept for a quick revert) count
    as free capacity. `also_reserved` is capacity to leave for services that have not started yet.
    """
    result = find_node_for_replica(
        state,
        service,
        cpu_milli,
        memory_bytes,
        digest,
        allowed,
        count_standbys=count_standbys,
        also_reserved=also_reserved,
        suspects=suspects,
    )
    return result if isinstance(result, str) else None


def find_node_for_replica(
    state: State,
    service: str,
    cpu_milli: int,
    memory_bytes: int,
    digest: str,
    allowed: set[str],
    spec: ServiceSpec | None = None,
    *,
    count_standbys: bool = True,
    also_reserved: Mapping[str, NodeReservation] | None = None,
    suspects: Collection[str] = (),
    siblings: Mapping[int, str] | None = None,
) -> str | CapacityShortage:
    """Return the node for one more replica, or the shortage that prevents its placement.

    The node must be ready, and hold the service's volumes if it has any. `spec` defaults to the
    live spec. Spreading considers the live replicas or, if given, `siblings` (the node by slot).
    """
    spec = spec or state.live_spec(service)
    nodes = {n.name: n for n in state.nodes.values() if n.name in allowed}
    existing = replicas_eligible_to_keep(state.active_allocs_of_service(service), nodes)
    if siblings is not None:
        existing = tuple(
            ExistingReplica(f"slot-{slot}", node, slot)
            for slot, node in siblings.items()
            if node in nodes and nodes[node].is_schedulable
        )
    demand = PlacementRequest(
        service=service,
        cpu_milli=cpu_milli,
        default_cpu_milli=min(cpu_milli, spec.default_cpu_milli) if spec else 0,
        memory_bytes=memory_bytes,
        replicas=len(existing) + 1,
        digest=digest,
        existing=existing,
        allowed_nodes=allowed_nodes_for_workload(state, spec) if spec else None,
    )
    reservations = reservations_by_node(
        state,
        count_standbys=count_standbys,
        count_previews=is_preview_workload(spec),
        healing_service=service,
    )
    reservations = add_reservations(reservations, also_reserved or {})
    placement = place_replicas(
        [demand], nodes.values(), reservations, nodes_by_image_digest(state), suspects
    )
    if placement.shortages:
        reason, _ = constraint_blocked_reason(state, spec) if spec else ("", "")
        shortage = placement.shortages[0]
        return (
            replace(shortage, text=f"cannot schedule {service}: {reason}") if reason else shortage
        )
    return next(slot.node for slot in placement.slots[service] if not slot.keep)


def find_node_for_task_run(
    state: State,
    spec: TaskSpec,
    digest: str,
    excluded_nodes: Collection[str] = (),
    suspects: Collection[str] = (),
) -> str | CapacityShortage:
    """Return a node for a run of `spec`, or the shortage that prevents its placement."""
    nodes = [node for node in state.nodes.values() if node.name not in excluded_nodes]
    demand = PlacementRequest(
        service=spec.name,
        cpu_milli=spec.cpu_milli,
        default_cpu_milli=spec.default_cpu_milli,
        memory_bytes=spec.memory_bytes,
        replicas=1,
        digest=digest,
        allowed_nodes=allowed_nodes_for_workload(state, spec),
    )
    placement = place_replicas(
        [demand],
        nodes,
        reservations_by_node(state, count_previews=is_preview_workload(spec)),
        nodes_by_image_digest(state),
        suspects,
    )
    if not placement.shortages:
        return placement.slots[spec.name][0].node
    reason, _ = start_blocked_reason(state, spec)
    return (
        replace(placement.shortages[0], text=f"cannot schedule {spec.name}: {reason}")
        if reason
        else placement.shortages[0]
    )


# Limits on previews: a share of the cluster's capacity, and only their own volumes.


class PreviewQuotaExceededError(Conflict):
    """Raised if all previews together would exceed their quota (HTTP 409). The preview waits until
    another ends.
    """

    problem_type = "previews-full"


def check_preview_limits(plan: DeployPlan, state: State, namespace: PreviewNamespace) -> None:
    """Raise an error if a preview's plan exceeds the quota, or uses a volume that does not belong
    to the preview.
    """
    specs: list[Workload] = [change.spec for change in plan.diffs if change.spec is not None]
    specs += [change.spec for change in plan.task_diffs if change.spec is not None]
    for spec in specs:
        for volume in persistent_volumes(spec):
            record = state.volumes.get(volume.name)
            if record is not None and record.preview != namespace.name:
                raise Unprocessable(
                    f"volume {volume.name} already exists and does not belong to this preview",
                    hint="rename the branch or the volume",
                )
    if any(change.action in ("create", "update") for change in plan.diffs):
        _check_preview_quota(specs, state, namespace)


def _check_preview_quota(
    specs: Iterable[Workload], state: State, namespace: PreviewNamespace
) -> None:
    usage = [*_other_previews_usage(state, namespace.name), *_requested_resources(specs)]
    total = sum(cpu for cpu, _ in usage), sum(memory for _, memory in usage)
    share = namespace.capacity_percent / 100
    nodes = state.nodes.values()
    limit = (
        int(sum(node.cpu_milli for node in nodes) * share),
        int(sum(node.memory_bytes for node in nodes) * share),
    )
    if total[0] > limit[0] or total[1] > limit[1]:
        raise PreviewQuotaExceededError(
            f"previews are limited to {namespace.capacity_percent} % of the cluster "
            f"({format_cores(limit[0])} "
            f"cores and {format_size(limit[1])}); with this preview they would use "
            f"{format_cores(total[0])} cores "
            f"and {format_size(total[1])}",
            hint="wait for another preview to be removed, or raise the limit with: mill git "
            f"previews {namespace.parent_source} --max-capacity PERCENT",
        )


def _other_previews_usage(state: State, name: str) -> Iterator[tuple[int, int]]:
    for container in state.active_allocs_and_runs():
        spec = spec_of_container(state, container)
        if (
            spec is not None
            and spec.preview_alias is not None
            and spec.preview_alias.preview != name
        ):
            yield guaranteed_cpu_milli_of(state, container), container.memory_bytes


def _requested_resources(specs: Iterable[Workload]) -> Iterator[tuple[int, int]]:
    """Yield the guaranteed CPU and the memory of each service. Tasks are not counted: they finish
    before their services start, and use the same capacity.
    """
    for spec in specs:
        if isinstance(spec, ServiceSpec):
            yield spec.guaranteed_cpu_milli * spec.replicas, spec.memory_bytes * spec.replicas


def choose_preview_volume_node(
    state: State,
    name: str,
    manifest: Manifest,
    needs_bytes: int,
    free_bytes: Mapping[str, int],
    suspects: Collection[str] = (),
) -> str:
    """Return the single node for all volumes of a preview, so that any service can mount several.

    Raises InsufficientCapacityError if no node has the capacity.
    """
    volume_nodes = sorted(
        {volume.node for volume in state.volumes.values() if volume.preview == name and volume.node}
    )
    if volume_nodes:
        return volume_nodes[0]
    users = [spec for spec in manifest.services if persistent_volumes(spec)]
    candidates = frozenset(
        node
        for node in common_eligible_nodes(state, users)
        if free_bytes.get(node, needs_bytes) >= needs_bytes
    )
    placement = place_replicas(
        [combined_placement_request(name, users, candidates)],
        state.nodes.values(),
        reservations_by_node(state),
        nodes_by_image_digest(state),
        suspects,
    )
    if placement.shortages:
        raise InsufficientCapacityError(
            placement.shortages,
            "free up capacity or add a node; the preview then starts automatically",
        )
    return placement.slots[name][0].node


def previews_to_evict(state: State) -> tuple[str, ...]:
    """Return the preview environments that must be removed because other workloads took their
    capacity, newest first.

    Nodes with changes in progress are skipped, because stopping containers may free enough
    capacity.
    """
    if not state.preview_sources:
        return ()
    evicted: list[str] = []
    for name, reservation in sorted(reservations_by_node(state).items()):
        node = state.nodes.get(name)
        if node is None:
            continue
        cpu = reservation.guaranteed_cpu_milli - node.cpu_milli
        memory = reservation.memory_bytes - node.memory_bytes
        if (cpu <= 0 and memory <= 0) or name in _nodes_in_transition(state):
            continue
        by_preview: dict[str, list[AllocOrRun]] = {}
        for container in state.active_allocs_and_runs(name):
            spec = spec_of_container(state, container)
            if spec is not None and spec.preview_alias is not None:
                by_preview.setdefault(spec.preview_alias.preview, []).append(container)
        started_ms = {
            preview: max(container.scheduled_ms for container in containers)
            for preview, containers in by_preview.items()
        }
        for preview in sorted(
            started_ms,
            key=lambda candidate: (candidate not in evicted, -started_ms[candidate], candidate),
        ):
            guaranteed = sum(guaranteed_cpu_milli_of(state, item) for item in by_preview[preview])
            if preview not in evicted:
                if memory <= 0 and (cpu <= 0 or not guaranteed):
                    continue  # its removal would free nothing that is scarce
                evicted.append(preview)
            cpu -= guaranteed
            memory -= sum(container.memory_bytes for container in by_preview[preview])
    return tuple(evicted)


def _nodes_in_transition(state: State) -> set[str]:
    """Return the nodes that have a stopping container or take part in a running deploy."""
    running = state.running_deploys()
    changed = {change.service for deploy in running for change in deploy.changes}
    nodes = {
        container.node
        for container in state.active_allocs_and_runs()
        if container.status == "stopping"
        or (isinstance(container, Allocation) and container.service in changed)
    }
    nodes |= {slot.node for deploy in running for change in deploy.changes for slot in change.slots}
    return nodes | {change.node for deploy in running for change in deploy.tasks}
