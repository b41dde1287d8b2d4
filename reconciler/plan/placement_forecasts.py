"""Ask the scheduler what would fit after a node's failure, a drain or a scaling. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, persistent_volumes
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS
from reconciler.language.spec import ServiceSpec
from reconciler.plan.placement import (
    CapacityShortage,
    NodePool,
    PlacementRequest,
    combined_placement_request,
)
from reconciler.plan.placement_constraints import common_eligible_nodes
from reconciler.plan.resource_reservations import is_preview_workload, reservations_by_node
from reconciler.plan.volumes import (
    allowed_nodes_for_workload,
    find_volume_move_target,
    start_blocked_reason,
    volumes_moving_together,
)


def count_extra_replicas_that_fit(state: State, spec: ServiceSpec) -> int:
    """Return by how many replicas a service can be scaled up."""
    if spec.per_node:
        return 0
    limit = 1 if spec.forbids_concurrent_containers or spec.hostname else MAX_REPLICAS
    wanted = limit - spec.replicas
    reservations = reservations_by_node(state, count_previews=is_preview_workload(spec))
    result = NodePool(state.nodes.values(), reservations).reserve_replicas(
        _request_replica(state, spec), wanted, Counter(), frozenset()
    )
    return wanted - result.missing if isinstance(result, CapacityShortage) else wanted


class NodeForecaster:
    """Finds what could not leave a node. Each replica that moves takes capacity from the next.

    `used_bytes` has the size of each volume, and `free_bytes` the disk space of each node that has
    reported it.
    """

    def __init__(
        self, state: State, used_bytes: Mapping[str, int], free_bytes: Mapping[str, int]
    ) -> None:
        self._state = state
        self._used_bytes = used_bytes
        self._free_bytes = free_bytes
        # By whether a workload is a preview: the others may take the capacity of previews.
        self._reservations = {
            is_preview: reservations_by_node(state, count_standbys=False, count_previews=is_preview)
            for is_preview in (False, True)
        }
        self._replicas: dict[str, list[Allocation]] = {}
        for alloc in state.allocations.values():
            if alloc.live and alloc.status not in (*ENDED_STATUSES, "stopping"):
                self._replicas.setdefault(alloc.service, []).append(alloc)

    def find_stranded(self, node: str, *, is_drain: bool) -> dict[str, str]:
        """Return the reason for each service that has no other node, and for each unused volume.

        A drain moves volumes, which a failure does not. A per-node service needs no other node.
        """
        nodes = self._state.nodes
        gone = replace(nodes[node], status="draining" if is_drain else "down")
        state = replace(self._state, nodes={**nodes, node: gone})
        pools = {
            is_preview: NodePool(state.nodes.values(), reservations)
            for is_preview, reservations in self._reservations.items()
        }
        stranded = dict(self._move_volumes(state, node, pools)) if is_drain else {}
        specs = filter(None, map(state.live_spec, sorted(self._replicas)))
        for spec in sorted(specs, key=is_preview_workload):
            if spec.per_node or (is_drain and persistent_volumes(spec)):
                continue
            replicas = self._replicas[spec.name]
            others = [alloc for alloc in replicas if alloc.node != node]
            spread = Counter(alloc.node for alloc in others)
            for _ in {alloc.slot for alloc in replicas} - {alloc.slot for alloc in others}:
                if reason := _reserve(pools, [spec], _request_replica(state, spec), spread):
                    stranded[spec.name] = start_blocked_reason(state, spec)[0] or reason
        return stranded

    def _move_volumes(
        self, state: State, node: str, pools: Mapping[bool, NodePool]
    ) -> Iterator[tuple[str, str]]:
        ready = [name for name, other in state.nodes.items() if other.is_schedulable]
        local = (name for name, record in state.volumes.items() if record.node == node)
        for names in sorted({volumes_moving_together(state, name) for name in local}):
            if state.volumes[names[0]].move is not None:
                continue
            services = services_using_volumes(state, names)
            specs = [spec for name in services if (spec := state.live_spec(name))]
            size = sum(self._used_bytes.get(name, 0) for name in names)
            free = {other: self._free_bytes.get(other, size) for other in ready}
            target = find_volume_move_target(state, names, size, free)
            if not ready:
                reason = "no node is ready"
            elif isinstance(target, CapacityShortage):
                reason = _get_cause(target)
            else:
                allowed = common_eligible_nodes(state, specs) & {n for n in free if free[n] >= size}
                request = combined_placement_request(names[0], specs, allowed)
                reason = _reserve(pools, specs, request, Counter())
            if reason:
                yield from ((name, reason) for name in services or [f"volume {names[0]}"])


def _request_replica(state: State, spec: ServiceSpec) -> PlacementRequest:
    allowed = allowed_nodes_for_workload(state, spec)
    return combined_placement_request(spec.name, [replace(spec, replicas=1)], allowed)


def _reserve(
    pools: Mapping[bool, NodePool],
    specs: Sequence[ServiceSpec],
    request: PlacementRequest,
    spread: Counter[str],
) -> str:
    """Reserve capacity for a request. Return why it does not fit, or "" if it does."""
    is_preview = is_preview_workload(*specs)
    result = pools[is_preview].reserve_replicas(request, 1, spread, frozenset())
    if isinstance(result, CapacityShortage):
        return _get_cause(result)
    if not is_preview:
        pools[True].adjust_node_usage(result[0], request.replica_usage)
    return ""


def _get_cause(shortage: CapacityShortage) -> str:
    return shortage.text.partition(" do not fit: ")[2] or shortage.text
