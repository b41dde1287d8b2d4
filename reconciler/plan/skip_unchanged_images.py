"""Revise a running deploy whose builds produced images that already run. Pure.

A deploy that builds as its first phase is planned before the digests are known, so its plan
replaces every built service and runs every built task.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress

from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.fsm.apply_helpers import copy_mapping_with_key
from reconciler.fsm.declared_secrets import state_with_secret_changes
from reconciler.fsm.events import BuildFinishedEvent
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, ServiceChange, TaskChange
from reconciler.language.spec import can_update_without_replacing_containers
from reconciler.plan.backups.undone_migrations import list_volumes_that_lack_task
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService, describe_kept_change
from reconciler.plan.rejected_secrets import choose_secret_versions
from reconciler.plan.tasks import is_same_task_ignoring_build
from reconciler.plan.watch.planner import with_watches


def revise_deploy_for_unchanged_images(
    state: State, deploy: Deploy, suspects: Collection[str]
) -> tuple[tuple[ServiceChange, ...], tuple[TaskChange, ...]]:
    """Return revised service and task changes for a deploy whose builds produced images that
    already run, so that these need no restart or new run.

    The result is empty if the deploy built nothing, or has been revised already.
    """
    if not any(
        isinstance(event.data, BuildFinishedEvent)
        for event in state.deploy_events.get(deploy.id, ())
    ):
        return (), ()
    tasks = tuple(
        change
        if deploy.origin.kind == "manual" and list_volumes_that_lack_task(state, change.task)
        else _skip_run_if_same_image(state, change)
        for change in deploy.tasks
    )
    changes = _keep_containers(state, replace(deploy, tasks=tasks), suspects)
    if changes:
        revised = {change.service: change for change in changes}
        merged = [revised.get(change.service, change) for change in deploy.changes]
        watched = with_watches(state, deploy.origin, merged, state.specs)
        changes = tuple(c for c in watched if c.service in revised or c not in deploy.changes)
    return changes, tuple(change for change in tasks if change not in deploy.tasks)


def revise_warnings_for_kept_hotfixes(state: State, deploy: Deploy) -> tuple[str, ...] | None:
    """Return a built deploy's warnings if it keeps a hotfix that it was planned to replace."""
    names = [change.service for change in deploy.changes if _keeps_hotfix(change)]
    names += [change.task for change in deploy.tasks if _keeps_hotfix(change)]
    name = f"({'|'.join(names)})"
    outdated = re.compile(
        rf"this commit replaces the \w+ of ({name}(, | and ))*{name}( by |, unless )"
    )
    kept = (warning for warning in deploy.warnings if not outdated.match(warning))
    return (*kept, *(describe_kept_change(state, item) for item in names)) if names else None


def _keeps_hotfix(change: ServiceChange | TaskChange) -> bool:
    return bool(change.digest) and change.digest == change.keeps_hotfix_if_digest


def _keep_service_hotfix(
    state: State, deploy: Deploy, change: ServiceChange, suspects: Collection[str]
) -> ServiceChange:
    """Return the change that leaves a hotfix running, or restarts it with a changed secret."""
    live = state.live_revision(change.service)
    assert live is not None, "only a live service is updated"
    state = state_with_secret_changes(state, deploy.secrets)
    spec = state.spec_of_revision(live)
    rotated = {secret.name for secret in deploy.secrets if secret.action == "update"}
    if any(pin.name in rotated for pin in live.secrets):
        desired = DesiredService(spec, live.digest, choose_secret_versions(spec, state))
        with suppress(Conflict):  # without room, it stays as it is, and an alarm names the secret
            for restart in make_deploy_plan([desired], state, suspects=suspects).changes:
                return restart
    return ServiceChange(
        service=change.service,
        action="unchanged",
        spec_hash=live.spec_hash,
        digest=live.digest,
        from_revision=live.number,
        to_revision=live.number,
        generation=live.generation,
        secrets=live.secrets,
        owner=change.owner,
        diverged=True,
    )


