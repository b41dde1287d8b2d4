"""Apply the command that restores a cluster backup."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_without_keys, emit_event
from reconciler.fsm.apply_images import _without_tag
from reconciler.fsm.backup_contents import backup_digest, decode_backup_contents
from reconciler.fsm.deploy_receipts import merge_restored_receipts
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.images import PushedImage
from reconciler.fsm.images_by_commit import record_images_of_applied_commit
from reconciler.fsm.secret_encryption import is_age_key_secret_name
from reconciler.fsm.state import State
from reconciler.versioned_structs import UndecodableDataError

MAX_BACKUP_CHUNKS = 4096
"""The maximum number of chunks, each one log entry. It limits what an unfinished restore adds to
every snapshot.
"""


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


def _merge_restored_images(
    state: State, restored: dict[str, PushedImage]
) -> dict[str, PushedImage]:
    """Merge a backup's images, which no node has yet, with the cluster's. A tag that was pushed to
    this cluster wins.
    """
    images = {digest: image for digest, image in restored.items() if digest not in state.images}
    for name in (name for image in state.images.values() for name in image.names if name.tag):
        images = {digest: _without_tag(image, name) for digest, image in images.items()}
    return images | state.images


def restore_state(state: State, command: c.RestoreState) -> State:
    """Store a chunk of a backup, and apply the whole backup with the last chunk. The cluster must
    be empty.
    """
    conflict = restore_conflict_reason(state)
    if conflict:
        raise CommandRejectedError(
            f"{conflict}: a backup can only be restored into an empty cluster",
            "create a new cluster, and restore the backup before deploying anything",
        )
    if not 0 <= command.part < command.parts <= MAX_BACKUP_CHUNKS:
        raise CommandRejectedError(
            f"cannot restore the cluster: invalid backup chunk number: {command.part} of "
            f"{command.parts}"
        )
    chunks = state.spec_parts.get(command.sha256, ())
    if command.part == 0:
        # Discard any unfinished upload: only the chunks of one backup are kept at a time.
        chunks, state = (), replace(state, spec_parts={})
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
    # A store that a user configured for this cluster takes precedence over the backup's.
    store = state.store or backup.store
    state = replace(
        state,
        spec_parts=copy_mapping_without_keys(state.spec_parts, command.sha256),
        services=backup.services,
        specs=backup.specs,
        secrets=backup.secrets,
        next_vip=backup.next_vip,
        store=store,
        images=_merge_restored_images(state, backup.images) if store else state.images,
        backups=backup.backups | state.backups,
        tasks=backup.tasks,
        task_specs=backup.task_specs,
        certificates=backup.certificates | state.certificates,
        previews=backup.previews,
        repositories=backup.repositories | state.repositories,
        receipts=merge_restored_receipts(backup.receipts, state.receipts),
        sources={
            name: replace(source, since_ms=state.time_ms) for name, source in backup.sources.items()
        },
    )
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
