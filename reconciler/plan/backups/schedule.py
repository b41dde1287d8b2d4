"""Decide when mill starts a backup that no schedule names: a nightly one, or a retry. Pure.

Specs do not record this default, so it covers volumes that were deployed before it existed.
"""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.spec import VolumeBackupSpec
from reconciler.plan.backups.needs import IMPLIED_BACKUP_FORMAT
from reconciler.plan.backups.policies import (
    find_backup_policy,
    find_nightly_backups,
    scheduled_backup_policies,
    unhealthy_services_using_volume,
)
from reconciler.plan.backups.verification import find_competing_work
from reconciler.plan.tasks import latest_due_time_ms, next_due_time_ms

NIGHTLY_SCHEDULE = "0 3 * * *"
FIRST_RETRY_DELAY_MS = 5 * 60_000
MAX_RETRY_DELAY_MS = 6 * 3_600_000
"""The delay doubles with each failure in a row, up to this limit."""


def list_automatic_backups(state: State) -> list[tuple[str, VolumeBackupSpec]]:
    """Return the volumes that may get an implied backup, with their settings.

    The longest wait comes first, so that a volume whose backups fail starves no other.
    """
    if state.drill or not state.all_nodes_support_format(IMPLIED_BACKUP_FORMAT):
        return []
    settings = {name: policy.backup for name, policy in scheduled_backup_policies(state).items()}
    settings |= find_nightly_backups(state)
    return sorted(
        settings.items(), key=lambda item: state.backups.get(item[0], VolumeBackups()).due_ms
    )


def find_next_backup_ms(state: State, name: str, now_ms: int) -> int:
    """Return when a volume's next scheduled or nightly backup is due, or 0 if it has none."""
    settings = find_nightly_backups(state).get(name)
    if settings is None and (policy := find_backup_policy(state, name)) and policy.backup.schedule:
        settings = policy.backup
    if settings is None or state.store is None or state.drill:
        return 0
    return next_due_time_ms(settings.schedule or NIGHTLY_SCHEDULE, settings.timezone, now_ms)


def find_implied_due_ms(state: State, name: str, settings: VolumeBackupSpec, now_ms: int) -> int:
    """Return the due time of a volume's nightly backup or retry if it can start now, or else 0."""
    record = state.volumes.get(name)
    if record is None or not record.has_data or record.is_held:
        return 0
    backups = state.backups.get(name, VolumeBackups())
    due_ms = 0 if settings.schedule else find_missed_night_ms(state, name, settings, now_ms)
    if not due_ms and (_is_retry_due(backups, now_ms) or _has_given_way(state, name, settings)):
        due_ms = max(now_ms, backups.due_ms + 1)  # the log accepts each due time only once
    return 0 if not due_ms or find_obstacle(state, name, settings) else due_ms


def find_missed_night_ms(state: State, name: str, settings: VolumeBackupSpec, until_ms: int) -> int:
    """Return the last night up to `until_ms` for which no backup has started, or 0.

    A night before the upgrade does not count, or its backups would pause services during the day.
    """
    store_ms = state.store.at_ms if state.store else 0
    since_ms = max(backup_schedule_start_ms(state, name), store_ms, state.new_defaults_ms)
    return latest_due_time_ms(NIGHTLY_SCHEDULE, settings.timezone, since_ms, until_ms)


def _is_retry_due(backups: VolumeBackups, now_ms: int) -> bool:
    last = backups.last
    if not backups.failure_count or (last and last.cancellation and last.kind == "backup"):
        return False
    delay_ms = min(FIRST_RETRY_DELAY_MS << (backups.failure_count - 1), MAX_RETRY_DELAY_MS)
    return now_ms >= backups.failed_ms + delay_ms


def _has_given_way(state: State, name: str, settings: VolumeBackupSpec) -> bool:
    """Return True if another job has replaced the last nightly backup, which left no result."""
    backups = state.backups.get(name, VolumeBackups())
    due_ms = backups.due_ms
    if settings.schedule or state.store is None:
        return False
    if due_ms <= max(state.volumes[name].made_ms, state.store.at_ms, backups.failed_ms):
        return False
    has_ended = backups.last is not None and backups.last.due_ms == due_ms
    return not has_ended and all(snapshot.at_ms < due_ms for snapshot in backups.snapshots)


def find_obstacle(state: State, name: str, settings: VolumeBackupSpec) -> str:
    """Return why an implied backup of a volume must wait, or ""."""
    node = state.volumes[name].node
    if node not in state.nodes or state.nodes[node].status == "down":
        return "its node is down"
    if (settings.dump or settings.command) and (policy := find_backup_policy(state, name)):
        is_running = any(state.active_allocs_of_service(policy.service))
        if not is_running or policy.service in unhealthy_services_using_volume(state, name):
            return f"{policy.service} is not healthy"
    work = find_competing_work(state, name, node)
    return work and f"it waits for {work}"


def backup_schedule_start_ms(state: State, name: str) -> int:
    """Return the time from which to look for a volume's next scheduled backup: its creation or its
    last scheduled backup, whichever is later.
    """
    record = state.volumes.get(name)
    backups = state.backups.get(name, VolumeBackups())
    return max(backups.due_ms, record.made_ms if record else 0)
