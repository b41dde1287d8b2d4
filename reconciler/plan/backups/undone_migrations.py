"""Find the `before` tasks whose work a restore has undone. Pure.

`mill deploy` runs them again, and so does the restore of a lost volume. A plain restore and a
commit do not, because teams restore a backup to undo a migration.
"""

from __future__ import annotations

from collections.abc import Sequence

from reconciler.fsm.apply_tasks import runs_of_workload
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    RestoreRecord,
    Task,
    TaskRun,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.spec import TaskSpec


def list_task_volumes(state: State, spec: TaskSpec) -> list[str]:
    """Return the volumes that a `before` task is known to work on: those that it can write to, and
    those of its `depends_on`.
    """
    if spec.run != "before":
        return []
    workloads = (spec, *map(state.live_spec, spec.depends_on))
    volumes = (volume for workload in workloads for volume in persistent_volumes(workload))
    return sorted({volume.name for volume in volumes if not volume.read_only})


def list_volumes_that_lack_task(state: State, name: str) -> list[str]:
    """Return the volumes whose restored data is from before a task's last success."""
    task = state.tasks.get(name)
    if task is None or not task.succeeded_ms:
        return []
    return [
        volume
        for volume in list_task_volumes(state, state.task_specs[task.spec_hash])
        if _is_undone(task, state.backups.get(volume, VolumeBackups()).restores)
    ]


def _is_undone(task: Task, restores: Sequence[RestoreRecord]) -> bool:
    """Follow the data back through its restores: a later backup may be of data that lacks the task
    already, and an older copy may bring it back.
    """
    data_ms = float("inf")
    for restore in reversed(restores):
        if restore.at_ms >= data_ms:
            continue
        if restore.at_ms < task.succeeded_ms or restore.deploy == task.deploy:
            return False  # it has run since, or was rolled back together with the data
        if restore.taken_ms < task.succeeded_ms:
            return True
        data_ms = restore.taken_ms
    return False


def find_tasks_lost_with_volumes(state: State) -> dict[str, TaskRun | None]:
    """Map each task that the restore of a lost volume has undone to its newest run since then."""
    lost_ms = {
        name: record.recovery.since_ms
        for name, record in state.volumes.items()
        if record.recovery and record.recovery.is_lost and record.recovery.status == "restored"
    }
    runs: dict[str, TaskRun | None] = {}
    for name in sorted(state.tasks) if lost_ms else ():
        if volumes := lost_ms.keys() & list_volumes_that_lack_task(state, name):
            since_ms = max(lost_ms[volume] for volume in volumes)
            later = (run for run in runs_of_workload(state, name) if run.scheduled_ms >= since_ms)
            runs[name] = max(later, key=lambda run: run.scheduled_ms, default=None)
    return runs


def list_lost_tasks_to_start(state: State) -> list[str]:
    """Return the lost tasks that have not run again, and whose dependencies are back."""
    lost = find_tasks_lost_with_volumes(state)
    ready = []
    for name in (name for name, run in lost.items() if run is None):
        spec = state.task_specs[state.tasks[name].spec_hash]
        records = map(state.volumes.get, list_task_volumes(state, spec))
        if not (
            any(record and record.is_held for record in records)
            or any(map(state.running_deploy_for_workload, (name, *spec.depends_on)))
            or any(other in lost or _is_unhealthy(state, other) for other in spec.depends_on)
        ):
            ready.append(name)
    return ready


def _is_unhealthy(state: State, service: str) -> bool:
    allocs = state.active_allocs_of_service(service)
    is_healthy = any(alloc.live and alloc.status == "healthy" for alloc in allocs)
    return service in state.services and not is_healthy
