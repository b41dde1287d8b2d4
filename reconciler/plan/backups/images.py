"""Find the workloads whose image has no backup, or has yet to be restored. Pure."""

from __future__ import annotations

from reconciler.fsm.backup_contents import images_to_back_up
from reconciler.fsm.images import (
    find_workloads_without_image,
    is_image_awaiting_restore,
    strip_cluster_registry_prefix,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import IMAGES_BACKUP_KEY, VolumeBackups


def workloads_whose_image_has_no_backup(state: State) -> list[str]:
    """Return the services and tasks whose image exists only in this cluster and has no backup."""
    required = set(images_to_back_up(state))
    backed_up = (
        {
            snapshot.id
            for snapshot in state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).snapshots
        }
        if state.store
        else set()
    )
    live = [
        (name, revision.digest)
        for name, service in state.services.items()
        if (revision := service.find_revision(service.live))
    ]
    return sorted(
        name
        for name, digest in (*live, *((name, task.digest) for name, task in state.tasks.items()))
        if digest in required - backed_up
    )


def services_awaiting_image_restore(state: State) -> dict[str, str]:
    """Map each service whose image is being restored from a backup to the last restore error, or
    "".
    """
    last = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).last
    error = last.error if last and last.kind == "restore" else ""
    return {
        name: error
        for name, service in sorted(state.services.items())
        if (revision := service.find_revision(service.live))
        and is_image_awaiting_restore(state, revision.digest)
    }


def missing_image_hints(state: State) -> dict[str, str]:
    """Map each workload that cannot start, because no backup has its image, to a hint on how to
    recover it.
    """
    hints = {}
    for name, workload in find_workloads_without_image(state).items():
        source = state.sources.get(workload.source)
        redeploy_command = (
            "mill deploy (in the directory of its manifest)"
            if source is None
            else f"mill git resume {source.name}"
            if source.is_suspended
            else f"mill git sync {source.name}"
        )
        hints[name] = (
            f"rebuild it with: {redeploy_command}"
            if workload.spec.build
            else f"push it again: mill push {strip_cluster_registry_prefix(workload.spec.image)}, "
            "then "
            f"{redeploy_command}"
        )
    return hints
