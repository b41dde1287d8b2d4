"""Find the services whose failure can explain the failure of a workload. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.spec import ServiceSpec, Workload, referenced_service_names


def iter_needed_services(state: State, spec: Workload, owner: str) -> Iterator[ServiceSpec]:
    """Yield the services that a workload needs, directly or not, the nearest first.

    Many programs name their database only in a URL. So a workload that stores no data itself also
    needs the services of its git source, `owner`, that do.
    """
    seen = {spec.name}
    pending = [spec]
    for current in pending:
        for name in (
            *getattr(current, "depends_on", ()),
            *referenced_service_names(current),
            *getattr(current, "forward_auth_services", ()),
        ):
            if name not in seen and (dependency := state.live_spec(name)):
                seen.add(name)
                pending.append(dependency)
                yield dependency
    if owner in state.sources and not persistent_volumes(spec):
        for name in sorted(state.services):
            if name not in seen and state.services[name].owner == owner:
                other = state.live_spec(name)
                if other is not None and persistent_volumes(other):
                    yield other
