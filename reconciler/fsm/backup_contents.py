"""Decide what a cluster backup holds, and how it enters another cluster's state.

`STATE_FIELDS` has a row for each field of `State`. Extraction, re-encryption and restoring all read
it, and a test fails for a field without a row.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm.alarm_episodes import SilenceNote
from reconciler.fsm.apply_images import _without_tag
from reconciler.fsm.cluster_file import AppliedClusterFile
from reconciler.fsm.declared_secrets import is_generated_for_preview
from reconciler.fsm.deploy_ids import make_restored_index
from reconciler.fsm.deploy_receipts import merge_restored_receipts
from reconciler.fsm.deploys_in_backups import (
    RELEASE_HISTORY_FORMAT,
    extract_deploys,
    find_restored_id,
    reencrypt_deploys,
    select_deploys_to_carry,
    with_restored_deploy_ids,
    with_restored_release_id,
)
from reconciler.fsm.images import PushedImage
from reconciler.fsm.secret_encryption import EncryptedValue
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ACCOUNT_KEY_LABEL,
    STORE_KEY_LABEL,
    STORE_PASSWORD_LABEL,
    AcmeAccount,
    AlarmReceiver,
    BackupStore,
    CertificateRecord,
    Deploy,
    EncryptedText,
    HostedRepository,
    HostFolder,
    LogExport,
    Node,
    PreviewSettings,
    Secret,
    Service,
    Source,
    StackRecord,
    Task,
    Token,
    UiSettings,
    VolumeBackups,
    VolumeRecord,
)
from reconciler.fsm.upgrade_records import iter_task_versions_of_upgrades
from reconciler.fsm.volume_recovery import backups_to_carry, volumes_to_carry
from reconciler.language.spec import ServiceSpec, TaskSpec
from reconciler.versioned_structs import (
    DECODE_ERRORS,
    FORMAT,
    UndecodableDataError,
    VersionedStruct,
    added_in_format,
    ignorable_by_older_nodes,
)

SECOND_ENCODING_FORMAT = 10
"""Backups of earlier formats are written with `_FIRST_ENCODING`."""

RESTORED_REASON = "restored from a backup"
"""The reason shown for a source that is suspended after a restore."""
NO_HISTORY_REASON = (
    "restored from a backup of an earlier version, which lacks its rollbacks and watches; check "
    "that the head of the branch may run before you resume it"
)
MAX_BACKED_UP_IMAGES = 2_000
"""The maximum number of images in a backup; the list of their snapshots must fit into one log
entry.
"""
_NEWER_BACKUP_HINT = "restore it with the version that wrote it, or a newer one"


Reencrypt = Callable[[str, EncryptedValue], EncryptedText]
"""Encrypts a value with another key. The first argument is the value's associated data."""

MAX_CLUSTER_STATE_BYTES = 64 << 20
"""The limit of a cluster backup without its repositories, which a restore holds in memory. The live
state of 20 machines is a few MiB.
"""