def _skip_run_if_same_image(state: State, change: TaskChange) -> TaskChange:
    task = state.tasks.get(change.task)
    if task is not None and _keeps_hotfix(change):
        return TaskChange(
            task=task.name,
            action="unchanged",
            spec_hash=task.spec_hash,
            digest=task.digest,
            from_revision=task.revision,
            to_revision=task.revision,
            secrets=task.secrets,
            owner=task.owner,
            diverged=True,
        )
    if change.action != "update" or task is None or change.digest != task.digest:
        return change
    spec = state.task_specs[change.spec_hash]
    old = state.task_specs[task.spec_hash]
    if spec.build is None or not is_same_task_ignoring_build(spec, old):
        return change
    change = replace(change, run="", node="")
    if spec != old:
        return change
    return replace(
        change,
        action="unchanged",
        to_revision=task.revision,
        secrets=task.secrets,
        diverged=change.diverged and task.diverged,
    )


def _can_keep_containers(state: State, change: ServiceChange) -> bool:
    live = state.live_revision(change.service)
    if change.action != "update" or live is None or change.has_kept_slot:
        return False
    spec = state.specs[change.spec_hash]
    return (
        spec.build is not None
        and change.digest == live.digest
        and can_update_without_replacing_containers(spec, state.specs[live.spec_hash])
    )


def _changes_declared_secret(state: State, deploy: Deploy, change: ServiceChange) -> bool:
    live = state.live_revision(change.service)
    return live is not None and any(
        pin in deploy.secret_versions and pin not in live.secrets for pin in change.secrets
    )


def _keep_containers(
    state: State, deploy: Deploy, suspects: Collection[str]
) -> tuple[ServiceChange, ...]:
    hotfixes = [change for change in deploy.changes if _keeps_hotfix(change)]
    same = [
        change
        for change in deploy.changes
        if change not in hotfixes
        and _can_keep_containers(state, change)
        and not _changes_declared_secret(state, deploy, change)
    ]
    rebuilt = [change for change in same if _is_live_spec(state, change)]
    edited = [change for change in same if change not in rebuilt]
    # The capacity that the deploy reserved for these services is free for their new placement.
    others = replace(
        deploy,
        changes=tuple(change for change in deploy.changes if change not in (*same, *hotfixes)),
    )
    unreserved = replace(state, deploys=copy_mapping_with_key(state.deploys, deploy.id, others))
    return (
        *(_as_unchanged(state, change) for change in rebuilt),
        *(_keep_service_hotfix(unreserved, deploy, change, suspects) for change in hotfixes),
        *_place_on_running_containers(unreserved, edited, suspects),
    )


def _is_live_spec(state: State, change: ServiceChange) -> bool:
    return state.specs[change.spec_hash] == state.live_spec(change.service)


def _as_unchanged(state: State, change: ServiceChange) -> ServiceChange:
    service = state.services[change.service]
    live = state.live_revision(change.service)
    assert live is not None, "only a live service is updated"
    return replace(
        change,
        action="unchanged",
        to_revision=live.number,
        secrets=live.secrets,
        slots=(),
        strategy="",
        batch=0,
        stops_first=False,
        rollback_revision=0,
        diverged=change.diverged and service.diverged,
    )


def _place_on_running_containers(
    state: State, changes: list[ServiceChange], suspects: Collection[str]
) -> list[ServiceChange]:
    """Plan the placement of these services again, keeping their running containers instead of
    replacing them.
    """
    # Routes and aliases were checked for the whole deploy, which may move them between services.
    desired_services = [
        DesiredService(
            replace(state.specs[change.spec_hash], routes=(), listens=(), aliases=()), change.digest
        )
        for change in changes
    ]
    try:
        plan = make_deploy_plan(desired_services, state, suspects=suspects)
    except Conflict:
        return []  # additional replicas fit only where the original plan puts them
    placed = {change.service: change for change in plan.changes if change.action == "update"}
    return [
        replace(
            change,
            slots=new.slots,
            strategy=new.strategy,
            batch=new.batch,
            stops_first=new.stops_first,
            secrets=new.secrets,
        )
        for change in changes
        if (new := placed.get(change.service))
    ]
