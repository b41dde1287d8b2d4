"""Reopen a watch that its heir has not completed, and decide how far back it may go. Pure.

After its heir's revert, or for a service that it has inherited, a watch goes back past all the
deploys that have handed their watches on to it. If its heir stays, it can only report a failure.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from reconciler.fsm.apply_deploys import list_earlier_undone_deploys
from reconciler.fsm.apply_images import images_still_to_build
from reconciler.fsm.commands import AnyCommand, EndDeployWatch, ResumeDeployWatch, SetPendingRevert
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    ResumedWatch,
    Service,
    ServiceChange,
    Task,
    WatchHandover,
)
from reconciler.language.spec import TaskSpec, spec_hash
from reconciler.plan.releases.commit_deploys import list_removed_services
from reconciler.plan.releases.unproven_deploys import (
    find_unproven_predecessor,
    iter_unproven_deploys,
)
from reconciler.plan.releases.versions import get_version
from reconciler.plan.releases.watch_scope import (
    is_replacement,
    list_bequeathing_deploys,
    list_watched_services,
)
from reconciler.plan.spec_commands import build_store_spec_commands
from reconciler.plan.stateful_services import stops_first_for_data
from reconciler.plan.watch.handover import is_in_way_of_revert
from reconciler.plan.watch.planner import WATCH_DEFAULTS_FORMAT


def name_heir_of_restored_deploys(
    state: State, failed: Deploy, changes: Iterable[ServiceChange]
) -> list[EndDeployWatch]:
    """Return the commands after which the revert of `failed` reopens the unproven watches."""
    undone = [*list_earlier_undone_deploys(state, failed), failed]
    restored = {} if undone[1:] else {d.id: d for d in list_bequeathing_deploys(state, failed)}
    for name in (change.service for change in changes):
        first = next((deploy for deploy in undone if deploy.find_service_change(name)), failed)
        if earlier := find_unproven_predecessor(state, first, name):
            restored[earlier.id] = earlier
    included = {d.id for item in restored.values() for d in _list_release(state, item)[1:]}
    commands = []
    for deploy in restored.values():
        old = deploy.handover or WatchHandover(until_ms=0)
        handover = replace(old, until_ms=old.until_ms or state.time_ms, heir=failed.id)
        if deploy.watch_ended_early and deploy.id not in included and handover != old:
            commands.append(EndDeployWatch(deploy.id, handover=handover))
    return commands


def is_heir_decided(state: State, deploy: Deploy) -> bool:
    """Return True if a deploy's heir neither runs nor is watched, so that its watch may reopen."""
    heir = state.deploys.get(deploy.handover.heir) if deploy.handover else None
    if heir and (heir.watch_until_ms or not (heir.committed or heir.is_finished)):
        return False
    # A deploy whose images are built has already looked for the watches in its way.
    return not any(
        is_in_way_of_revert(state, other, deploy) and not images_still_to_build(state, other)
        for other in state.running_deploys()
        if not other.committed
    )


def can_widen_revert(state: State, deploy: Deploy, service: str) -> bool:
    """Return True if the revert of a deploy must also undo earlier ones to restore a service."""
    resumed = deploy.resumed_watch
    is_narrow = resumed is None or (resumed.changes and not resumed.earlier)
    has_format = state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT)
    return service in deploy.inherited and bool(is_narrow) and has_format


def make_reopening_commands(state: State, deploy: Deploy) -> list[AnyCommand]:
    """Return the commands that reopen a watch, or that leave it ended for good."""
    handover = deploy.handover
    assert handover is not None, "it has awaited its heir"
    heir = state.deploys.get(handover.heir, deploy)
    heir_stays = heir is not deploy and heir.committed and not heir.is_reverted
    unjudged = {*list_watched_services(state, deploy)}
    if heir_stays:
        unjudged -= {change.service for change in heir.changes if is_replacement(change)}
        # If the heir's watch was cut short, what it has inherited is still owed a verdict.
        if not heir.watch_ended_early or heir.handover:
            unjudged -= {*heir.inherited}
    if not (unjudged and state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT)):
        closed = replace(handover, until_ms=0, ended_ms=state.time_ms)
        return [EndDeployWatch(deploy.id, handover=closed)]
    deploys = _list_release(state, deploy) if heir.committed else [deploy]
    # A watch that 0.22.0 ended went back only after its heir's revert, and an upgrade keeps that.
    only_reports = not heir.committed if handover.only_reports is None else handover.only_reports
    if heir_stays or only_reports or (heir is deploy and not deploys[1:]):
        deploys = []
    names = {c.service for item in deploys for c in item.changes if c.action != "unchanged"}
    steps = list(filter(None, (_plan_step_back(state, deploys, name) for name in sorted(names))))
    tasks, specs = _select_earlier_tasks(state, deploys)
    watch = ResumedWatch(tuple(item.id for item in deploys[:0:-1]), tuple(c for c, _ in steps))
    services = tuple(record for _, record in steps if record)
    until_ms = max(handover.until_ms, state.time_ms)
    return [
        *([SetPendingRevert(deploy.id, None)] if deploy.pending_revert else []),
        *(part for spec in specs for part in build_store_spec_commands(spec_hash(spec), spec)),
        ResumeDeployWatch(deploy.id, until_ms, watch, services, tasks),
    ]


def _list_release(state: State, deploy: Deploy) -> list[Deploy]:
    """Return a deploy and all that have handed their watches on to it, the newest first."""
    deploys = [deploy]
    for heir in deploys:
        deploys += list_bequeathing_deploys(state, heir)
    return sorted(deploys, key=deploy_order, reverse=True)


def _plan_step_back(
    state: State, newest_first: Sequence[Deploy], name: str
) -> tuple[ServiceChange, Service | None] | None:
    """Return the change to undo for a service, and its record from before the unproven deploys.

    Returns None if the service stays as it is: another deploy has changed it since, it has data
    that may have moved on, or its earlier version is gone.
    """
    live = state.live_revision(name)
    version = get_version(state, live) if live else None
    unproven = {deploy.id for deploy in iter_unproven_deploys(state, name)}
    changes: list[ServiceChange] = []
    record = None
    for deploy in newest_first:
        change = deploy.find_service_change(name)
        if change is None or change.action == "unchanged" or deploy.replaced_versions is None:
            continue
        if change.action == "remove":
            if version is not None:
                break
        elif changes and deploy.id in unproven:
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
