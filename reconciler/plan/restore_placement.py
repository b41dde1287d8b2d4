"""Choose the nodes of held volumes, and keep room there for their services. Pure.

After a loss the cluster may have fewer nodes than before, and a service cannot start until its
image and volumes are back. Without reservations, whatever starts first would take the capacity.
The order is: volumes that already have a node, production's volumes, production's other services,
the volumes of other environments, and their other services.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.fsm.apply_volumes import node_bound_to_volume
from reconciler.fsm.environment_names import PRODUCTION_NAMES
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups, VolumeRecord, persistent_volumes
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.placement import (
    CapacityShortage,
    PlacementRequest,
    combined_placement_request,
    place_replicas,
)
from reconciler.plan.placement_constraints import common_eligible_nodes, constraint_blocked_reason
from reconciler.plan.resource_reservations import (
    NodeReservation,
    add_reservations,
    reservations_by_node,
)
from reconciler.plan.volumes import group_by_shared_volumes

_JOIN_COMMAND = "mill token create --join"


class PlacementObstacle(NamedTuple):
    """The reason why no node fits, the remedy in words, and the command that it begins with."""

    reason: str
    hint: str
    command: str


class RestorePlacement(msgspec.Struct):
    """The node or the obstacle of each volume that awaits its data, and the reserved capacity.

    `services` are those that use these volumes. `ahead_of_production` and `ahead_of_others` are the
    reservations that the remaining services must respect.
    """

    nodes: dict[str, str] = {}
    obstacles: dict[str, PlacementObstacle] = {}
    services: set[str] = set()
    ahead_of_production: dict[str, NodeReservation] = {}
    ahead_of_others: dict[str, NodeReservation] = {}

    def reserved_against(self, spec: ServiceSpec) -> Mapping[str, NodeReservation]:
        """Return the capacity that a service must leave for others."""
        if spec.name in self.services:
            return {}
        return self.ahead_of_production if is_production(spec) else self.ahead_of_others


class _VolumeGroup(NamedTuple):
    """Volumes that must be on one node, with their services. `node` is "" until one has a node."""

    records: list[VolumeRecord]
    services: list[ServiceSpec]
    node: str

    @property
    def is_production(self) -> bool:
        return any(map(is_production, self.services))

    @property
    def old_nodes(self) -> list[str]:
        return [record.recovery.node for record in self.records if record.recovery]


def is_production(spec: Workload | None) -> bool:
    """Return True unless a workload belongs to a preview, or an environment such as staging."""
    if spec is None or spec.preview_alias is not None:
        return False
    return spec.environment is None or spec.environment.name in PRODUCTION_NAMES


def plan_restored_services(state: State) -> RestorePlacement:
    """Return where each held volume goes. The result is empty unless data or images are missing."""
    placement = RestorePlacement()
    pending = {name for name, record in state.volumes.items() if _is_pending(state, record)}
    if not pending and all(map(attrgetter("nodes"), state.images.values())):
        return placement
    specs = [spec for name in sorted(state.services) if (spec := state.live_spec(name))]
    groups = sorted(
        _find_groups(state, specs, pending),
        key=lambda group: (
            state.nodes.keys().isdisjoint(group.old_nodes),
            -sum(spec.memory_bytes * spec.replicas for spec in group.services),
        ),
    )
    placement.services = {spec.name for group in groups for spec in group.services}
    planner = _Planner(state, placement)
    for group in sorted(groups, key=lambda group: not group.node):
        if group.node or group.is_production:
            planner.place_group(group)
    placement.ahead_of_production = planner.reserved
    for spec in specs if not all(map(is_production, specs)) else ():
        if is_production(spec) and spec.name not in placement.services:
            planner.reserve_missing_replicas(spec)
    for group in groups:
        if not group.node and not group.is_production:
            planner.place_group(group)
    placement.ahead_of_others = planner.reserved
    return placement


def _is_pending(state: State, record: VolumeRecord) -> bool:
    """Return True until a lost volume has its data and its services have started."""
    return record.is_held or (record.recovery is not None and bool(_restore_node(state, record)))


def _restore_node(state: State, record: VolumeRecord) -> str:
    job = state.backups.get(record.name, VolumeBackups()).job
    return job.node if job is not None and job.kind == "restore" else ""


def _find_groups(
    state: State, specs: Iterable[ServiceSpec], pending: set[str]
) -> Iterator[_VolumeGroup]:
    """Yield the group of each pending volume, including the volumes that no service uses."""
    groups = [
        ({volume.name for spec in services for volume in persistent_volumes(spec)}, services)
        for services in group_by_shared_volumes(filter(persistent_volumes, specs))
    ]
    groups += [({name}, []) for name in sorted(pending.difference(*(names for names, _ in groups)))]
    for names, services in groups:
        if names & pending:
            records = [state.volumes[name] for name in sorted(names & state.volumes.keys())]
            nodes = (_current_node(state, record) for record in records)
            yield _VolumeGroup(records, services, next(filter(None, nodes), ""))


def _current_node(state: State, record: VolumeRecord) -> str:
    return (record.node and node_bound_to_volume(state, record)) or _restore_node(state, record)


class _Planner:
    """Places services one after another, and keeps the sum of what it reserved."""

    def __init__(self, state: State, placement: RestorePlacement) -> None:
        self._state = state
        self._placement = placement
        self._used = reservations_by_node(state, count_previews=False)
        self.reserved: dict[str, NodeReservation] = {}

    def place_group(self, group: _VolumeGroup) -> None:
        """Record the node of a group's volumes, or why there is none."""
        state = self._state
        missing = [
            replace(spec, replicas=self._count_missing_replicas(spec)) for spec in group.services
        ]
        # Constraints do not apply to a service that is scaled to zero.
        constrained = [spec for spec in group.services if spec.replicas]
        eligible = common_eligible_nodes(state, constrained)
        if group.node:
            choices = [eligible & {group.node}]
        else:
            task_nodes, linked_nodes = self._find_task_preferences(group)
            eligible = eligible & task_nodes or eligible
            choices = [*(eligible & {node} for node in (*linked_nodes, *group.old_nodes)), eligible]
        for nodes in choices:
            result = self._reserve(
                combined_placement_request(group.records[0].name, missing, nodes)
            )
            if isinstance(result, str):
                self._placement.nodes |= {record.name: result for record in group.records}
                return
        obstacle = _explain_obstacle(state, group, constrained, choices[-1])
        self._placement.obstacles |= {record.name: obstacle for record in group.records}

    def reserve_missing_replicas(self, spec: ServiceSpec) -> None:
        """Reserve room for as many of a service's missing replicas as fit."""
        request = combined_placement_request(
            spec.name, [replace(spec, replicas=1)], self._state.eligible_nodes(spec)
        )
        for _ in range(self._count_missing_replicas(spec)):
            if not isinstance(self._reserve(request), str):
                return

    def _count_missing_replicas(self, spec: ServiceSpec) -> int:
        running = sum(alloc.live for alloc in self._state.active_allocs_of_service(spec.name))
        return max(0, self._state.desired_replicas(spec) - running)

    def _find_task_preferences(self, group: _VolumeGroup) -> tuple[frozenset[str], list[str]]:
        """Return the nodes that a group's tasks may run on, and those of their other volumes."""
        state = self._state
        names = {record.name for record in group.records}
        tasks = [
            spec
            for _, task in sorted(state.tasks.items())
            if (spec := state.task_specs.get(task.spec_hash))
            and any(volume.name in names for volume in persistent_volumes(spec))
        ]
        linked_nodes = [
            self._placement.nodes.get(record.name) or _current_node(state, record)
            for spec in tasks
            for volume in persistent_volumes(spec)
            if (record := state.volumes.get(volume.name))
        ]
        return common_eligible_nodes(state, tasks), linked_nodes

    def _reserve(self, request: PlacementRequest) -> str | CapacityShortage:
        usage = add_reservations(self._used, self.reserved)
        result = place_replicas([request], self._state.nodes.values(), usage, {})
        if result.shortages:
            return result.shortages[0]
        node = result.slots[request.service][0].node
        added = NodeReservation(
            request.cpu_milli, request.memory_bytes, 1, request.default_cpu_milli
        )
        self.reserved = add_reservations(self.reserved, {node: added})
        return node


