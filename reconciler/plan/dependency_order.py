"""Apply `depends_on` outside a deploy: how long a start waits, and in which order services stop."""

from __future__ import annotations

from collections.abc import Iterable

from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.deploy_plan import build_dependency_graph, group_by_dependency_level

START_MARGIN_S = 30.0
"""The time for a dependency's node to boot or be replaced, and for its container to start."""
MAX_START_WAIT_S = 300.0
MAX_RESTORE_WAIT_S = 1800.0
MAX_STOP_WAIT_S = 120.0


def compute_start_wait_limit_s(state: State, dependencies: Iterable[str]) -> float:
    """Return how long a container waits for these services.

    They may be waiting too, so the health deadlines along the longest chain add up.
    """
    total_ms = 0
    level = set(dependencies)
    while level and total_ms < MAX_START_WAIT_S * 1000:
        specs = [spec for name in level if (spec := state.live_spec(name))]
        total_ms += max((max(spec.health.deadline_ms, 1000) for spec in specs), default=0)
        level = {name for spec in specs for name in spec.depends_on}
    return min(START_MARGIN_S + total_ms / 1000, MAX_START_WAIT_S)


def is_being_restored(state: State, spec: ServiceSpec | None) -> bool:
    """Return True if one of a service's volumes is being restored from a backup."""
    volumes = persistent_volumes(spec) if spec else ()
    backups = (state.backups.get(volume.name) for volume in volumes)
    return any(item and item.job and item.job.kind == "restore" for item in backups)


def is_meant_to_run(state: State, service: str) -> bool:
    """Return False if a service is removed or scaled to zero."""
    spec = state.live_spec(service)
    return spec is not None and state.desired_replicas(spec) > 0


def find_spec_of_alloc(state: State, alloc: Allocation) -> ServiceSpec | None:
    """Return an allocation's spec, also while it stops after its service was removed.

    Such a service has no revisions, but its specs are still stored.
    """
    spec = state.spec_of_alloc(alloc)
    if spec is not None or alloc.status != "stopping":
        return spec
    key = alloc.service, alloc.image
    return next((s for s in reversed(state.specs.values()) if (s.name, s.image) == key), None)


def group_allocs_by_dependency_level(
    state: State, allocs: Iterable[Allocation]
) -> list[list[Allocation]]:
    """Group allocations so that each depends only on earlier groups, also through a service that
    is not among them. Allocations without a live service come last.
    """
    specs = filter(None, map(state.live_spec, state.services))
    levels = group_by_dependency_level(build_dependency_graph(specs))
    numbers = {name: number for number, level in enumerate(levels) for name in level}
    groups: dict[int, list[Allocation]] = {}
    for alloc in allocs:
        groups.setdefault(numbers.get(alloc.service, len(levels)), []).append(alloc)
    return [groups[number] for number in sorted(groups)]


def select_services_that_stop_later(state: State, stopping: Iterable[AllocOrRun]) -> set[str]:
    """Return the services whose containers must outlive those of another service in `stopping`.

    A service that is only being replaced does not wait, because its successor may wait for it.
    """
    allocs = [alloc for alloc in stopping if isinstance(alloc, Allocation)]
    ending = {name for name in {a.service for a in allocs} if not is_meant_to_run(state, name)}
    if not ending:
        return set()
    # A removed service has no revisions, but its specs are stored until the next deploy finishes.
    stored = {(spec.name, spec.image): spec for spec in state.specs.values()}
    specs = (state.spec_of_alloc(a) or stored.get((a.service, a.image)) for a in allocs)
    return ending.intersection(name for spec in specs if spec for name in spec.depends_on)
