"""Keep a limited token from taking the hosts that are meant for others. Pure.

Such a token may take a free host. But `*` receives every unknown host, and an admin has set aside
each host that a source names in `--hosts`, even before that source serves it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from reconciler.fsm.resource_uses import iter_resource_uses
from reconciler.fsm.source_patterns import SourcePatterns
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import Workload, referenced_resources
from reconciler.plan.preview_names import iter_owned_specs

CATCH_ALL_HOST = "*"


def find_reserved_hosts(
    reading: ManifestReadResult, state: State, workloads: Collection[str]
) -> Iterator[Problem]:
    """Yield a problem for each reserved host that a manifest would newly take.

    `workloads` are the services and tasks that the token covers.
    """
    specs = reading.specs_in_source_order()
    own = {*workloads, *(spec.name for spec in specs)}
    held = {use.key for use in iter_resource_uses(state) if use.user in own}
    for spec in specs:
        for resource, field in referenced_resources(spec).items():
            if resource.kind != "host" or ("host", resource.name) in held:
                continue
            if reason := _explain_reservation(resource.name, spec, state):
                yield reading.field_position(spec.name, field).to_problem(
                    f"this token is not allowed to use the host {resource.name}, which {reason}",
                    f"use another host, or ask an admin to deploy {spec.name} with it first",
                )


def _explain_reservation(host: str, spec: Workload, state: State) -> str:
    """Return why a workload may not take a host, or "" if it may."""
    if host == CATCH_ALL_HOST:
        return "receives the requests for every unknown host"
    sources = [
        source for source in state.sources.values() if host.lower() in map(str.lower, source.hosts)
    ]
    if not sources or any(_is_source_of(source, spec, state) for source in sources):
        return ""
    return f"is reserved for source {min(source.name for source in sources)}"


def _is_source_of(source: Source, spec: Workload, state: State) -> bool:
    """Return True if a source deploys a workload or its project.

    Before the source's first release, only its `--services` or else its name can tell.
    """
    project = spec.project_name
    deployed = [other for other, owner in iter_owned_specs(state) if owner == source.name]
    if any(other.name == spec.name or other.project_name == project != "" for other in deployed):
        return True
    if project and deployed:
        return False
    if source.services:
        return SourcePatterns(state, source).covers(spec)
    return bool(project) and source.name in (project, f"{project}-{source.environment}")