def _explain_obstacle(
    state: State, group: _VolumeGroup, services: list[ServiceSpec], candidates: frozenset[str]
) -> PlacementObstacle:
    for spec in services:
        reason, hint = constraint_blocked_reason(state, spec)
        if reason:
            command = _suggest_command(state, spec)
            if command.startswith("mill label"):
                hint = "label a node, or join one under a name that had the label"
            return PlacementObstacle(f"{spec.name} cannot start: {reason}", hint, command)
    names = ", ".join(spec.name for spec in group.services) or "it"
    if not any(state.nodes[name].is_schedulable for name in candidates):
        node = (
            f"{group.node}, which has their other volumes, is not" if group.node else "no node is"
        )
        return PlacementObstacle(f"{node} available for {names}", "check the nodes", "mill nodes")
    return PlacementObstacle(
        f"{group.node + ' does not have' if group.node else 'no node has'} enough free CPU and "
        f"memory for {names}",
        "scale other services down" if group.node else "add a node, or scale other services down",
        "mill scale SERVICE REPLICAS" if group.node else _JOIN_COMMAND,
    )


def _suggest_command(state: State, spec: ServiceSpec) -> str:
    """Return the command that gives a service with unmet constraints a node."""
    if state.eligible_nodes(spec):
        return "mill nodes"
    if spec.nodes and not state.eligible_nodes(replace(spec, folders=(), devices=())):
        return f"mill label NODE {spec.nodes[0]}"
    if spec.folders:
        folder = state.folders.get(spec.folders[0].name)
        path = folder.path if folder else "PATH"
        users = ",".join(sorted({spec.name, *(folder.workloads if folder else ())}))
        return f"mill folder set {spec.folders[0].name} {path} --nodes NODE --for {users}"
    return _JOIN_COMMAND