class BackupContents(VersionedStruct, frozen=True, kw_only=True, rename={"ui_settings": "pages"}):
    """The fields of the state at `index` that `STATE_FIELDS` marks as carried.

    Secrets are encrypted with the key of whichever party currently holds this value. `format` is
    that of the writer, or 9 for any earlier one. `nodes` holds each node's labels. All `sources`
    are suspended; `running_sources` are those that were not.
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
    format: int = added_in_format(10, 9)
    running_sources: tuple[str, ...] = added_in_format(10, ())
    nodes: dict[str, tuple[str, ...]] = added_in_format(10, {})
    absent_nodes: dict[str, tuple[str, ...]] = added_in_format(10, {})
    volumes: dict[str, VolumeRecord] = added_in_format(10, {})
    tokens: dict[str, Token] = added_in_format(10, {})
    acme: AcmeAccount | None = added_in_format(10, None)
    alarms: dict[str, AlarmReceiver] = added_in_format(10, {})
    silences: dict[str, int] = added_in_format(10, {})
    log_exports: dict[str, LogExport] = added_in_format(10, {})
    ui_settings: UiSettings = added_in_format(10, UiSettings())
    folders: dict[str, HostFolder] = added_in_format(10, {})
    cluster_file: AppliedClusterFile | None = added_in_format(10, None)
    stacks: tuple[StackRecord, ...] = added_in_format(10, ())
    registry_mirrors: dict[str, tuple[str, ...]] = added_in_format(12, {})
    deploys: dict[str, Deploy] = added_in_format(12, {})
    backup_writer: tuple[str, ...] = ignorable_by_older_nodes(())
    new_defaults_ms: int = ignorable_by_older_nodes(0)
    silence_notes: dict[str, SilenceNote] = ignorable_by_older_nodes({})


class Carried(NamedTuple):
    """A field of the state that a backup holds, in its field of the same name.

    `extract` returns the backup's value. `merge` returns the value of an empty cluster after the
    restore; what a user has already set there wins. Backups before format `since` lack the field,
    and then say so with its `description`.
    """

    extract: Callable[[State], Any]
    merge: Callable[[State, BackupContents], Any]
    reencrypt: Callable[[Any, Reencrypt], Any] | None = None
    since: int = 1
    description: str = ""


class Dropped(NamedTuple):
    """A field that no backup holds, and why."""

    reason: str


# -- extracting ------------------------------------------------------------------------------------


def _without_previews[Owned: (Service, Task, AlarmReceiver, LogExport)](
    state: State, records: Mapping[str, Owned]
) -> dict[str, Owned]:
    """Omit the records of previews, which are recreated from their branches."""
    return {name: r for name, r in sorted(records.items()) if r.owner not in state.preview_sources}


def _keep_carried_fields[Record: (VolumeRecord, CertificateRecord)](record: Record) -> Record:
    rows = RECORD_FIELDS[type(record)]
    return type(record)(**{name: getattr(record, name) for name, row in rows.items() if not row})


def _extract_services(state: State) -> dict[str, Service]:
    """Return the committed services."""
    carried = select_deploys_to_carry(state)
    return {
        name: with_restored_deploy_ids(service, carried)
        for name, service in _without_previews(state, state.services).items()
        if service.live
    }


def _extract_specs(state: State) -> dict[str, ServiceSpec]:
    services = [
        *_without_previews(state, state.services).values(),
        *(item for deploy in select_deploys_to_carry(state).values() for item in deploy.removed),
    ]
    hashes = {r.spec_hash for service in services if service.live for r in service.revisions}
    return {key: state.specs[key] for key in sorted(hashes) if key in state.specs}


def _extract_tasks(state: State) -> dict[str, Task]:
    """Return the tasks, with schedules that resume at the time of the restore."""
    carried = select_deploys_to_carry(state)
    return {
        name: replace(
            task, deploy=find_restored_id(task.deploy, carried), last_due_ms=0, next_due_ms=0
        )
        for name, task in _without_previews(state, state.tasks).items()
    }


def _extract_task_specs(state: State) -> dict[str, TaskSpec]:
    hashes = {task.spec_hash for task in _without_previews(state, state.tasks).values()}
    hashes.update(kept.spec_hash for source in state.sources.values() for kept in source.kept_tasks)
    hashes.update(kept.spec_hash for kept in iter_task_versions_of_upgrades(state))
    return {key: state.task_specs[key] for key in sorted(hashes) if key in state.task_specs}


def _extract_secrets(state: State) -> dict[str, Secret]:
    return {
        name: secret
        for name, secret in sorted(state.secrets.items())
        if not is_generated_for_preview(state, secret)
    }


def _extract_sources(state: State) -> dict[str, Source]:
    """Return the sources suspended, so that a copy of the cluster deploys nothing."""
    return {
        name: replace(
            source,
            status="suspended",
            reason=RESTORED_REASON,
            since_ms=0,
            hold=with_restored_release_id(source.hold),
            redeploy_index=make_restored_index(source.redeploy_index),
            sync_requests=(),
        )
        for name, source in sorted(state.sources.items())
        if name not in state.preview_sources
    }


def is_suspended_only_by_restore(state: State, source: Source) -> bool:
    """Return True if the end of the cluster's restore will resume the source."""
    return (
        state.restore is not None
        and source.name in state.restore.running_sources
        and (source.status, source.reason) == ("suspended", RESTORED_REASON)
    )


