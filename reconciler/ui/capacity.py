"""The nodes' memory bars, and the wording of the scheduler's forecasts."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from reconciler.api.calls.nodes import ListNodeForecasts
from reconciler.api.types.rows import NodeForecastRow, NodeRow
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import format_count, join_names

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


async def fetch_node_forecasts(
    api: InProcessApiClient, *, drain: bool = False
) -> dict[str, NodeForecastRow]:
    """Fetch the forecasts by node. There are none without a quorum, or from an older leader."""
    try:
        rows = () if api.stale else (await api.call(ListNodeForecasts(drain=drain))).forecasts
    except ApiResponseError:
        return {}
    return {row.node: row for row in rows}


def describe_fault_tolerance(
    state: ClusterSnapshot, forecasts: Mapping[str, NodeForecastRow]
) -> str:
    """Describe what would happen to the cluster if one more node failed now."""
    if len(state.nodes) == 1:
        return "Single-node cluster: if the node fails, all services are down."
    if not forecasts:
        return f"Fault tolerance is unknown{' without a quorum' if state.stale else ''}."
    needed = [name for name, row in forecasts.items() if row.is_needed_for_quorum]
    if len(needed) == 1:
        return f"If {needed[0]} fails, the cluster cannot make changes until it returns."
    if needed:
        return "If one more voter fails, the cluster loses quorum."
    stranded = {name: row.stranded for name, row in forecasts.items() if row.stranded}
    if len(stranded) > MAX_NAMED_NODES:
        return f"If any of {join_names(list(stranded))} fails, some of its services cannot move."
    cases = (
        f"If {node} fails, {join_names(list(services))} cannot move."
        for node, services in stranded.items()
    )
    return " ".join(cases) or "The cluster tolerates the failure of any one node."
