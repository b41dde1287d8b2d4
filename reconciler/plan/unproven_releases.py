"""Watch an unproven release again after a rollback to it, and go back further if it fails. Pure.

The release is watched by a carried watch. After a failure, that becomes an ordinary watch again,
whose rollback undoes all unproven deploys of the failed service at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from reconciler.fsm.apply_deploys import list_earlier_undone_deploys
from reconciler.fsm.commands import EndDeployWatch, ResumeDeployWatch, SetPendingRevert
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CarriedWatch,
    Deploy,
    ResumedWatch,
    Service,
    ServiceChange,
    Task,
)
from reconciler.language.spec import TaskSpec, spec_hash
from reconciler.plan.diff import RouteConflictError, check_route_conflicts
from reconciler.plan.releases.commit_deploys import list_removed_services
from reconciler.plan.releases.unproven_deploys import (
    find_unproven_predecessor,
    iter_unproven_deploys,
)
from reconciler.plan.releases.versions import get_version
from reconciler.plan.releases.watch_scope import is_restored_by_revert
from reconciler.plan.standby_choice import WATCH_DEFAULTS_FORMAT
from reconciler.plan.stateful_services import stops_first_for_data


def make_repeated_watches(
    state: State, failed: Deploy, changes: Iterable[ServiceChange]
) -> list[SetPendingRevert | EndDeployWatch]:
    """Return the commands that watch the unproven versions which the revert of `failed` restores.

    They precede the revert. Each of these watches lasts at least as long as that of `failed`.
    """
    undone = [*list_earlier_undone_deploys(state, failed), failed]
    restored: dict[str, set[str]] = {}
    for name in (change.service for change in changes):
        first = next((deploy for deploy in undone if deploy.find_service_change(name)), failed)
        earlier = find_unproven_predecessor(state, first, name)
        if earlier and earlier.watch_ended_early:
            restored.setdefault(earlier.id, set()).add(name)
    commands: list[SetPendingRevert | EndDeployWatch] = []
    for deploy_id, names in restored.items():
        deploy = state.deploys[deploy_id]
        carried = deploy.carried_watch or CarriedWatch(until_ms=0)
        failures = tuple(item for item in carried.failures if item.service not in names)
        if carried.until_ms and failures == carried.failures:
            continue
        if deploy.pending_revert:
            commands.append(SetPendingRevert(deploy_id, None))
        until_ms = state.time_ms + deploy.watch_period_ms
        carried = replace(
            carried, until_ms=until_ms, joins=failed.id, failures=failures, ended_ms=0
        )
        commands.append(EndDeployWatch(deploy_id, carried=carried))
    return commands


def plan_resumed_watch(
    state: State, deploy: Deploy, failed_service: str
) -> tuple[ResumeDeployWatch, list[TaskSpec]] | None:
    """Return the command that lets a carried watch roll back, and the specs to store before it.

    Returns None unless a revert has restored this release, and the last proven one can still run.
    """
    if not state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT):
        return None
    deploys = list(iter_unproven_deploys(state, failed_service))
    if deploys[:1] != [deploy] or not is_restored_by_revert(state, deploy):
        return None
    names = {c.service for item in deploys for c in item.changes if c.action != "unchanged"}
    steps = list(filter(None, (_plan_step_back(state, deploys, name) for name in sorted(names))))
    changes = tuple(change for change, _ in steps)
    services = tuple(record for _, record in steps if record)
    if all(record.name != failed_service for record in services):
        return None
    specs = [state.spec_of_revision(record.revisions[-1]) for record in services]
    try:
        check_route_conflicts(specs, state, [change.service for change in changes])
    except RouteConflictError:
        return None
    tasks, task_specs = _select_earlier_tasks(state, deploys)
    watch = ResumedWatch(tuple(item.id for item in reversed(deploys[1:])), changes)
    until_ms = state.time_ms + deploy.watch_period_ms
    return ResumeDeployWatch(deploy.id, until_ms, watch, services, tasks), task_specs


def _plan_step_back(
    state: State, newest_first: Sequence[Deploy], name: str
) -> tuple[ServiceChange, Service | None] | None:
    """Return the change to undo for a service, and its record from before the unproven deploys.

    Returns None if the service stays as it is: another deploy has changed it since, it has data
    that may have moved on, or its earlier version is gone.
    """
    live = state.live_revision(name)
    version = get_version(state, live) if live else None
    changes: list[ServiceChange] = []
    record = None
    for deploy in newest_first:
        change = deploy.find_service_change(name)
        if change is None or change.action == "unchanged" or deploy.replaced_versions is None:
            continue
        if change.action == "remove":
            if version is not None:
                break
        elif changes and deploy in iter_unproven_deploys(state, name):
            pass  # a change of routes between two unproven versions does not end the series
        elif version is None or not version.is_same_at_any_scale(get_version(state, change)):
            break
        changes.append(change)
        record = next((s for s in deploy.replaced_versions.services if s.name == name), None)
        version = get_version(state, record.revisions[-1]) if record else None
    if not changes or (record and not _can_run_again(state, record)):
        return None
    spec = state.live_spec(name)
    has_data = spec and (spec.upgrade or stops_first_for_data(changes[0].strategy, spec))
    if has_data and record and not changes[0].watch_ms:
        return None
    # With the first change's secrets, the revert keeps each value that a user has set since.
    return replace(changes[0], secrets=changes[-1].secrets, watch_without_standby=True), record


def _can_run_again(state: State, record: Service) -> bool:
    """Return True if the revision is still retained, with its spec, image and secrets."""
    revision = record.revisions[-1]
    if any(pin.name not in state.secrets for pin in revision.secrets):
        return False
    if service := state.services.get(record.name):
        return revision in service.revisions
    return any(revision in service.revisions for service in list_removed_services(state))


def _select_earlier_tasks(
    state: State, newest_first: Sequence[Deploy]
) -> tuple[tuple[Task, ...], list[TaskSpec]]:
    """Return the records that the revert gives the deploys' tasks, and their pruned specs.

    A task that another deploy has changed since keeps its record.
    """
    tasks: dict[str, Task | None] = {}
    specs: dict[str, TaskSpec] = {}
    for deploy in newest_first:
        replaced = deploy.replaced_versions
        for change in deploy.tasks:
            task = tasks.setdefault(change.task, state.tasks.get(change.task))
            running = (task.spec_hash, task.digest) if task else None
            deployed = None if change.action == "remove" else (change.spec_hash, change.digest)
            if replaced is None or change.action == "unchanged" or running != deployed:
                continue
            tasks[change.task] = next((t for t in replaced.tasks if t.name == change.task), None)
            specs |= {spec.name: spec for spec in replaced.task_specs if spec.name == change.task}
    records = []
    missing = []
    for task in filter(None, tasks.values()):
        if task.spec_hash in state.task_specs:
            records.append(task)
        else:
            records.append(replace(task, spec_hash=spec_hash(specs[task.name])))
            missing.append(specs[task.name])
    return tuple(records), missing