def _list_running_sources(state: State) -> tuple[str, ...]:
    return tuple(
        name
        for name, source in sorted(state.sources.items())
        if name not in state.preview_sources
        and (not source.is_suspended or is_suspended_only_by_restore(state, source))
    )


def _extract_tokens(state: State) -> dict[str, Token]:
    """Return the tokens of users and programs, without join tokens and sign-in sessions."""
    return {
        name: replace(token, used_ms=0)
        for name, token in sorted(state.tokens.items())
        if token.role != "join" and not token.issuer
    }


def _extract_certificates(state: State) -> dict[str, CertificateRecord]:
    return {
        host: _keep_carried_fields(record)
        for host, record in sorted(state.certificates.items())
        if record.pair is not None
    }


def _extract_repositories(state: State) -> dict[str, HostedRepository]:
    return {name: replace(r, nodes=()) for name, r in sorted(state.repositories.items())}


def _extract_images(state: State) -> dict[str, PushedImage]:
    return {digest: replace(state.images[digest], nodes=()) for digest in images_to_back_up(state)}


def images_to_back_up(state: State) -> tuple[str, ...]:
    """Return the digests of the images that exist only in the cluster's registry and that services,
    tasks and rollbacks need after a total loss. Images in current use come first.
    """
    services = [
        record
        for _, record in sorted(state.services.items())
        if record.live and record.owner not in state.preview_sources
    ]
    live = [r.digest for record in services for r in record.revisions if r.number == record.live]
    tasks = [
        record.digest
        for _, record in sorted(state.tasks.items())
        if record.owner not in state.preview_sources
    ]
    before = [r.digest for record in services for r in reversed(record.revisions)]
    before += [kept.digest for source in state.sources.values() for kept in source.kept_tasks]
    digests = dict.fromkeys(digest for digest in (*live, *tasks, *before) if digest in state.images)
    return tuple(digests)[:MAX_BACKED_UP_IMAGES]


# -- restoring -------------------------------------------------------------------------------------


def suspend_sources_without_history(backup: BackupContents) -> BackupContents:
    """Return a backup in which the sources whose deploys it lacks stay suspended, and say why."""
    if backup.format >= RELEASE_HISTORY_FORMAT:
        return backup
    lacking = {
        name: replace(source, reason=NO_HISTORY_REASON)
        for name, source in backup.sources.items()
        if source.applied or source.quarantined
    }
    running = tuple(name for name in backup.running_sources if name not in lacking)
    return replace(backup, sources=backup.sources | lacking, running_sources=running)


def _merge_sources(state: State, backup: BackupContents) -> dict[str, Source]:
    return {name: replace(s, since_ms=state.time_ms) for name, s in backup.sources.items()}


def _merge_images(state: State, backup: BackupContents) -> dict[str, PushedImage]:
    """Add a backup's images, which only a store can supply. A tag that was pushed to this cluster
    wins.
    """
    if not (state.store or backup.store):
        return state.images
    images = {key: image for key, image in backup.images.items() if key not in state.images}
    for name in (name for image in state.images.values() for name in image.names if name.tag):
        images = {digest: _without_tag(image, name) for digest, image in images.items()}
    return images | state.images


def _merge_nodes(state: State, backup: BackupContents) -> dict[str, Node]:
    """Give each node the labels of the original's node of that name."""
    saved = backup.absent_nodes | backup.nodes
    return {
        name: replace(node, labels=tuple(sorted({*node.labels, *saved.get(name, ())})))
        for name, node in state.nodes.items()
    }


def _merge_absent_nodes(state: State, backup: BackupContents) -> dict[str, tuple[str, ...]]:
    saved = backup.absent_nodes | backup.nodes
    return {name: labels for name, labels in sorted(saved.items()) if name not in state.nodes}


# -- re-encrypting ---------------------------------------------------------------------------------


def _reencrypt_secrets(secrets: dict[str, Secret], reencrypt: Reencrypt) -> dict[str, Secret]:
    def reencrypt_secret(secret: Secret) -> Secret:
        texts = ((entry, reencrypt(secret.name, entry)) for entry in secret.versions)
        versions = (replace(entry, nonce=text.nonce, sealed=text.sealed) for entry, text in texts)
        return replace(secret, versions=tuple(versions))

    return {name: reencrypt_secret(secret) for name, secret in secrets.items()}


