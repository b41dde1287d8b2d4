"""Find the volumes whose data no backup protects, and what the loss of a node would cost."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from reconciler.fsm.apply_backups import restored_lineage_id
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, VolumeBackups, VolumeRecord
from reconciler.plan.backups.needs import mounts_by_volume, needs_backup
from reconciler.plan.backups.policies import (
    NO_STORE_HINT,
    NO_STORE_MESSAGE,
    find_backup_in_previous_store,
    find_backup_location,
    find_nightly_backups,
    find_volumes_to_back_up_in_new_store,
    list_volumes_that_lack_a_store,
)
from reconciler.plan.first_starts import is_volume_in_deploy


class UnprotectedVolume(NamedTuple):
    """A volume without a backup. `has_alarm`: a backup alarm already reports it."""

    name: str
    hint: str
    has_alarm: bool = False


class LossEstimate(NamedTuple):
    """What the loss of a volume's node would cost: all data, for `total_reason`, or else what was
    written since `protected_until_ms`.
    """

    total_reason: str = ""
    protected_until_ms: int = 0


def estimate_loss_of_node(state: State, record: VolumeRecord) -> LossEstimate:
    """Return how much of a volume's data would be lost with its node."""
    if not record.node:
        return LossEstimate()
    own = [
        snapshot
        for snapshot in state.backups.get(record.name, VolumeBackups()).snapshots
        if not snapshot.is_other_lineage
    ]
    if previous := find_backup_in_previous_store(state.backups.get(record.name, VolumeBackups())):
        return LossEstimate(f"its backups are only in a previous store, {previous[0]}")
    if not own:
        return LossEstimate("there is no backup")
    if own[-1].at_ms < record.made_ms and not restored_lineage_id(state, record.name):
        return LossEstimate("its backups are from before it started empty")
    if _are_backups_on_own_disk(state, record.name):
        return LossEstimate(f"the backups are on {record.node} too")
    own = [snapshot for snapshot in own if snapshot.id not in state.backups[record.name].missing]
    if not own:
        return LossEstimate("its backups are missing from the store")
    usable = [snapshot for snapshot in own if not snapshot.fault]
    if not usable:
        return LossEstimate("its backups failed their test")
    return LossEstimate(protected_until_ms=usable[-1].at_ms)


def same_disk_backup_warnings(state: State) -> Iterator[str]:
    """Yield a warning for each node whose loss would also take the backups of its volumes."""
    names_by_node: dict[str, list[str]] = {}
    if state.drill or not state.volumes:
        return
    mounts = mounts_by_volume(state)
    for name, record in sorted(state.volumes.items()):
        if (
            record.node
            and state.backups.get(name, VolumeBackups()).snapshots
            and needs_backup(record, mounts.get(name, []))
            and _are_backups_on_own_disk(state, name)
        ):
            names_by_node.setdefault(record.node, []).append(name)
    for node, names in sorted(names_by_node.items()):
        yield (
            f"if {node} is lost, you lose all data of {', '.join(names)}: the backups are on "
            f"{node} too; move them off that machine with: mill volume store LOCATION"
        )


def _are_backups_on_own_disk(state: State, volume: str) -> bool:
    """Return True if a volume's last backup stayed on its node.

    A directory counts as the node's own disk until a node reports that it is a network mount.
    """
    is_remote = state.backups[volume].is_remote
    if is_remote is not None:
        return not is_remote
    if own_location := find_backup_location(state, volume)[0]:
        return own_location.startswith("/")
    if state.store is None or not state.store.location.startswith("/"):
        return False
    return not state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).is_remote


def find_unprotected_volumes(state: State, now_ms: int) -> Iterator[UnprotectedVolume]:
    """Yield, by name, each volume that has neither a backup nor a schedule that can make one.

    Volumes of previews and those with `backup = false` are left out.
    """
    if not state.volumes:
        return
    all_mounts = mounts_by_volume(state)
    nightly = find_nightly_backups(state)
    alarmed = list_volumes_that_lack_a_store(state, now_ms)
    for name, record in sorted(state.volumes.items()):
        mounts = all_mounts.get(name, [])
        if not record.node or not needs_backup(record, mounts):
            continue
        is_scheduled = name in nightly or any(m.backup and m.backup.schedule for m in mounts)
        previous = find_backup_in_previous_store(state.backups.get(name, VolumeBackups()))
        if state.store and previous:
            yield UnprotectedVolume(
                name,
                f"its backups stayed in the previous store {previous[0]}; "
                + (
                    "a backup to the new store starts by itself"
                    if name in find_volumes_to_back_up_in_new_store(state)
                    else f"run mill volume backup {name}"
                ),
            )
            continue
        if state.store and (
            is_scheduled or state.backups.get(name, VolumeBackups()).newest_snapshot
        ):
            continue
        if mounts and not state.store:
            hint = f"{NO_STORE_MESSAGE}; {NO_STORE_HINT}"
            yield UnprotectedVolume(name, hint, is_scheduled or name in alarmed)
        elif mounts and record.has_data:
            yield UnprotectedVolume(name, f"run mill volume backup {name}")
        elif record.has_data and not is_volume_in_deploy(state, name):
            yield UnprotectedVolume(
                name,
                f"nothing uses it: run mill volume backup {name}, or mill volume delete {name}",
            )
