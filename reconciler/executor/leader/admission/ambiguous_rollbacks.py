"""Refuse a rollback without a target while a release is half deployed. Pure.

The user may mean to undo either that release or the live release. If the rollback waited, its
target would depend on whether the deploy succeeds.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from reconciler.errors import Conflict
from reconciler.executor.leader.admission.change_requests import (
    AnyDeployRequest,
    RollbackRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.source_protection import can_restore_hotfixes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Revision, Service
from reconciler.plan.access.kept_rules import RESTORE_OPTION
from reconciler.plan.releases.history import Release, find_release_history
from reconciler.plan.releases.rollback_targets import (
    find_previous_revision,
    find_source_rollback_target,
)
from reconciler.plan.releases.running import find_release_of_revision
from reconciler.plan.releases.running_deploys import (
    can_cancel,
    describe_unswitched_deploy,
    find_unswitched_deploy,
)
from reconciler.plan.releases.status import find_live_commit


def check_rollback_is_unambiguous(request: AnyDeployRequest, state: State) -> None:
    """Raise Conflict if a rollback has two possible targets. The hint has a command for each."""
    if isinstance(request, SourceRollbackRequest) and not request.commit:
        _check_source(request, state)
    elif isinstance(request, RollbackRequest) and not (request.to or request.expected_to):
        _check_services(request, state)


def advise_on_unswitched_deploy(state: State, source: str) -> str:
    """Return advice on cancelling a source's unswitched deploy, or "" if there is none."""
    deploy = find_unswitched_deploy(state, source)
    return _advise_on_cancel(deploy, _describe_live_release(state, source)) if deploy else ""


def _check_source(request: SourceRollbackRequest, state: State) -> None:
    name = request.name
    deploy = find_unswitched_deploy(state, name)
    if deploy is None:
        return
    choices = [_advise_on_cancel(deploy, _describe_live_release(state, name))]
    with suppress(Conflict):  # there is no earlier release
        target = find_source_rollback_target(
            state,
            name,
            keeps_secrets=request.keep_secrets,
            is_allowed=partial(can_restore_hotfixes, state, request.origin, name),
        )
        option = " --keep-secrets" if request.keep_secrets else ""
        if request.restore_access:
            option += f" {RESTORE_OPTION}"
        choices.append(
            f"to go back to {target.description}, run: "
            f"mill git rollback {name} --to {_name_release(state, name, target)}{option}"
        )
    raise _build_refusal(state, name, deploy, choices)


def _check_services(request: RollbackRequest, state: State) -> None:
    names = sorted({request.name, *request.also} & state.services.keys())
    services = [state.services[name] for name in names]
    for service in services:
        deploy = find_unswitched_deploy(state, service.owner, [service.name])
        live = service.find_revision(service.live)
        if deploy and live and service.owner in state.sources:
            break
    else:
        return
    choices = [_advise_on_cancel(deploy, _describe_revision(state, service, live))]
    option = " --hold" if request.hold else ""
    if request.keep_routes:
        option += " --keep-routes"
    if request.restore_access:
        option += f" {RESTORE_OPTION}"
    choices += [
        f"to roll {service.name} back to {_describe_revision(state, service, target)}, run: "
        f"mill rollback {service.name} --to {target.number}{option}"
        for service in services
        if (target := find_previous_revision(state, service, keeps_routes=request.keep_routes))
    ]
    raise _build_refusal(state, ", ".join(names), deploy, choices)


def _build_refusal(state: State, name: str, deploy: Deploy, choices: list[str]) -> Conflict:
    return Conflict(
        f"cannot roll back {name} without --to while {describe_unswitched_deploy(state, deploy)}; "
        "nothing was changed",
        hint="; ".join(choices),
    )


def _advise_on_cancel(deploy: Deploy, live: str) -> str:
    if can_cancel(deploy):
        return f"to stop the deploy, so that {live} serves, run: mill cancel {deploy.id}"
    return f"{live} will serve once {deploy.id} has rolled back"


def _describe_live_release(state: State, source: str) -> str:
    live = find_release_history(state, source).live
    if live:
        return live.description
    return find_live_commit(state, state.sources[source])[:7] or "no commit"


def _describe_revision(state: State, service: Service, revision: Revision) -> str:
    release = find_release_of_revision(state, service, revision)
    return release.description if release else f"revision {revision.number}"


def _name_release(state: State, source: str, target: Release) -> str:
    """Return a release's short commit id, or the release's id if the commit is ambiguous."""
    commit = target.commit[:7]
    releases = find_release_history(state, source).releases.values()
    return commit if sum(item.commit.startswith(commit) for item in releases) == 1 else target.id