def _reencrypt_store(store: BackupStore, reencrypt: Reencrypt) -> BackupStore:
    return replace(
        store,
        password=reencrypt(STORE_PASSWORD_LABEL, store.password),
        key=reencrypt(STORE_KEY_LABEL, store.key) if store.key else None,
    )


def _reencrypt_certificates(
    records: dict[str, CertificateRecord], reencrypt: Reencrypt
) -> dict[str, CertificateRecord]:
    return {
        host: replace(record, pair=reencrypt(host, record.pair)) if record.pair else record
        for host, record in records.items()
    }


def _reencrypt_acme(account: AcmeAccount, reencrypt: Reencrypt) -> AcmeAccount:
    return replace(account, key=reencrypt(ACCOUNT_KEY_LABEL, account.key))


# -- the table -------------------------------------------------------------------------------------

_NEW_LOG = Dropped("it describes the Raft log, and the new cluster has its own")
_HISTORY = Dropped("it refers to indexes of the old log; receipts are the history that lasts")
_CONTAINERS = Dropped("the containers are gone; the new leader starts others")
_NEW_CLUSTER = Dropped("`mill init` creates it for the new machines")
_MACHINE = Dropped("it describes the lost machine; a new one reports its own")
_VOLUME_DATA = Dropped("it describes data on a lost disk; the store has the volume's backups")
_ORDER = Dropped("the new cluster starts its own orders")

