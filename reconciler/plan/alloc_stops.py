"""Decide how long allocations may take to stop, and in which order a shutdown stops them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.dependency_order import find_spec_of_alloc
from reconciler.plan.deploy_plan import build_dependency_graph, group_by_dependency_level

_WORKER, _SERVER, _CACHE, _DATABASE = range(4)
"""The roles of services, in the order in which they stop if `depends_on` allows it."""


class _Turn(NamedTuple):
    """A service's place in a shutdown. `phase` is the latest role among it and its dependents, and
    `depth` counts the dependency levels above it.
    """

    phase: int
    depth: int
    role: int


def get_stop_timeout_ms(state: State, alloc: Allocation) -> int:
    """Return an allocation's time from the stop signal to SIGKILL.

    The container may have started with an even longer timeout, which only its node knows.
    """
    return max((spec.kill_timeout_ms for spec in list_stop_specs(state, alloc)), default=0)


def list_stop_specs(state: State, alloc: Allocation) -> list[ServiceSpec]:
    """Return the specs whose longest `stop_timeout` applies to an allocation: its own, the live
    one, and that of a deploy which stops the allocation before its switch.
    """
    specs = [find_spec_of_alloc(state, alloc), state.live_spec(alloc.service)]
    deploy = state.running_deploy_for_workload(alloc.service) if alloc.vacated_ms else None
    if deploy and (change := deploy.find_service_change(alloc.service)):
        specs.append(state.specs.get(change.spec_hash))
    return [spec for spec in specs if spec]


def plan_alloc_stop_order(state: State, *nodes: str) -> list[dict[str, float]]:
    """Group the nodes' allocations into the order in which a shutdown stops them.

    Each group maps an allocation id to its seconds from the stop signal to SIGKILL.
    """
    allocs = [alloc for node in nodes for alloc in state.active_allocs_on_node(node)]
    # A service has no live spec during its first deploy, or while it is removed.
    own_specs = (find_spec_of_alloc(state, alloc) for alloc in allocs)
    live_specs = map(state.live_spec, state.services)
    turns = _assign_turns({spec.name: spec for spec in (*own_specs, *live_specs) if spec})
    groups: dict[_Turn, dict[str, float]] = {}
    for alloc in allocs:
        turn = turns.get(alloc.service, _Turn(_WORKER, -len(turns), _WORKER))
        groups.setdefault(turn, {})[alloc.id] = get_stop_timeout_ms(state, alloc) / 1000
    return [groups[turn] for turn in sorted(groups)]


def is_database(spec: ServiceSpec) -> bool:
    """Return True if a server is stopped as a database: it stores data, and has no route."""
    return bool(persistent_volumes(spec)) and not spec.routes


def list_database_allocs(state: State, node: str) -> set[str]:
    """Return a node's allocations that have a port, a persistent volume and no route."""
    return {
        alloc.id
        for alloc in state.active_allocs_on_node(node)
        if (spec := find_spec_of_alloc(state, alloc)) and _get_role(spec) == _DATABASE
    }


def _assign_turns(specs: Mapping[str, ServiceSpec]) -> dict[str, _Turn]:
    """Give each service a turn that is later than the turns of all its dependents.

    Roles also count across levels, because many manifests declare only some dependencies: a worker
    without `depends_on` still stops before a site that has it.
    """
    levels = group_by_dependency_level(build_dependency_graph(specs.values()))
    phases = {name: _get_role(spec) for name, spec in specs.items()}
    turns: dict[str, _Turn] = {}
    latest_phase = _WORKER
    for depth, level in enumerate(reversed(levels)):
        latest_phase = max(latest_phase, *(phases[name] for name in level))
        latest_role = max(_get_role(specs[name]) for name in level)
        for name in level:
            spec = specs[name]
            if spec.per_node:  # It may collect the others' last log lines.
                turns[name] = _Turn(latest_phase, depth, latest_role)
            else:
                turns[name] = _Turn(phases[name], depth, _get_role(spec))
            for dependency in specs.keys() & spec.depends_on:
                phases[dependency] = max(phases[dependency], turns[name].phase)
    return turns


def _get_role(spec: ServiceSpec) -> int:
    if spec.port is None and not spec.listens:
        return _SERVER if spec.per_node else _WORKER
    if is_database(spec):
        return _DATABASE
    return _CACHE if spec.volumes and not spec.routes else _SERVER
