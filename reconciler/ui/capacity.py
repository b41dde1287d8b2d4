"""Placement and spare capacity of nodes.

These are estimates from totals; a plan from the leader would be more accurate.
"""

from __future__ import annotations

import math

import msgspec

from reconciler.api.types.rows import AllocationRow, NodeRow
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import choose_singular_or_plural, format_count, join_names

MIN_SEGMENT_FRACTION = 0.01
MAX_NAMED_NODES = 3


class MemorySegment(msgspec.Struct, frozen=True, kw_only=True):
    """The memory that a service reserves. `at` and `width` are percentages of the node's."""

    service: str
    memory: int
    label: str
    at: float
    width: float


class NodeMemoryBar(msgspec.Struct, frozen=True, kw_only=True):
    """A node's memory: the reservations of its services, and the bytes that remain."""

    node: NodeRow
    segments: list[MemorySegment]
    services: dict[str, int]
    free: int


def build_node_memory_bars(state: ClusterSnapshot) -> list[NodeMemoryBar]:
    """Return each node with its services as bar segments, in percent of the node's memory."""
    memory_by_node: dict[str, dict[str, int]] = {node.name: {} for node in state.nodes}
    for service in state.services:
        for alloc in service.allocations:
            memory_by_service = memory_by_node[alloc.node]
            memory_by_service[service.name] = memory_by_service.get(service.name, 0) + alloc.memory
    return [
        NodeMemoryBar(
            node=node,
            segments=_memory_segments(memory_by_node[node.name], node.memory.total),
            services=memory_by_node[node.name],
            free=node.memory.total - node.memory.used,
        )
        for node in state.nodes
    ]


def _memory_segments(memory_by_service: dict[str, int], total: int) -> list[MemorySegment]:
    """Return a bar segment for each service.

    Segments too narrow to see are merged into a last one.
    """
    small = [
        name for name, memory in memory_by_service.items() if memory < MIN_SEGMENT_FRACTION * total
    ]
    visible = {name: memory for name, memory in memory_by_service.items() if name not in small}
    if small:
        visible[format_count(len(small), "small service")] = sum(
            memory_by_service[name] for name in small
        )
    segments = []
    offset = 0.0
    for name, memory in visible.items():
        width = 100 * memory / total
        segments.append(
            MemorySegment(
                service=name,
                memory=memory,
                label=_truncate_label(name, width),
                at=round(offset, 2),
                width=round(width, 2),
            )
        )
        offset += width
    return segments


def _truncate_label(name: str, width: float) -> str:
    """Shorten a name to fit a segment that is `width` percent wide."""
    count = int(1.5 * width - 1.3)
    return name if len(name) <= count else f"{name[: count - 1]}…" if count > 3 else ""


def services_with_volumes_on_node(state: ClusterSnapshot, node: NodeRow) -> list[str]:
    """Return the services that use a volume on this node."""
    volumes = (volume for volume in state.volumes if volume.node == node.name)
    return list(dict.fromkeys(name for volume in volumes for name in volume.services))


def find_capacity_shortages_after_node_loss(state: ClusterSnapshot, node: NodeRow) -> list[str]:
    """Return the resources that the other nodes lack to take over this node's allocations."""
    pinned = services_with_volumes_on_node(state, node)
    pinned_allocs = [
        item for service in state.services if service.name in pinned for item in service.allocations
    ]
    others = [item for item in _ready_nodes(state) if item.name != node.name]
    movable_memory = node.memory.used - sum(alloc.memory for alloc in pinned_allocs)
    movable_cpu = (
        node.cpu.total
        - node.cpu.free
        - sum(alloc.cpu for alloc in pinned_allocs if not alloc.cpu_is_default)
    )
    is_short = {
        "memory": movable_memory > sum(item.memory.total - item.memory.used for item in others),
        "CPU": movable_cpu > sum(item.cpu.free for item in others),
    }
    return [resource for resource, short in is_short.items() if short]


def count_extra_replicas_that_fit(state: ClusterSnapshot, alloc: AllocationRow) -> int:
    """Return how many more allocations of this size fit on the ready nodes."""
    return sum(
        int(
            min(
                math.inf if alloc.cpu_is_default else node.cpu.free // alloc.cpu,
                (node.memory.total - node.memory.used) // alloc.memory,
            )
        )
        for node in _ready_nodes(state)
    )


def _ready_nodes(state: ClusterSnapshot) -> list[NodeRow]:
    return [node for node in state.nodes if node.status == "ready"]


def describe_node_loss(state: ClusterSnapshot, node: NodeRow) -> str:
    """Describe what would happen to the node's allocations if it failed now."""
    pinned = services_with_volumes_on_node(state, node)
    shortages = find_capacity_shortages_after_node_loss(state, node)
    pinned_note = (
        f"; {join_names(pinned)} would be down until the node returns or you restore the data"
        if pinned
        else ""
    )
    if shortages:
        return (
            "some allocations cannot be rescheduled: insufficient "
            f"{join_names(shortages)}{pinned_note}"
        )
    return f"the other nodes have capacity for its allocations{pinned_note}"


def describe_fault_tolerance(state: ClusterSnapshot) -> str:
    """Describe what would happen to the cluster if one more node failed now."""
    voters = [node for node in state.nodes if node.voter]
    if len(state.nodes) == 1:
        return "Single-node cluster: if the node fails, all services are down."
    if len(voters) == 1:
        return f"If {voters[0].name} fails, the cluster cannot make changes until it returns."
    if state.stale:
        return "Fault tolerance is unknown without a quorum."
    if any(alarm.kind == AlarmKind.MAJORITY for alarm in state.alarms):
        return "If one more voter fails, the cluster loses quorum."
    critical_nodes = [
        node.name
        for node in _ready_nodes(state)
        if node.allocations and find_capacity_shortages_after_node_loss(state, node)
    ]
    stranded = _stranded_services(state)
    if not critical_nodes:
        return stranded or "The cluster tolerates the failure of any one node."
    draining = [node.name for node in state.nodes if node.status == "draining"]
    subject = (
        critical_nodes[0] if len(critical_nodes) == 1 else f"any of {join_names(critical_nodes)}"
    )
    return (
        f"If {subject} fails, some of its allocations cannot be rescheduled"
        + (f" while {join_names(draining)} is drained." if draining else ".")
        + (f" {stranded}" if stranded else "")
    )


def _stranded_services(state: ClusterSnapshot) -> str:
    """Say which services cannot move off a failed node because of their volumes; "" if none."""
    pinned = {
        node.name: sorted(set(names))
        for node in state.nodes
        if node.status != "down" and (names := services_with_volumes_on_node(state, node))
    }
    if not pinned:
        return ""
    if len(pinned) > MAX_NAMED_NODES:
        return (
            f"If any of {join_names(list(pinned))} fails, the services with volumes on it are down "
            "until the node returns or you restore them."
        )
    cases = "; if ".join(
        f"{node} fails, {join_names(names)} {choose_singular_or_plural(names, 'is', 'are')} down"
        for node, names in pinned.items()
    )
    return f"If {cases} until the node returns or you restore the data."
