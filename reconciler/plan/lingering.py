"""Decide how long a replica keeps running after its node has fallen silent. Pure.

Its agent may be all that has failed. The replica is `lost`, and healing replaces it as usual, but
it stays the last resort of its service until then. Older versions ignore `linger_phase`, so `apply`
only stores it.
"""

from __future__ import annotations

from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.spec import ServiceSpec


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


def list_lingering_in_the_way(state: State, container: AllocOrRun) -> list[Allocation]:
    """Return the lost replicas that must stop before a container starts on their node.

    They have no reservation, so the container may have been given their address or their memory.
    """
    lost = state.lingering_allocs(container.node)
    node = state.nodes.get(container.node)
    if not lost or node is None:
        return []
    holders = (*state.active_allocs_and_runs(node.name), *lost)
    missing_bytes = sum(holder.memory_bytes for holder in holders) - node.memory_bytes
    in_the_way = []
    for alloc in sorted(
        lost, key=lambda item: (item.linger_phase == "serving", -item.memory_bytes)
    ):
        if missing_bytes > 0 or _excludes(state, alloc, container):
            in_the_way.append(alloc)
            missing_bytes -= alloc.memory_bytes
    return in_the_way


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
