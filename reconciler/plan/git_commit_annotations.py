"""Add the old and new git commit to plans and hotfix diffs, because users recognize commits more
easily than image digests.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.source_deploy_holds import describe_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, FieldChange, Service
from reconciler.plan.plan_json import PlanView, ServicePlan
from reconciler.plan.releases.running import find_commit_of_revision


def add_git_commits_to_plan(view: PlanView, state: State, origin: DeployTrigger) -> PlanView:
    """Return the deploy plan with the old and new git commit added to the changes of each service
    whose image changes.

    Nothing is added if no commit is known, or if both are the same.
    """
    return replace(
        view,
        services=tuple(_add_commit_change(service, state, origin) for service in view.services),
    )


def _add_commit_change(plan: ServicePlan, state: State, origin: DeployTrigger) -> ServicePlan:
    service = state.services.get(plan.name)
    if service is None or not any(change.field == "image" for change in plan.changes):
        return plan
    running = _find_running_commit(state, service)
    old = describe_commit(running) if running else ""
    new = describe_commit(origin) if origin.commit else ""
    return (
        plan
        if old == new
        else replace(plan, changes=(FieldChange("commit", old, new), *plan.changes))
    )


def describe_hotfix_commit_difference(state: State, service: Service) -> tuple[FieldChange, ...]:
    """Return the change of git commit that a hotfix (manual deploy) made to a service.

    The result is empty unless the service runs a different commit from the one that its source last
    deployed.
    """
    source_revision = next(
        (
            revision
            for revision in reversed(service.revisions)
            if revision.spec_hash == service.source_spec_hash
        ),
        None,
    )
    old = find_commit_of_revision(state, service, source_revision) if source_revision else None
    new = _find_running_commit(state, service)
    if old is None or new is None or old.commit == new.commit:
        return ()
    return (FieldChange("commit", old.commit[:7], new.commit[:7]),)


def _find_running_commit(state: State, service: Service) -> DeployTrigger | None:
    live = service.find_revision(service.live)
    return find_commit_of_revision(state, service, live) if live else None
