"""Find the sources whose workloads a manual deploy names, and give it their variables. Pure."""

from __future__ import annotations

from typing import NamedTuple

from reconciler.errors import Unprocessable
from reconciler.executor.leader.admission.token_scope import OutsideTokenScopeError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.service_handover_between_sources import find_workload_owner
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ReleaseInputs, Source
from reconciler.language.read import ManifestReadResult
from reconciler.language.suffixed_names import suffixed_name
from reconciler.plan.access.private_values import shares_source
from reconciler.plan.releases.history import find_release_history


class HotfixVariables(NamedTuple):
    """The variables that a hotfix takes from its sources, and the warnings about their values."""

    values: dict[str, str]
    warnings: tuple[str, ...]


def list_hotfix_sources(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> list[Source]:
    """Return the sources that own the workloads of a manual deploy, sorted by name.

    `reading` is the manifest as written. It may be invalid for lack of the sources' variables.
    """
    if request.origin.kind == "git":
        return []
    owners = {request.environment_source}
    if not request.environment_source:
        project = reading.project.name
        names = [suffixed_name(name, project) if project else name for name in reading.positions]
        owners = {find_workload_owner(state, name) for name in names}
    return [state.sources[name] for name in sorted(owners & state.sources.keys())]


def find_hotfix_variables(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> HotfixVariables:
    """Return the sources' values of the variables that a manifest declares and `--var` omits.

    A value that the live release has takes precedence over the source's setting, which may have
    failed or been rolled back. Raises Unprocessable if two sources need different values.
    """
    chosen: dict[str, tuple[str | None, str]] = {}
    warnings = []
    for source in list_hotfix_sources(reading, state, request):
        inputs = _find_live_inputs(state, source)
        configured = dict(source.variables)
        live = dict(inputs.variables)
        declared = {*live, *(inputs.declared_variables or ())}
        needed = {*reading.variable_names} & {*declared, *configured}
        needed -= request.variables.keys()
        if needed and not shares_source(state, request.scopes, source.name):
            raise OutsideTokenScopeError(  # a plan of the caller's own workload would show them
                f"this token may not use the variables of source {source.name}",
                hint=f"use another token, or pass: --var {min(needed)}=VALUE",
            )
        for name in sorted(needed):
            value = live.get(name) if name in declared else configured[name]
            if value != configured.get(name):
                warnings.append(
                    f"variable {name} keeps the value that source {source.name} runs with, which "
                    f"differs from its setting; to change it, pass: --var {name}=VALUE"
                )
            other_value, other = chosen.setdefault(name, (value, source.name))
            if other_value != value:
                raise Unprocessable(
                    f"cannot deploy the services of sources {other} and {source.name} together: "
                    f"they have different values of variable {name}",
                    hint=f"deploy each source's files separately, or pass: --var {name}=VALUE",
                )
    values = {name: value for name, (value, _) in chosen.items() if value is not None}
    return HotfixVariables(values, tuple(warnings))


def find_live_variables(state: State, source: Source) -> dict[str, str]:
    """Return the variables of a source's live commit, or its settings if those are not recorded."""
    live = find_release_history(state, source.name).live
    if live is None or live.variables is None:
        return dict(source.variables)
    return live.variables


def _find_live_inputs(state: State, source: Source) -> ReleaseInputs:
    live = find_release_history(state, source.name).live_commit_release
    return (live.deploy.inputs if live else None) or ReleaseInputs()
