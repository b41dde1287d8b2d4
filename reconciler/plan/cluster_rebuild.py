"""Assess how far the rebuild of a cluster has come, and what did not come back. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from reconciler.fsm.apply_restore import restore_conflict_reason
from reconciler.fsm.apply_tasks import runs_of_workload
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.images import is_image_awaiting_restore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.spec import ServiceSpec, TaskSpec
from reconciler.plan.backups.images import missing_image_hints
from reconciler.plan.backups.needs import mounts_by_volume
from reconciler.plan.backups.policies import find_backup_policy
from reconciler.plan.backups.restore_warnings import (
    find_migrations_newer_than,
    list_differences_from_backup,
    warn_about_secrets_newer_than_backup,
    warn_about_unpaused_backup,
)
from reconciler.plan.backups.restored_passwords import find_outdated_passwords, list_kept_secrets
from reconciler.plan.backups.undone_migrations import list_task_volumes
from reconciler.plan.capacity import find_node_for_replica_or_none, find_node_for_task_run
from reconciler.plan.deploy_plan import group_by_dependency_level
from reconciler.plan.maintenance import format_maintenance_warning, list_maintenance_modes
from reconciler.plan.restart_policy import CRASH_LOOP_STARTS, USUAL_DEADLINE_MS
from reconciler.plan.volume_recovery import VolumeOutcome, list_volume_outcomes
from reconciler.plan.volumes import start_blocked_reason

RebuildItemKind = Literal["image", "volume", "task", "service", "secret", "check", "backup"]
RebuildItemStatus = Literal["pending", "ok", "not tested", "empty", "waiting", "failed"]

RESTART_ALLOWANCE_MS = 60_000
"""Added to a service's health deadline: it may be in a restart backoff when its database is up."""
PULL_ALLOWANCE_MS = 600_000
"""How long a replica may take to get its image and start for the first time."""


class RebuildItem(NamedTuple):
    """The outcome for one image, volume, task or service, one password or check of a drill, or
    the final backup.

    `pending` goes on by itself, and `waiting` needs a user. `command` is what to run next.
    `data_ms` is the time of a volume's backup. `job` is the backup job that works on the item.
    `start_on` is the node of a task that can start now.
    """

    kind: RebuildItemKind
    name: str
    status: RebuildItemStatus
    detail: str = ""
    command: str = ""
    data_ms: int = 0
    job: str = ""
    start_on: str = ""


def assess_rebuild(state: State, now_ms: int) -> list[RebuildItem]:
    """Return every item of the cluster's rebuild, in the order in which they come back."""
    restore = state.restore
    assert restore is not None, "only a restored cluster is assessed"
    outcomes = {
        outcome.volume: outcome
        for outcome in list_volume_outcomes(state)
        if not _has_nothing_to_test(state, outcome)
    }
    images = {item.name: item for item in _assess_images(state)}
    volumes = {name: _assess_volume(state, outcome) for name, outcome in outcomes.items()}
    is_data_pending = any(i.status == "pending" for i in (*images.values(), *volumes.values()))
    last_image_job = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).last
    data_ms = max(
        now_ms if is_data_pending else restore.loaded_ms,
        last_image_job.ended_ms if last_image_job and last_image_job.kind == "restore" else 0,
        *(outcome.since_ms for outcome in outcomes.values()),
    )
    specs = {
        name: spec
        for name in sorted(state.services)
        if state.services[name].owner not in state.preview_sources
        and (spec := state.live_spec(name))
    }

    def assess_service(name: str, since_ms: int) -> RebuildItem:
        return _assess_service(state, specs[name], images.get(name), volumes, since_ms, now_ms)

    # Assess the migrations' dependencies first. Any other service may need a migration, so its
    # deadline counts from the end of the last one.
    migrations = list_migrations_to_repeat(state)
    needed = {name for task in migrations for name in task.depends_on if name in specs}
    items = {name: assess_service(name, data_ms) for name in needed}
    for task in migrations:
        items[task.name] = _assess_task(state, task, images.get(task.name), items)
    tasks = [items[task.name] for task in migrations]
    migrated_ms = max(
        now_ms if any(task.status == "pending" for task in tasks) else data_ms,
        data_ms,
        *(run.ended_ms for task in tasks for run in runs_of_workload(state, task.name)),
    )
    services = [items.get(name) or assess_service(name, migrated_ms) for name in specs]
    last = (
        [*_assess_passwords(state, outcomes.values()), *_assess_checks(state, restore, volumes)]
        if state.drill
        else _assess_backup(state, restore)
    )
    return [*images.values(), *volumes.values(), *tasks, *services, *last]


