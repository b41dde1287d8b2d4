"""Decide how long a replica keeps running after its allocation has ended. Pure.

If a node falls silent, its agent may be all that has failed. Its replicas are `lost`, and healing
replaces them as usual, but each stays the last resort of its service until then. A replica that a
deploy has replaced counts as `stopped` while it finishes long requests, so that nothing waits for
it. Older versions ignore `linger_phase`, so `apply` only stores it.
"""

from __future__ import annotations

from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.spec import DEFAULT_STOP_TIMEOUT_MS, ServiceSpec
from reconciler.plan.alloc_stops import list_stop_specs
from reconciler.plan.resource_reservations import guaranteed_cpu_milli_of

MAX_REQUEST_MS = 60_000
"""How long after a deploy's switch an old container may keep a running request."""


def list_replicas_to_keep(state: State, node: str) -> tuple[str, ...]:
    """Return the replicas that become a last resort if `node` is marked down."""
    return tuple(
        alloc.id
        for alloc in state.active_allocs_on_node(node)
        if alloc.live and alloc.port is not None and (alloc.status == "healthy" or alloc.is_busy)
        if (spec := state.live_spec(alloc.service))
        and not (spec.singleton or persistent_volumes(spec))
    )


def is_last_resort(state: State, alloc: Allocation) -> bool:
    """Return True if a lost replica gets traffic while no other replica is healthy."""
    service = state.services.get(alloc.service)
    return (
        alloc.linger_phase == "serving" and service is not None and service.live == alloc.revision
    )


def may_answer_requests(state: State, alloc: Allocation) -> bool:
    """Return True if the cluster reaches the agent or the machine of a lost replica."""
    node = state.nodes.get(alloc.node)
    return node is not None and (node.status != "down" or bool(node.reached_by))


def is_superseded(state: State, alloc: Allocation) -> bool:
    """Return True if a lost replica's service has changed, or its replacement is healthy."""
    spec = state.live_spec(alloc.service)
    if spec is None or not is_last_resort(state, alloc):
        return True
    deploy = state.running_deploy_for_workload(alloc.service)
    if deploy and not deploy.committed and (alloc.service, alloc.slot) in deploy.vacated:
        return True
    return any(
        other.node == alloc.node if spec.per_node else other.slot == alloc.slot
        for other in state.active_allocs_of_service(alloc.service)
        if other.live and other.status == "healthy"
    )


def list_drained_addresses(state: State, node: str = "") -> frozenset[str]:
    """Return the addresses to which other nodes close their connections, as no agent does that."""
    return frozenset(a.address for a in state.lingering_allocs(node) if a.linger_phase == "drained")


def may_finish_requests(state: State, alloc: Allocation, now_ms: int) -> bool:
    """Return True if a replaced replica may keep its requests beyond its `stop_timeout`.

    A volume may be moved or restored once its users count as stopped, so those never linger.
    """
    service = state.services.get(alloc.service)
    node = state.nodes.get(alloc.node)
    if service is None or node is None or node.draining:
        return False
    successor = next((item for item in service.revisions if item.number > alloc.revision), None)
    deploy = state.deploys.get(successor.deploy) if successor else None
    change = deploy.find_service_change(alloc.service) if deploy else None
    if not (successor and deploy and change) or now_ms - successor.at_ms >= MAX_REQUEST_MS:
        return False
    if deploy.is_revert or deploy.origin.kind == "rollback" or change.batch:
        return False
    return all(
        spec.stop_timeout_ms == DEFAULT_STOP_TIMEOUT_MS and not persistent_volumes(spec)
        for spec in list_stop_specs(state, alloc)
    )


def list_lingering_in_the_way(state: State, container: AllocOrRun) -> list[Allocation]:
    """Return the lingering replicas that must stop before a container starts on their node.

    They have no reservation, so the container may have been given their address or their room.
    A last resort keeps its CPU, because a slow response is better than none.
    """
    lingering = state.lingering_allocs(container.node)
    node = state.nodes.get(container.node)
    if not lingering or node is None:
        return []
    holders = (*state.active_allocs_and_runs(node.name), *lingering)
    missing_bytes = sum(holder.memory_bytes for holder in holders) - node.memory_bytes
    missing_milli = sum(guaranteed_cpu_milli_of(state, item) for item in holders) - node.cpu_milli
    in_the_way = []
    for alloc in sorted(lingering, key=lambda a: (a.linger_phase == "serving", -a.memory_bytes)):
        cpu_milli = guaranteed_cpu_milli_of(state, alloc)
        has_needed_cpu = missing_milli > 0 and cpu_milli > 0 and alloc.linger_phase != "serving"
        if missing_bytes > 0 or has_needed_cpu or _excludes(state, alloc, container):
            in_the_way.append(alloc)
            missing_bytes -= alloc.memory_bytes
            missing_milli -= cpu_milli
    return in_the_way


def select_ids_in_the_way(state: State) -> set[str]:
    """Return the lingering replicas for which some new container is waiting."""
    return {
        alloc.id
        for node in {alloc.node for alloc in state.lingering_allocs()}
        for container in state.active_allocs_and_runs(node)
        if container.status in ("pending", "pulling")
        for alloc in list_lingering_in_the_way(state, container)
    }


def _excludes(state: State, lost: Allocation, container: AllocOrRun) -> bool:
    if lost.address == container.address:
        return True
    if not isinstance(container, Allocation) or container.service != lost.service:
        return False
    deploy = state.running_deploy_for_workload(lost.service)
    change = deploy.find_service_change(lost.service) if deploy else None
    if deploy and change and container.deploy == deploy.id:
        return change.strategy == "recreate"
    return _cannot_run_twice(state.spec_of_alloc(container))


def _cannot_run_twice(spec: ServiceSpec | None) -> bool:
    if spec is None:
        return True
    return spec.strategy == "recreate" or spec.is_only_writer or spec.forbids_concurrent_containers
