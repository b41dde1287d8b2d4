"""Stage 4 of admission: compute what changes, and where it runs. Pure."""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from reconciler.executor.leader.admission.hotfix_review import (
    check_hotfix_not_overtaken,
    renew_hotfixes_to_hold,
)
from reconciler.executor.leader.admission.moved_images import (
    announce_changed_digests,
    follow_moved_tags,
)
from reconciler.executor.leader.admission.stack_identity import stack_record_to_store
from reconciler.executor.leader.admission.stage_types import (
    PlannedDeploy,
    ResolvedDeploy,
    SubmittedManifest,
)
from reconciler.executor.leader.memory_warnings import MemoryUsageByNode, warn_about_planned_copies
from reconciler.executor.leader.reservation_warnings import warn_about_planned_reservations
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, WarningLabel
from reconciler.language.spec import Strategy
from reconciler.plan.backups.undone_migrations import list_volumes_that_lack_task
from reconciler.plan.data.upgrades import describe_upgrade, needs_backup
from reconciler.plan.declared_secrets import add_secrets_to_plan
from reconciler.plan.deploy_plan import DeployPlan, dependents_of_removed_services, make_deploy_plan
from reconciler.plan.maintenance import list_maintenance_warnings
from reconciler.plan.merged_warnings import group_warnings
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.rollback import add_rollback_warnings, has_rollback_effect


def plan(
    deploy: ResolvedDeploy,
    strategy: Strategy | None,
    suspects: Collection[str] = (),
    memory_usage: MemoryUsageByNode | None = None,
) -> PlannedDeploy:
    """Plan a deploy. Raises Conflict (409) if a name, a route or the capacity is taken."""
    intent, state = deploy.intent, deploy.state
    suspects = {*suspects, *_list_nodes_of_failed_attempt(state, intent.origin)}
    if intent.manifest:
        deploy = renew_hotfixes_to_hold(deploy, intent.manifest)
        if intent.origin.kind == "manual":
            deploy = _repeat_undone_tasks(deploy)
        planned = _plan_manifest(deploy, intent.manifest, suspects)
        if (followed := follow_moved_tags(deploy, planned)) != deploy:
            planned = _plan_manifest(followed, intent.manifest, suspects)
        check_hotfix_not_overtaken(planned, intent.manifest.request, state)
    else:
        planned = _plan_change(deploy, strategy, suspects)
    planned = add_secrets_to_plan(planned, intent.secrets, state)
    changed = [diff for diff in planned.diffs if diff.action != "unchanged"]
    if intent.error_if_unchanged is not None and not has_rollback_effect(state, planned):
        raise intent.error_if_unchanged
    if intent.origin.kind == "rollback" and intent.data_rollback is None:
        planned = add_rollback_warnings(state, planned, intent.undone)
    planned = announce_changed_digests(deploy, planned)
    specs = intent.specs
    upgrades = dict(
        describe_upgrade(state, diff.spec, diff.digest, specs)
        for diff in changed
        if diff.spec and needs_backup(state, intent.origin, diff.spec, diff.digest, specs)
    )
    intent = intent.with_routine_warnings(filter(upgrades.get, upgrades))
    planned = replace(planned, warnings=(*upgrades, *planned.warnings))
    names = [*(diff.service for diff in planned.diffs), *(diff.task for diff in planned.task_diffs)]
    groups = group_warnings(planned.warnings, {*names, *state.services, *state.tasks})
    labels = {label.text: label for label in intent.warning_labels}
    intent = intent.with_labels(
        WarningLabel(merged, labels[first].kind, f"{labels[first].subject} and others")
        for merged, (first, *others) in groups.items()
        if others and first in labels
    )
    warnings = tuple(groups)
    warnings += tuple(list_maintenance_warnings(state, planned))
    warnings += tuple(warn_about_planned_copies(state, planned, memory_usage or {}))
    warnings += tuple(warn_about_planned_reservations(state, planned))
    planned = replace(planned, warnings=warnings, view=replace(planned.view, warnings=warnings))
    if hold := intent.hold:
        names = [diff.service for diff in changed if diff.owner == hold.source]
        names += [diff.task for diff in planned.task_diffs if diff.action != "unchanged"]
        intent = replace(
            intent, hold=replace(hold, services=tuple(dict.fromkeys((*names, *hold.services))))
        )
    return PlannedDeploy(intent, state, planned)


def _repeat_undone_tasks(deploy: ResolvedDeploy) -> ResolvedDeploy:
    tasks = [
        replace(task, restored_volume=volumes[0])
        if (volumes := list_volumes_that_lack_task(deploy.state, task.spec.name))
        else task
        for task in deploy.tasks
    ]
    return replace(deploy, tasks=tasks)


def _list_nodes_of_failed_attempt(state: State, origin: DeployTrigger) -> list[str]:
    """Return the nodes that a commit's retry should avoid, because its last deploy failed there.

    They may not be at fault, so the list is shortened to leave enough nodes to spread replicas.
    """
    last = (
        find_last_git_deploy(state, origin.source, origin.commit) if origin.kind == "git" else None
    )
    if last is None or last.failure is None or not last.failure.has_external_cause:
        return []
    failed = [alloc.node for alloc in state.allocs_of_deploy(last.id) if alloc.status == "failed"]
    nodes = list(dict.fromkeys(filter(None, (*failed, last.failure.node))))
    needed = max([1, *(len(change.slots) for change in last.changes)])
    spare = sum(node.is_schedulable for node in state.nodes.values()) - needed
    return nodes[: max(0, spare)]


def _plan_manifest(
    deploy: ResolvedDeploy, manifest: SubmittedManifest, suspects: Collection[str]
) -> DeployPlan:
    request = manifest.request
    reading = manifest.reading
    planned = make_deploy_plan(
        deploy.services,
        deploy.state,
        owner=request.owner,
        prune=request.prune,
        project=reading.project.name,
        warnings=deploy.warnings,
        discard_hotfix=request.discard_hotfix,
        discard_hotfixes_of=request.replaced_changes,
        strategy=request.strategy,
        tasks=deploy.tasks,
        alarms=reading.manifest.alarms,
        log_exports=reading.manifest.log_exports,
        suspects=suspects,
    )
    takeovers = tuple(item.describe() for item in manifest.takeovers)
    return replace(
        planned,
        stack=None if request.preview else stack_record_to_store(manifest.stack, deploy.state),
        view=replace(planned.view, takeovers=takeovers or msgspec.UNSET),
    )


def _plan_change(
    deploy: ResolvedDeploy, strategy: Strategy | None, suspects: Collection[str]
) -> DeployPlan:
    state = deploy.state
    remove = deploy.intent.remove
    warnings = deploy.warnings
    replaced = {desired.spec.name for desired in deploy.services}
    for name, needed in dependents_of_removed_services(set(remove), state) if remove else ():
        if name not in replaced:
            warnings += (f"{name} still needs {needed}, which this rollback removes",)
    return make_deploy_plan(
        deploy.services,
        state,
        tasks=deploy.tasks,
        remove=remove,
        warnings=warnings,
        strategy=strategy,
        suspects=suspects,
        is_rollback=deploy.intent.origin.kind == "rollback",
    )
