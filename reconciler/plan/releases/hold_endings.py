"""Decide whether a commit ends its source's hold without a resume, as a revert does. Pure."""

from __future__ import annotations

from reconciler.fsm.service_handover_between_sources import list_moving_workloads
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    Revision,
    ServiceChange,
    Source,
    SourceDeployHold,
    Task,
    TaskChange,
)
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.releases.next_step import find_undone_hold
from reconciler.plan.releases.versions import WorkloadVersion, get_version
from reconciler.plan.tasks import TaskDiff


def can_commit_end_hold(
    plan: DeployPlan, state: State, source: Source, *, awaits_build: bool = False
) -> bool:
    """Return True if a source is held, and a commit describes the rolled-back workloads as they
    run. With `awaits_build`, an image that is yet to be built counts as the running one.
    """
    held = {*source.hold.services} if source.hold else set()
    diffs: list[ServiceDiff | TaskDiff] = [diff for diff in plan.diffs if diff.service in held]
    diffs += [diff for diff in plan.task_diffs if diff.task in held]
    return source.hold is not None and not (
        find_undone_hold(state, source)  # what runs is the bad version again
        or any(change.action == "update" for change in plan.secrets)
        or list_moving_workloads(state, source.name) & held
        or any(
            _changes_workload(state, diff, source.hold.cancelled)
            for diff in diffs
            if not (awaits_build and diff.spec and diff.spec.build and not diff.digest)
        )
    )


def _changes_workload(
    state: State, diff: ServiceDiff | TaskDiff, cancelled: tuple[str, ...]
) -> bool:
    """Return True unless a commit describes a rolled-back service or task as it runs.

    A revert may leave a migration in place, since that cannot be undone, unless it was `cancelled`.
    """
    if isinstance(diff, TaskDiff):
        task = state.tasks.get(diff.task)
        running = get_version(state, task) if task else None
    else:
        live = state.live_revision(diff.service)
        running = get_version(state, live) if live and diff.keeps_containers else None
    wanted = WorkloadVersion(diff.spec_hash, diff.digest, diff.spec)
    if isinstance(diff, TaskDiff) and wanted.runs_only_in_deploys and diff.task not in cancelled:
        return False
    return diff.diverged or running is None or not running.is_same_as(wanted)


def changes_held_workload(state: State, deploy: Deploy, hold: SourceDeployHold) -> bool:
    """Return True if a deploy changes a held workload, except a migration that has already run."""
    names = hold.services
    pairs: list[tuple[ServiceChange | TaskChange, Revision | Task | None]] = [
        *((c, state.live_revision(c.service)) for c in deploy.changes if c.service in names),
        *((c, state.tasks.get(c.task)) for c in deploy.tasks if c.task in names),
    ]
    return any(
        running is None or not version.is_same_as(get_version(state, running))
        for change, running in pairs
        if not (version := get_version(state, change)).runs_only_in_deploys
        or (version.spec and version.spec.name in hold.cancelled)
    )
