"""Warn if a deploy would start a second copy of a service whose measured memory does not fit.

Placement counts only reservations, which a service with `memory_max` may far exceed.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from reconciler.errors import Conflict
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.memory_priority import runs_two_versions
from reconciler.executor.rpc.resource_usage import ContainerMemoryUsage
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ServiceChange
from reconciler.language.spec import ServiceSpec
from reconciler.language.value_formatting import format_size
from reconciler.plan.deploy_plan import DeployPlan, place_change_again
from reconciler.util.sizes import format_approximate_size

RESERVATION_MARGIN = 1.1
RESERVATION_STEP_BYTES = 50_000_000
MAX_PLACEMENT_CHECKS = 10
"""The status plans a deploy for only this many services, because each plan reads every node."""

MemoryUsageByNode = Mapping[str, ContainerMemoryUsage]


class _Measurements(NamedTuple):
    """The bytes used by each service's largest live replica, and the free bytes of each node."""

    used: Counter[str]
    free: dict[str, int]


def collect_memory_usage(agents: AgentPool | None) -> MemoryUsageByNode:
    """Return the latest measurements of the connected nodes."""
    return {
        agent.node: agent.heartbeat.use.container_memory
        for agent in (agents.all_connections() if agents else ())
        if agent.connected and agent.heartbeat.use and agent.heartbeat.use.container_memory
    }


def warn_about_planned_copies(
    state: State, plan: DeployPlan, usage: MemoryUsageByNode
) -> Iterator[str]:
    """Yield a warning for each service whose new replicas would not fit beside the old ones."""
    measured = _summarize_usage(state, usage)
    specs = {diff.service: diff.spec for diff in plan.diffs}
    for change in plan.changes:
        if spec := specs[change.service]:
            yield from _warn_about_change(change, spec, measured)


def warn_about_future_copies(state: State, usage: MemoryUsageByNode) -> Iterator[str]:
    """Yield the warnings that the next deploy of each service would get."""
    measured = _summarize_usage(state, usage)
    for name, used_bytes in measured.used.most_common(MAX_PLACEMENT_CHECKS):
        revision = state.live_revision(name)
        if revision is None or state.running_deploy_for_workload(name):
            continue
        spec = state.spec_of_revision(revision)
        if used_bytes * state.desired_replicas(spec) <= min(measured.free.values()):
            continue
        change = ServiceChange(
            service=name, action="update", spec_hash=revision.spec_hash, strategy=spec.strategy
        )
        with contextlib.suppress(Conflict):  # a deploy that is refused starts no second copy
            yield from _warn_about_change(place_change_again(state, change, ()), spec, measured)


def _summarize_usage(state: State, usage: MemoryUsageByNode) -> _Measurements:
    measured = _Measurements(Counter(), {})
    for node, memory in usage.items():
        measured.free[node] = memory.free_bytes
        for container in memory.largest:
            alloc = state.allocations.get(container.name)
            if alloc is not None and alloc.live:
                measured.used[alloc.service] = max(measured.used[alloc.service], container.amount)
            else:  # a standby, a task's run or a stopping replica is only temporary
                measured.free[node] += container.amount
    return measured


def _warn_about_change(
    change: ServiceChange, spec: ServiceSpec, measured: _Measurements
) -> Iterator[str]:
    if change.stops_first or not runs_two_versions(change):
        return
    used_bytes = min(measured.used[change.service], spec.memory_limit_bytes)
    # The later batches of a rolling update get the memory of the replicas that have stopped.
    copies = Counter(slot.node for slot in change.slots[: change.batch or None])
    for node, count in sorted(copies.items()):
        if node in measured.free and count * used_bytes > measured.free[node]:
            yield (
                f"{change.service} uses {format_approximate_size(used_bytes)} of memory per "
                f"replica, so a deploy's second copy would not fit on {node}; "
                f"{_advise_on_reservation(spec, used_bytes, len(change.slots))}"
            )
            return


def _advise_on_reservation(spec: ServiceSpec, used_bytes: int, replicas: int) -> str:
    """Return the settings to change. `memory` is not enough: old replicas still reserve less."""
    steps = math.ceil(used_bytes * RESERVATION_MARGIN / RESERVATION_STEP_BYTES)
    wanted_bytes = max(steps * RESERVATION_STEP_BYTES, spec.memory_bytes)
    size = format_size(min(wanted_bytes, spec.memory_limit_bytes))
    advice = (
        f'add memory, or set memory = "{size}" and strategy = "recreate", which causes downtime'
    )
    # `max_unavailable` has no effect while the reservations leave room for another replica.
    has_failed_to_help = spec.max_unavailable and size == format_size(spec.memory_bytes)
    if replicas > 1 and not has_failed_to_help:
        advice += "; after that deploy, try max_unavailable = 1 instead of the strategy"
    return advice
