"""Find the volumes whose data is in no backup, and will not be."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups, VolumeRecord, persistent_volumes
from reconciler.language.spec import Volume, Workload
from reconciler.plan.backups import NO_STORE_HINT, NO_STORE_MESSAGE

_OPT_OUT_HINT = "or write backup = false in the volume block if it needs none"


class UnprotectedVolume(NamedTuple):
    """A volume without a backup. `has_alarm`: a backup alarm already reports it."""

    name: str
    hint: str
    has_alarm: bool = False


def find_unprotected_volumes(state: State) -> Iterator[UnprotectedVolume]:
    """Yield, by name, each volume that has neither a backup nor a schedule that can make one.

    Volumes of previews and those with `backup = false` are left out.
    """
    if not state.volumes:
        return
    all_mounts = mounts_by_volume(state)
    for name, record in sorted(state.volumes.items()):
        mounts = all_mounts.get(name, [])
        if not record.node or not needs_backup(record, mounts):
            continue
        blocks = [mount.backup for mount in mounts if mount.backup]
        is_scheduled = any(block.schedule for block in blocks)
        if state.store and (is_scheduled or state.backups.get(name, VolumeBackups()).snapshots):
            continue
        if blocks and not state.store:
            yield UnprotectedVolume(name, f"{NO_STORE_MESSAGE}; {NO_STORE_HINT}", is_scheduled)
        elif blocks:
            yield UnprotectedVolume(name, 'add schedule = "0 3 * * *" to the backup block')
        elif services_using_volumes(state, [name]):
            yield UnprotectedVolume(
                name, f'add backup {{ schedule = "0 3 * * *" }}, {_OPT_OUT_HINT}'
            )
        elif mounts:
            yield UnprotectedVolume(name, f"run mill volume backup {name}, {_OPT_OUT_HINT}")
        elif record.filled:
            yield UnprotectedVolume(
                name,
                f"nothing uses it: run mill volume backup {name}, or mill volume delete {name}",
            )


def needs_backup(record: VolumeRecord, mounts: list[Volume]) -> bool:
    """Return False for a preview's volume, and if a mount opts out and none has a backup block."""
    return not record.preview and (
        any(mount.backup for mount in mounts) or all(mount.needs_backup for mount in mounts)
    )


def mounts_by_volume(state: State) -> dict[str, list[Volume]]:
    """Return the `volume` blocks of all deployed services and tasks, by volume name."""
    specs: list[Workload | None] = [state.live_spec(name) for name in state.services]
    specs += [state.task_specs.get(task.spec_hash) for task in state.tasks.values()]
    mounts: dict[str, list[Volume]] = {}
    for spec in specs:
        for volume in persistent_volumes(spec):
            mounts.setdefault(volume.name, []).append(volume)
    return mounts
