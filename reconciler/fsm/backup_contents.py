"""Select, encode and decode the part of the cluster state that a backup holds."""

from __future__ import annotations

import hashlib

import msgspec
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm.apply_backups import volume_data_lineage_id
from reconciler.fsm.codec import VERSION
from reconciler.fsm.declared_secrets import is_generated_for_preview
from reconciler.fsm.images import PushedImage
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupStore,
    CertificateRecord,
    HostedRepository,
    PreviewSettings,
    Revision,
    Secret,
    Service,
    Source,
    Task,
    VolumeBackups,
)
from reconciler.language.spec import ServiceSpec, TaskSpec
from reconciler.versioned_structs import (
    DECODE_ERRORS,
    UndecodableDataError,
    VersionedStruct,
    added_in_format,
)

RESTORED_REASON = "restored from a backup"
"""The reason shown for a source that is suspended after a restore."""
MAX_BACKED_UP_IMAGES = 2_000
"""The maximum number of images in a backup; the list of their snapshots must fit into one log
entry.
"""
_NEWER_BACKUP_HINT = "restore it with the version that wrote it, or a newer one"


class BackupContents(VersionedStruct, frozen=True, kw_only=True):
    """The part of the state at `index` that a cluster backup holds: services with their retained
    revisions and specs, secrets, sources and related records.

    It excludes nodes and allocations (the machines differ), tokens and the CA (a new cluster has
    its own), deploys and events (their ids are indexes of another log), and the ACME account (a
    copy must not order certificates for the original's hosts). Secrets are encrypted with the key
    of whichever party currently holds this value.
    """

    cluster: str
    index: int
    time_ms: int
    services: dict[str, Service]
    specs: dict[str, ServiceSpec]
    secrets: dict[str, Secret]
    sources: dict[str, Source]
    next_vip: int
    tasks: dict[str, Task] = added_in_format(3, {})
    task_specs: dict[str, TaskSpec] = added_in_format(3, {})
    store: BackupStore | None = added_in_format(3, None)
    backups: dict[str, VolumeBackups] = added_in_format(3, {})
    certificates: dict[str, CertificateRecord] = added_in_format(3, {})
    previews: dict[str, PreviewSettings] = added_in_format(4, {})
    repositories: dict[str, HostedRepository] = added_in_format(4, {})
    receipts: tuple[tuple[bytes, ...], ...] = added_in_format(5, ())
    images: dict[str, PushedImage] = added_in_format(5, {})


def extract_backup_contents(state: State) -> BackupContents:
    """Return the part of `state` that a backup holds. Services without a committed revision are
    omitted, and so are previews, which are recreated from their branches.
    """
    services = {
        name: replace(service, revisions=tuple(map(_clear_deploy_id, service.revisions)))
        for name, service in sorted(state.services.items())
        if service.live and service.owner not in state.previewed
    }
    tasks = {
        name: task
        for name, task in sorted(state.tasks.items())
        if task.owner not in state.previewed
    }
    spec_hashes = {r.spec_hash for service in services.values() for r in service.revisions}
    return BackupContents(
        cluster=state.cluster,
        index=state.index,
        time_ms=state.time_ms,
        services=services,
        specs={key: state.specs[key] for key in sorted(spec_hashes)},
        secrets={
            name: secret
            for name, secret in sorted(state.secrets.items())
            if not is_generated_for_preview(state, secret)
        },
        sources={
            name: _suspend_source(s)
            for name, s in sorted(state.sources.items())
            if name not in state.previewed
        },
        previews=dict(sorted(state.previews.items())),
        repositories={
            name: replace(record, nodes=()) for name, record in sorted(state.repositories.items())
        },
        images={
            digest: replace(state.images[digest], nodes=()) for digest in images_to_back_up(state)
        },
        next_vip=state.next_vip,
        store=state.store,
        receipts=state.receipts,
        backups={
            name: replace(backups, job=None, last=None, line=volume_data_lineage_id(state, name))
            for name, backups in sorted(state.backups.items())
            if name not in (CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY)
            and not _is_preview_volume(state, name)
        },
        certificates={
            host: CertificateRecord(
                pair=record.pair,
                directory=record.directory,
                begins_ms=record.begins_ms,
                ends_ms=record.ends_ms,
            )
            for host, record in sorted(state.certificates.items())
            if record.pair is not None
        },
        tasks={name: _reset_task_schedule(task) for name, task in tasks.items()},
        task_specs={
            key: state.task_specs[key]
            for key in sorted({task.spec_hash for task in tasks.values()})
        },
    )


def images_to_back_up(state: State) -> tuple[str, ...]:
    """Return the digests of the images that exist only in the cluster's registry and that services,
    tasks and rollbacks need after a total loss. Images in current use come first.
    """
    services = [
        record
        for _, record in sorted(state.services.items())
        if record.live and record.owner not in state.previewed
    ]
    live = [r.digest for record in services for r in record.revisions if r.number == record.live]
    tasks = [
        record.digest
        for _, record in sorted(state.tasks.items())
        if record.owner not in state.previewed
    ]
    before = [r.digest for record in services for r in reversed(record.revisions)]
    digests = dict.fromkeys(digest for digest in (*live, *tasks, *before) if digest in state.images)
    return tuple(digests)[:MAX_BACKED_UP_IMAGES]


def _is_preview_volume(state: State, volume: str) -> bool:
    record = state.volumes.get(volume)
    return record is not None and record.preview != ""


def encode_backup_contents(backup: BackupContents) -> bytes:
    """Encode backup contents as a version byte followed by msgpack."""
    return bytes([VERSION]) + msgspec.msgpack.encode(backup)


def decode_backup_contents(data: bytes) -> BackupContents:
    """Decode backup contents. Raises an error if a newer version wrote them, or if they are
    inconsistent.
    """
    if not data or data[0] != VERSION:
        raise UndecodableDataError(
            "the backup format is not supported by this version", hint=_NEWER_BACKUP_HINT
        )
    try:
        backup = msgspec.msgpack.decode(memoryview(data)[1:], type=BackupContents)
    except DECODE_ERRORS as error:
        raise UndecodableDataError(
            f"cannot read the backup: {error}", hint=_NEWER_BACKUP_HINT
        ) from error
    for name, service in backup.services.items():
        if service.find_revision(service.live) is None:
            raise Unprocessable(
                f"cannot restore the cluster: the backup is missing the live revision of {name}"
            )
        if any(r.spec_hash not in backup.specs for r in service.revisions):
            raise Unprocessable(
                f"cannot restore the cluster: the backup is missing a spec of {name}"
            )
    for task in backup.tasks.values():
        if task.spec_hash not in backup.task_specs:
            raise Unprocessable(
                f"cannot restore the cluster: the backup is missing the spec of {task.name}"
            )
    return backup


def backup_digest(data: bytes) -> str:
    """Return the SHA-256 that identifies an encoded backup while its chunks are uploaded."""
    return hashlib.sha256(data).hexdigest()


def _clear_deploy_id(revision: Revision) -> Revision:
    """Clear a revision's deploy id, which is a log index and would name another deploy in a new
    cluster.
    """
    return replace(revision, deploy="")


def _reset_task_schedule(task: Task) -> Task:
    """Reset a task's schedule, so that it resumes from the time of the restore, not of
    the backup.
    """
    return replace(task, deploy="", last_due_ms=0, next_due_ms=0)


def _suspend_source(source: Source) -> Source:
    """Suspend a source, so that it deploys nothing after a restore until a user resumes it."""
    return replace(source, status="suspended", reason=RESTORED_REASON)
