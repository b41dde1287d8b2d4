"""Find the services whose failure can explain the failure of a workload. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.spec import (
    LiteralTextPart,
    ServiceSpec,
    Workload,
    referenced_service_names,
)

_HOST_RE = re.compile(r"(?:^|@|//)([a-z0-9-]+)(?:\.mill)?(?=[:/]|$)")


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


def list_suspected_services(state: State, spec: Workload, owner: str) -> list[ServiceSpec]:
    """Return the needed services, and those that seem to be a host in the workload's variables.

    That is a guess, so use it only to word a message.
    """
    parts = (part for variable in spec.env for part in variable.value)
    texts = (part.text for part in parts if isinstance(part, LiteralTextPart))
    hosts = sorted({host for text in texts for host in _HOST_RE.findall(text)} - {spec.name})
    suspects = (*iter_needed_services(state, spec, owner), *map(state.live_spec, hosts))
    return list({suspect.name: suspect for suspect in suspects if suspect}.values())