def list_migrations_to_repeat(state: State) -> list[TaskSpec]:
    """Return the `before` tasks that last succeeded after the backup of a restored volume that
    they work on, in the order in which they run.
    """
    if state.restore is None or not state.restore.is_rebuild:
        return []
    specs = {
        name: spec
        for name, task in state.tasks.items()
        if task.succeeded_ms
        and (spec := state.task_specs[task.spec_hash]).run == "before"
        and task.owner not in state.preview_sources
        and any(
            (record := state.volumes.get(volume))
            and record.recovery
            and record.recovery.is_rebuild
            and 0 < record.recovery.taken_ms < task.succeeded_ms
            for volume in list_task_volumes(state, spec)
        )
    }
    levels = group_by_dependency_level({name: spec.depends_on for name, spec in specs.items()})
    return [specs[name] for level in levels for name in level]


def list_data_mismatches(state: State) -> Iterator[str]:
    """Yield a step for each task and secret that a restored volume's data may be too old for.

    The tasks that the rebuild runs are left out, because each has its own item.
    """
    assert state.restore is not None, "only a restored cluster is assessed"
    repeated = {spec.name for spec in list_migrations_to_repeat(state)}
    for outcome in list_volume_outcomes(state):
        name = outcome.volume
        if outcome.status not in ("restored", "empty"):
            continue
        for task in find_migrations_newer_than(state, name, outcome.data_ms):
            if task not in repeated and state.tasks[task].succeeded_ms <= state.restore.taken_ms:
                yield (
                    f"the data of volume {name} is older than task {task}, which was not run; if "
                    f"it migrates this data: mill run {task}"
                )
        if outcome.snapshot:
            kept = list_kept_secrets(state, name)
            for warning in (
                *list_differences_from_backup(state, name),
                *warn_about_unpaused_backup(state, name, outcome.snapshot),
                *warn_about_secrets_newer_than_backup(state, name, outcome.snapshot, kept),
            ):
                yield f"volume {name}: {warning}"


def list_volumes_started_empty(state: State) -> Iterator[str]:
    """Yield a manual step for each volume of the original cluster that started empty, because it
    had no backup and none was expected.
    """
    for name in sorted(mounts_by_volume(state)):
        record = state.volumes.get(name)
        is_inherited = bool(state.backups.get(name, VolumeBackups()).previous_lineages)
        if is_inherited and (record is None or record.recovery is None):
            yield (
                f"volume {name} had no backup, and started empty; if it had data that you need, "
                "copy the files with: mill cp"
            )


def list_remaining_pauses(state: State) -> Iterator[str]:
    """Yield a step for each paused task, and each service in maintenance mode."""
    for name, task in sorted(state.tasks.items()):
        if task.pause is not None:
            yield f"task {name} is paused; to resume it: mill tasks {name} --resume"
    for name, mode in list_maintenance_modes(state):
        yield format_maintenance_warning(name, mode)


def _assess_task(
    state: State, spec: TaskSpec, image: RebuildItem | None, others: Mapping[str, RebuildItem]
) -> RebuildItem:
    """Assess a migration to repeat. It starts only if this cluster has no run of it at all."""
    assert state.restore is not None
    name = spec.name
    task = state.tasks[spec.name]
    runs = sorted(runs_of_workload(state, name), key=lambda run: run.scheduled_ms)
    failed = next((run for run in runs if run.has_ended and not run.has_succeeded), None)
    item = RebuildItem("task", name, "waiting", command=f"mill run {name}")
    has_succeeded = task.succeeded_ms > state.restore.taken_ms or any(
        run.has_succeeded and run.ended_ms == task.succeeded_ms for run in runs
    )
    if has_succeeded and not (state.drill and failed):
        return RebuildItem(
            "task", name, "ok", "ran again, because the data was older than this task"
        )
    if any(not run.has_ended for run in runs):
        return RebuildItem(
            "task", name, "pending", "running, because the data is older than this task"
        )
    if failed is not None:
        reason = format_stored_reason_for_display(failed.reason) or "was stopped"
        detail = f"the data is older than this task, and its run {failed.id} {reason}"
        command = f"mill tasks {name}" if failed.is_unknown else item.command
        return item._replace(status="failed", detail=detail, command=command)
    if runs:
        return item._replace(detail="the data is older than this task, which has not run in full")
    if state.drill and state.eligible_nodes(spec) == frozenset():
        return RebuildItem(
            "task", name, "not tested", "it needs a machine of the production cluster"
        )
    needs = [need for need in (image, *map(others.get, spec.depends_on)) if need]
    missing = [need for need in needs if need.status != "ok"]
    if need := min(missing, key=lambda need: need.status == "pending", default=None):
        what = "its image" if need is image else f"{need.kind} {need.name}"
        status = "waiting" if need.status == "failed" else need.status
        return RebuildItem("task", name, status, f"it needs {what}")
    if any(map(state.running_deploy_for_workload, (name, *spec.depends_on))):
        return RebuildItem("task", name, "pending", "it waits for a deploy")
    node = find_node_for_task_run(state, spec, task.digest)
    if not isinstance(node, str):
        return RebuildItem("task", name, "waiting", f"it has no node: {node.text}")
    return RebuildItem("task", name, "pending", start_on=node)


