"""Decide what follows a change of the backup store: first backups, and a break in pruning."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupJob
from reconciler.plan.backups.policies import (
    find_backup_in_previous_store,
    find_backup_location,
    find_volumes_to_back_up_in_new_store,
)

RETRY_DELAY_MS = 3_600_000
RESCUE_PERIOD_MS = 7 * 24 * 3_600_000
"""How long nothing is pruned in a store that the cluster has gone back to."""


def is_pruning_postponed(state: State, volume: str) -> bool:
    """Return True if a user may have returned to this store to restore a volume's backups, or if
    the restore of another volume is reading them.

    A restore takes no lock, so nothing else keeps a prune from deleting what it reads.
    """
    return _is_in_rescue_period(state) or any(
        backups.job and backups.job.seed_volume == volume != ""
        for backups in state.backups.values()
    )


def _is_in_rescue_period(state: State) -> bool:
    returned_ms = state.store.returned_ms if state.store else 0
    return bool(returned_ms) and state.time_ms - returned_ms < RESCUE_PERIOD_MS


def warn_about_change_of_store(state: State) -> Iterator[str]:
    """Yield warnings for the volumes that have no backup in the new store, and about pruning."""
    automatic = find_volumes_to_back_up_in_new_store(state)
    if automatic:
        yield (
            f"this store has no recorded backup of {', '.join(automatic)}: a backup starts "
            "automatically; keep the previous store until `mill volume list` shows it"
        )
    if others := [
        name
        for name in sorted(state.volumes.keys() & state.backups.keys())
        if name not in automatic and find_backup_in_previous_store(state.backups[name])
    ]:
        yield f"the backups of {', '.join(others)} stay only in the previous store"
    if _is_in_rescue_period(state):
        yield "this store already contains backups, so nothing in it is pruned for seven days"


def warn_about_change_of_password(state: State) -> Iterator[str]:
    """Yield a warning for each volume whose own location stays encrypted with the old password.

    `state` is the state before the change.
    """
    for name in sorted(state.volumes):
        location, _ = find_backup_location(state, name)
        has_backups = name in state.backups and state.backups[name].snapshots
        if location and (state.store is not None or has_backups):
            yield (
                f"volume {name} has its own `to`, {location}, where the backups keep the old "
                "password, so its backups and restores will fail; set `to` to an empty location, "
                f"deploy, and run: mill volume backup {name}"
            )


def find_due_first_backups(state: State, now_ms: int) -> list[str]:
    """Return the volumes that can start their first backup now, unless their node runs one."""
    if state.store is None or state.drill:
        return []
    jobs = (backups.job for backups in state.backups.values())
    busy_nodes = {job.node for job in jobs if job and job.is_implied}
    return [
        name
        for name in find_volumes_to_back_up_in_new_store(state)
        if (backups := state.backups[name]).job is None
        and not _was_cancelled_recently(backups.last, now_ms)
        and (backups.failed_ms <= state.store.at_ms or now_ms - backups.failed_ms > RETRY_DELAY_MS)
        and (node := state.nodes.get(state.volumes[name].node)) is not None
        and node.status != "down"
        and node.name not in busy_nodes
    ]


def _was_cancelled_recently(job: BackupJob | None, now_ms: int) -> bool:
    if job is None or job.kind != "backup" or job.cancellation is None:
        return False
    return now_ms - job.ended_ms <= RETRY_DELAY_MS
