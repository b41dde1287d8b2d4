"""Keep two services of one project from answering to the same name. Pure.

The parser checks this inside one manifest, but a project may have several manifests and sources.
"""

from __future__ import annotations

from collections.abc import Sequence, Set

from reconciler.fsm.state import State
from reconciler.language.spec import ServiceSpec, list_project_names
from reconciler.plan.diff import describe_owner
from reconciler.plan.tasks import NameConflictError


def check_project_names(specs: Sequence[ServiceSpec], state: State, removed: Set[str]) -> list[str]:
    """Raise NameConflictError if a service would start to answer to a name of another service.

    Return a warning for each name that two services share already.
    """
    projects = {spec.project.name for spec in specs if spec.project}
    if not projects:
        return []
    before = {
        name: spec
        for name in state.services
        if (spec := state.live_spec(name)) and spec.project and spec.project.name in projects
    }
    after = {name: spec for name, spec in before.items() if name not in removed}
    users: dict[tuple[str, str], list[str]] = {}
    for service, spec in sorted((after | {spec.name: spec for spec in specs}).items()):
        for key in list_project_names(spec):
            users.setdefault(key, []).append(service)
    warnings = []
    for spec in specs:
        for key in sorted(list_project_names(spec)):
            others = [service for service in users[key] if service != spec.name]
            if not others:
                continue
            name = key[1]
            other = others[0]
            project = spec.project_name
            if key not in list_project_names(before.get(spec.name)):
                owner = (
                    f", {describe_owner(state.services[other].owner)}" if other in before else ""
                )
                raise NameConflictError(
                    f"cannot give {spec.name} the name `{name}`: in project {project}, it already "
                    f"stands for {other}{owner}",
                    hint=f"use another name or alias, or remove it from {other} first",
                )
            warnings.append(  # the DNS zone lets the last service in alphabetical order win
                f"in project {project}, {' and '.join(users[key])} have the same name `{name}`, "
                f"and only {users[key][-1]} answers to it; remove that alias"
            )
    return list(dict.fromkeys(warnings))