def _assess_passwords(state: State, outcomes: Iterable[VolumeOutcome]) -> Iterator[RebuildItem]:
    """Yield a failure for each password that a drill's data is too old for. Health checks seldom
    log in, so they do not show it.
    """
    for outcome in outcomes:
        volume = outcome.volume
        if outcome.status == "restored" and outcome.data_ms:
            for name in find_outdated_passwords(state, volume, outcome.data_ms):
                detail = (
                    f"the data of volume {volume} is older than this password, and so has the old "
                    f"password; on the real cluster, run: mill volume backup {volume}"
                )
                yield RebuildItem("secret", name, "failed", detail)


def is_recovered(items: list[RebuildItem]) -> bool:
    """Return True if no image, volume, task or service is still on its way."""
    return not any(i.status == "pending" and i.kind not in ("check", "backup") for i in items)


def is_complete(items: list[RebuildItem]) -> bool:
    """Return True if everything came back."""
    return all(item.status in ("ok", "not tested") for item in items)


def _assess_images(state: State) -> Iterator[RebuildItem]:
    """Yield an item for each service or task whose image exists only in the cluster."""
    backups = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups())
    is_stuck = backups.job is None and backups.last is not None and backups.last.kind == "restore"
    error = backups.last.error if is_stuck and backups.last else ""
    if backups.last and state.store and backups.last.ended_ms < state.store.at_ms:
        error = ""  # the next attempt uses the new key
    missing = missing_image_hints(state)
    digests = {name: task.digest for name, task in state.tasks.items()}
    digests |= {name: live.digest for name in state.services if (live := state.live_revision(name))}
    for name, digest in sorted(digests.items()):
        if name in missing:
            yield RebuildItem("image", name, "failed", f"it is in no backup; {missing[name]}")
        elif not is_image_awaiting_restore(state, digest):
            if digest in state.images:
                yield RebuildItem("image", name, "ok", "restored")
        elif error:
            yield RebuildItem("image", name, "failed", f"{error}; it is retried every minute")
        else:
            yield RebuildItem("image", name, "pending", "restoring")


def _is_untestable(state: State, service: str) -> bool:
    """Return True if a drill has no node for the service."""
    spec = state.live_spec(service)
    return state.drill and spec is not None and state.eligible_nodes(spec) == frozenset()


def _has_nothing_to_test(state: State, outcome: VolumeOutcome) -> bool:
    """Return True if a drill cannot run a volume's service, and expects no backup of it either."""
    recovery = state.volumes[outcome.volume].recovery
    return (
        recovery is not None
        and not recovery.had_data
        and not state.backups.get(outcome.volume, VolumeBackups()).snapshots
        and any(_is_untestable(state, service) for service in outcome.services)
    )


def _assess_volume(state: State, outcome: VolumeOutcome) -> RebuildItem:
    name = outcome.volume
    match outcome.status:
        case "restored":
            detail = f"restored on {outcome.node} from backup {outcome.snapshot}"
            return RebuildItem("volume", name, "ok", detail, data_ms=outcome.data_ms)
        case "restoring":
            job = state.backups.get(name, VolumeBackups()).job
            return RebuildItem("volume", name, "pending", "restoring", job=job.id if job else "")
        case "held" | "waiting" if any(_is_untestable(state, s) for s in outcome.services):
            return RebuildItem("volume", name, "not tested", "its backup is verified instead")
        case "held" | "waiting":
            return RebuildItem("volume", name, "waiting", outcome.reason, outcome.command)
        case "empty" | "failed":
            return RebuildItem("volume", name, outcome.status, outcome.reason, outcome.command)