STATE_FIELDS: dict[str, Carried | Dropped] = {
    "index": _NEW_LOG,
    "time_ms": _NEW_LOG,
    "format": _NEW_LOG,
    "requests": _NEW_LOG,
    "spec_parts": _NEW_LOG,
    "cluster": _NEW_CLUSTER,
    "prefix": _NEW_CLUSTER,
    "authority": _NEW_CLUSTER,
    "tunnel_key_generation": _NEW_CLUSTER,
    "next_tunnel_key_generation": _NEW_CLUSTER,
    "is_encryption_disabled": _NEW_CLUSTER,
    "allocations": _CONTAINERS,
    "runs": _CONTAINERS,
    "http_errors": _CONTAINERS,
    "active_deploy": _HISTORY,
    "other_running_deploy_ids": _HISTORY,
    "oldest_watched_deploy_id": _HISTORY,
    "other_watched_deploy_ids": _HISTORY,
    "deploy_events": _HISTORY,
    "events": _HISTORY,
    "manual_actions": _HISTORY,
    "alarm_history": Dropped("the new cluster records its own alarms"),
    "sent_notifications": Dropped("the new cluster reports its own alarms"),
    "preview_sources": Dropped("previews are recreated from their branches"),
    "commit_images": Dropped("a restore records the images of each applied commit again"),
    "restore": Dropped("it describes one restore; the next records its own"),
    "ended_sessions": Dropped("the new cluster has another key, so it accepts no old cookie"),
    "drill": Dropped("a drill writes no backup to the store"),
    "services": Carried(_extract_services, lambda _, backup: backup.services),
    "specs": Carried(_extract_specs, lambda _, backup: backup.specs),
    "next_vip": Carried(lambda state: state.next_vip, lambda _, backup: backup.next_vip),
    "tasks": Carried(_extract_tasks, lambda _, backup: backup.tasks),
    "task_specs": Carried(_extract_task_specs, lambda _, backup: backup.task_specs),
    "secrets": Carried(_extract_secrets, lambda _, backup: backup.secrets, _reencrypt_secrets),
    "sources": Carried(_extract_sources, _merge_sources),
    "deploys": Carried(
        extract_deploys, lambda state, backup: backup.deploys | state.deploys, reencrypt_deploys
    ),
    "previews": Carried(lambda state: state.previews, lambda _, backup: backup.previews),
    "repositories": Carried(
        _extract_repositories, lambda state, backup: backup.repositories | state.repositories
    ),
    "images": Carried(_extract_images, _merge_images),
    "store": Carried(
        lambda state: state.store,
        lambda state, backup: state.store or backup.store,
        _reencrypt_store,
    ),
    "backups": Carried(backups_to_carry, lambda state, backup: backup.backups | state.backups),
    "backup_writer": Carried(
        lambda state: state.backup_writer,
        lambda state, backup: tuple(sorted({*state.backup_writer, *backup.backup_writer})),
    ),
    "new_defaults_ms": Carried(
        lambda state: state.new_defaults_ms, lambda _, backup: backup.new_defaults_ms
    ),
    "certificates": Carried(
        _extract_certificates,
        lambda state, backup: backup.certificates | state.certificates,
        _reencrypt_certificates,
    ),
    "receipts": Carried(
        lambda state: state.receipts,
        lambda state, backup: merge_restored_receipts(backup.receipts, state.receipts),
    ),
    "tokens": Carried(
        _extract_tokens,
        lambda state, backup: backup.tokens | state.tokens,
        since=10,
        description="tokens",
    ),
    "alarms": Carried(
        lambda state: _without_previews(state, state.alarms),
        lambda state, backup: backup.alarms | state.alarms,
        since=10,
        description="alarms",
    ),
    "silences": Carried(
        lambda state: state.silences,
        lambda state, backup: backup.silences | state.silences,
        since=10,
        description="silences",
    ),
    "silence_notes": Carried(
        lambda state: state.silence_notes,
        lambda state, backup: (
            {
                name: note
                for name, note in backup.silence_notes.items()
                if name not in state.silences
            }
            | state.silence_notes
        ),
    ),
    "log_exports": Carried(
        lambda state: _without_previews(state, state.log_exports),
        lambda state, backup: backup.log_exports | state.log_exports,
        since=10,
        description="log exports",
    ),
    "ui_settings": Carried(
        lambda state: state.ui_settings,
        lambda state, backup: (
            backup.ui_settings if state.ui_settings == UiSettings() else state.ui_settings
        ),
        since=10,
        description="the web UI's host and sign-on",
    ),
    "acme": Carried(
        lambda state: state.acme,
        lambda state, backup: state.acme or backup.acme,
        _reencrypt_acme,
        since=10,
        description="the ACME account",
    ),
    "folders": Carried(
        lambda state: state.folders,
        lambda state, backup: backup.folders | state.folders,
        since=10,
        description="folders",
    ),
    "registry_mirrors": Carried(
        lambda state: state.registry_mirrors,
        lambda state, backup: backup.registry_mirrors | state.registry_mirrors,
    ),
    "cluster_file": Carried(
        lambda state: state.cluster_file,
        lambda state, backup: backup.cluster_file or state.cluster_file,
    ),
    "nodes": Carried(
        lambda state: {name: node.labels for name, node in sorted(state.nodes.items())},
        _merge_nodes,
        since=10,
        description="node labels",
    ),
    "absent_nodes": Carried(
        lambda state: state.absent_nodes, _merge_absent_nodes, since=10, description="node labels"
    ),
    "volumes": Carried(
        volumes_to_carry,
        lambda state, _: state.volumes,  # `restore_state` holds the saved ones for their data
        since=10,
        description="the nodes of volumes",
    ),
    "stacks": Carried(
        lambda state: state.stacks,
        lambda state, backup: (*backup.stacks, *state.stacks),
        since=10,
        description="which manifest deployed each service",
    ),
}

