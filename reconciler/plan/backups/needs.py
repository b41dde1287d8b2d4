"""Decide from the mounts of a volume whether mill backs it up without being asked. Pure."""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeRecord, persistent_volumes
from reconciler.language.spec import Volume, Workload

IMPLIED_BACKUP_FORMAT = 22
"""The first format whose agents can make a backup gently, as those that no user asked for need."""


def needs_backup(record: VolumeRecord, mounts: list[Volume]) -> bool:
    """Return False for a preview's volume, and if its manifests decline backups."""
    return not record.preview and not is_backup_declined(mounts)


def is_backup_declined(mounts: list[Volume]) -> bool:
    """Return True if a mount of a volume says `backup = false`, and none has a backup block."""
    return not (any(mount.backup for mount in mounts) or all(m.needs_backup for m in mounts))


def mounts_by_volume(state: State) -> dict[str, list[Volume]]:
    """Return the `volume` blocks of all deployed services and tasks, by volume name."""
    specs: list[Workload | None] = [state.live_spec(name) for name in sorted(state.services)]
    specs += [state.task_specs.get(task.spec_hash) for task in state.tasks.values()]
    mounts: dict[str, list[Volume]] = {}
    for spec in specs:
        for volume in persistent_volumes(spec):
            mounts.setdefault(volume.name, []).append(volume)
    return mounts