def _assess_service(
    state: State,
    spec: ServiceSpec,
    image: RebuildItem | None,
    volumes: Mapping[str, RebuildItem],
    data_ms: int,
    now_ms: int,
) -> RebuildItem:
    """Assess one service. Its time to become healthy counts from `data_ms`, when the last image or
    volume came back, because it may depend on any other service.
    """
    name = spec.name
    desired = state.desired_replicas(spec)
    allocs = [alloc for alloc in state.active_allocs_of_service(name) if alloc.live]
    healthy = sum(alloc.status == "healthy" for alloc in allocs)
    count = f"{healthy} of {desired} replicas healthy"
    if healthy >= desired:
        return RebuildItem("service", name, "ok", count)
    if _is_untestable(state, name):
        return RebuildItem(
            "service", name, "not tested", "it needs a machine of the production cluster"
        )
    needs = (image, *(volumes.get(volume.name) for volume in persistent_volumes(spec)))
    missing = [item for item in needs if item and item.status not in ("ok", "empty")]
    if need := min(missing, key=lambda item: item.status == "pending", default=None):
        what = f"it needs volume {need.name}" if need.kind == "volume" else "it needs its image"
        status = "waiting" if need.status == "failed" else need.status
        return RebuildItem("service", name, status, what)
    if healthy == len(allocs) and (obstacle := find_start_obstacle(state, spec)):
        return RebuildItem("service", name, "waiting", f"{count}: {obstacle}")
    since_ms = max([data_ms, *(alloc.scheduled_ms for alloc in allocs)])
    is_pulling = any(a.status in ("pending", "starting") and not a.restarts for a in allocs)
    allowance_ms = PULL_ALLOWANCE_MS if is_pulling else RESTART_ALLOWANCE_MS
    deadline_ms = spec.health.deadline_ms
    # A service with dependencies may have crashed only because they were not ready.
    if not spec.depends_on and any(a.failed_starts >= CRASH_LOOP_STARTS for a in allocs):
        deadline_ms = min(deadline_ms, USUAL_DEADLINE_MS)
    if now_ms - since_ms < deadline_ms + allowance_ms:
        return RebuildItem("service", name, "pending", "starting")
    if untested := [other for other in spec.depends_on if _is_untestable(state, other)]:
        return RebuildItem("service", name, "not tested", f"it depends on {untested[0]}")
    reason = next((a.reason for a in allocs if a.status != "healthy" and a.reason), "")
    detail = f"{count}: {reason}" if reason else count
    return RebuildItem("service", name, "failed", detail, f"mill logs {name}")


def find_start_obstacle(state: State, spec: ServiceSpec) -> str:
    """Return why no node can take another replica of a service, or ""."""
    reason, hint = start_blocked_reason(state, spec)
    if reason:
        return f"{reason}; {hint}"
    revision = state.live_revision(spec.name)
    ready = {node.name for node in state.nodes.values() if node.is_schedulable}
    if revision is None or find_node_for_replica_or_none(
        state, spec.name, spec.cpu_milli, spec.memory_bytes, revision.digest, ready
    ):
        return ""
    return (
        "no node has enough free CPU and memory; deploy the service with less, or add a node with: "
        "mill token create --join"
    )


def _assess_checks(
    state: State, restore: ClusterRestore, volumes: Mapping[str, RebuildItem]
) -> Iterator[RebuildItem]:
    """Yield an item for each volume of a drill that has a `check`, or that no service has used."""
    for name, volume in volumes.items():
        policy = find_backup_policy(state, name)
        has_check = volume.status == "ok" and policy is not None and bool(policy.backup.check)
        if not has_check and volume.status != "not tested":
            continue
        backups = state.backups.get(name, VolumeBackups())
        last = backups.last
        job = backups.job
        if last is not None and last.kind == "verify":
            verified = [s.at_ms for s in backups.snapshots if s.verified_ms >= last.since_ms]
            yield RebuildItem(
                "check",
                name,
                "failed" if last.error else "ok",
                last.error or "passed",
                data_ms=0 if last.error or has_check else max(verified, default=0),
            )
        elif restore.finished_ms:
            node = state.nodes.get(state.volumes[name].node)
            is_down = node is not None and node.status == "down"
            cause = f", because the volume's node {node.name} is down" if node and is_down else ""
            yield RebuildItem(
                "check", name, "waiting", f"it has not run{cause}", f"mill volume verify {name}"
            )
        else:
            is_running = job is not None and job.kind == "verify"
            yield RebuildItem("check", name, "pending", job=job.id if job and is_running else "")


def _assess_backup(state: State, restore: ClusterRestore) -> Iterator[RebuildItem]:
    """Yield the item for the first backup of the rebuilt cluster, which replaces the original's."""
    if state.store is None or not restore_conflict_reason(state):
        return
    last = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).last
    has_old_key = last is not None and bool(last.error) and last.ended_ms < state.store.at_ms
    if (
        not restore.finished_ms
        or last is None
        or last.since_ms < restore.finished_ms
        or has_old_key
    ):
        yield RebuildItem("backup", state.cluster, "pending")
    elif last.error:
        yield RebuildItem("backup", state.cluster, "failed", last.error, "mill volume store")
    else:
        yield RebuildItem("backup", state.cluster, "ok", "stored")