RECORD_FIELDS: dict[type, dict[str, Dropped | None]] = {
    Node: {
        "name": None,
        "labels": None,
        "number": _NEW_CLUSTER,
        "next_host": _NEW_CLUSTER,
        "voter": _NEW_CLUSTER,
        "key_sha256": _NEW_CLUSTER,
        "keys": _NEW_CLUSTER,
        "api": _MACHINE,
        "agent": _MACHINE,
        "log": _MACHINE,
        "cpu_milli": _MACHINE,
        "memory_bytes": _MACHINE,
        "status": _MACHINE,
        "since_ms": _MACHINE,
        "draining": _MACHINE,
        "format": _MACHINE,
        "version": _MACHINE,
        "fault": _MACHINE,
        "cdi_devices": _MACHINE,
        "reached_by": _MACHINE,
        "shutdown_volumes": _MACHINE,
    },
    VolumeRecord: {
        "name": None,
        "node": None,
        "size_bytes": None,
        "environment": None,
        "project": None,
        "has_data": None,
        "folder": _VOLUME_DATA,
        "made_ms": _VOLUME_DATA,
        "first_start": _VOLUME_DATA,
        "move": _VOLUME_DATA,
        "move_cancellation": _VOLUME_DATA,
        "copies": _VOLUME_DATA,
        "fault": _VOLUME_DATA,
        "recovery": Dropped("a restore holds the volume again; a held one keeps its old node"),
        "preview": Dropped("the volumes of previews are not saved"),
    },
    CertificateRecord: {
        "pair": None,
        "directory": None,
        "begins_ms": None,
        "ends_ms": None,
        "order": _ORDER,
        "is_renewal_requested": _ORDER,
        "failures": _ORDER,
        "error": _ORDER,
        "failed_ms": _ORDER,
        "retry_ms": _ORDER,
    },
}
"""The records that are carried in part, with a row for each of their fields; None if it is carried.
Any other record is carried whole.
"""


def iter_carried_fields() -> Iterator[tuple[str, Carried]]:
    """Yield the name and row of each field of the state that a backup holds."""
    return ((name, row) for name, row in STATE_FIELDS.items() if isinstance(row, Carried))


def extract_backup_contents(state: State) -> BackupContents:
    """Return the part of `state` that a backup holds."""
    return BackupContents(
        cluster=state.cluster,
        index=state.index,
        time_ms=state.time_ms,
        format=FORMAT,
        running_sources=_list_running_sources(state),
        **{name: row.extract(state) for name, row in iter_carried_fields()},
    )


def merge_backup_contents(state: State, backup: BackupContents) -> State:
    """Return the state of an empty cluster with every carried field restored."""
    return replace(state, **{name: row.merge(state, backup) for name, row in iter_carried_fields()})


def reencrypt_backup_contents(backup: BackupContents, reencrypt: Reencrypt) -> BackupContents:
    """Return the contents with every encrypted value passed through `reencrypt`."""
    return replace(
        backup,
        **{
            name: row.reencrypt(value, reencrypt)
            for name, row in iter_carried_fields()
            if row.reencrypt and (value := getattr(backup, name))
        },
    )


def list_settings_missing_from(backup: BackupContents) -> tuple[str, ...]:
    """Describe the settings that the format of a backup could not hold."""
    rows = (row for _, row in iter_carried_fields() if row.since > backup.format)
    return tuple(dict.fromkeys(row.description for row in rows))


def fingerprint_settings(state: State) -> str:
    """Return a hash that changes whenever the cluster needs a new backup.

    It ignores what changes by itself and is looked up again after a restore: the records of volume
    backups, and the leader's observations at release gates.
    """
    backup = extract_backup_contents(state)
    sources = {
        name: replace(s, stage_traffic=(), gate_progress=replace(s.gate_progress, verdict=None))
        for name, s in backup.sources.items()
    }
    lineages = {
        name: VolumeBackups(lineage=record.lineage) for name, record in backup.backups.items()
    }
    settings = replace(backup, index=0, time_ms=0, sources=sources, backups=lineages)
    return backup_digest(encode_backup_contents(settings))


_FIRST_ENCODING, _ENCODING = 1, 2
"""The first byte of a backup. Versions before 0.10.0 accept only 1, and so refuse a newer backup.
They would ignore its new fields, and continue the lineages of the original cluster's volumes.
"""


def encode_backup_contents(backup: BackupContents) -> bytes:
    """Encode backup contents as a version byte followed by msgpack."""
    encoding = _ENCODING if backup.format >= SECOND_ENCODING_FORMAT else _FIRST_ENCODING
    return bytes([encoding]) + msgspec.msgpack.encode(backup)


def decode_backup_contents(data: bytes) -> BackupContents:
    """Decode backup contents. Raises an error if a newer version wrote them, or if they are
    inconsistent.
    """
    if not data or data[0] not in (_FIRST_ENCODING, _ENCODING):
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
