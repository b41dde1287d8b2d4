"""Apply the commands that restore a cluster backup."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_without_keys, emit_event
from reconciler.fsm.apply_sources import record_source_poll
from reconciler.fsm.backup_contents import (
    BackupContents,
    backup_digest,
    decode_backup_contents,
    is_suspended_only_by_restore,
    merge_backup_contents,
)
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.images_by_commit import record_images_of_applied_commit
from reconciler.fsm.secret_encryption import is_age_key_secret_name
from reconciler.fsm.state import State
from reconciler.fsm.volume_recovery import hold_restored_volumes
from reconciler.versioned_structs import UndecodableDataError

MAX_BACKUP_CHUNKS = 4096
"""The maximum number of chunks, each one log entry. It limits what an unfinished restore adds to
every snapshot.
"""
FIRST_FORMAT_WITH_ALARMS_IN_BACKUPS = 10


def restore_conflict_reason(state: State) -> str:
    """Return why the cluster is not empty enough for a restore, or "" if it is."""
    for kind, records in (
        ("service", state.services),
        ("task", state.tasks),
        # An age key outlives its source, and no command deletes it.
        ("secret", [name for name in state.secrets if not is_age_key_secret_name(name)]),
        ("source", state.sources),
    ):
        if records:
            return f"the cluster already has {kind} {min(records)}"
    running = state.oldest_running_deploy()
    return f"deploy {running.id} is running" if running else ""


def _check_cluster_is_empty(state: State) -> None:
    if conflict := restore_conflict_reason(state):
        raise CommandRejectedError(
            f"{conflict}: a backup can only be restored into an empty cluster",
            "create a new cluster, and restore the backup before deploying anything",
        )


def begin_drill(state: State, _command: c.BeginDrill) -> State:
    """Mark an empty cluster as a drill. No command removes the mark."""
    _check_cluster_is_empty(state)
    return replace(state, drill=True)


def restore_state(state: State, command: c.RestoreState) -> State:
    """Store a chunk of a backup, and apply the whole backup with the last chunk. The cluster must
    be empty.
    """
    _check_cluster_is_empty(state)
    if not 0 <= command.part < command.parts <= MAX_BACKUP_CHUNKS:
        raise CommandRejectedError(
            f"cannot restore the cluster: invalid backup chunk number: {command.part} of "
            f"{command.parts}"
        )
    chunks = state.spec_parts.get(command.sha256, ())
    if command.part == 0:
        # Discard any unfinished upload: only the chunks of one backup are kept at a time.
        chunks = ()
        state = replace(state, spec_parts={})
    elif command.part != len(chunks):
        raise CommandRejectedError(
            f"cannot restore the cluster: chunk {command.part} of the backup is out of order",
            "check that no other restore is running, then try again",
        )
    chunks = (*chunks, command.data)
    if len(chunks) < command.parts:
        return replace(state, spec_parts={command.sha256: chunks})
    data = b"".join(chunks)
    if backup_digest(data) != command.sha256:
        raise CommandRejectedError(
            "cannot restore the cluster: the uploaded backup does not match its digest"
        )
    try:
        backup = decode_backup_contents(data)
    except UndecodableDataError:
        raise  # as for any entry that a newer version wrote
    except Unprocessable as error:
        raise CommandRejectedError(error.what, error.hint) from None
    state = replace(state, spec_parts=copy_mapping_without_keys(state.spec_parts, command.sha256))
    if command.restore is not None and command.restore.is_rebuild:
        state = replace(state, store=None)  # the store that supplied the backup has the volumes
    state = merge_backup_contents(state, backup)
    if command.restore is not None:
        state = _pause_restored_cluster(state, backup, command.restore)
    for name in sorted(state.sources):  # a backup has no records for image promotion
        state = record_images_of_applied_commit(state, name)
    return emit_event(
        state,
        "",
        ClusterEventData(
            kind="cluster_restored",
            subject=backup.cluster,
            message=f"as it was at index {backup.index}",
        ),
    )


def _pause_restored_cluster(state: State, backup: BackupContents, restore: ClusterRestore) -> State:
    state = replace(state, restore=replace(restore, loaded_ms=state.time_ms))
    is_complete = backup.format >= FIRST_FORMAT_WITH_ALARMS_IN_BACKUPS
    state = hold_restored_volumes(
        state,
        backup.cluster,
        backup.volumes if is_complete else None,
        is_automatic=restore.is_rebuild,
    )
    if is_complete:
        return state
    # Deploying the applied commit again, once the source is resumed, brings back its alarms and
    # log exports. That commit has already passed the gates.
    sources = {
        name: replace(source, redeploy_index=state.index) if source.applied else source
        for name, source in state.sources.items()
    }
    return replace(state, sources=sources)


def finish_restore(state: State, command: c.FinishRestore) -> State:
    """End the pause of a restored cluster, and resume the sources that the original ran.

    A drill only records its end, and stays paused.
    """
    restore = state.restore
    if restore is None or restore.finished_ms:
        raise CommandRejectedError("cannot finish the restore: no restore is in progress")
    finished = replace(
        restore, finished_ms=state.time_ms, recovered_ms=command.recovered_ms or state.time_ms
    )
    if state.drill:
        return replace(state, restore=finished)
    for _, source in sorted(state.sources.items()):
        if is_suspended_only_by_restore(state, source):
            state = record_source_poll(
                state, c.RecordSourcePoll(name=source.name, status="waiting")
            )
    return emit_event(
        replace(state, restore=finished),
        "",
        ClusterEventData(kind="restore_finished", subject=restore.cluster, by=command.by),
    )
