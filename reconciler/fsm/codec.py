"""Encode and decode log entries, snapshots and backups, as a version byte followed by msgpack.

`reconciler.versioned_structs` describes how formats may grow. The version byte would change only if
msgpack were replaced.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.apply_backups import volume_data_lineage_id
from reconciler.fsm.commands import AnyCommand, RestoreState, StoreSpec
from reconciler.fsm.declared_secrets import is_generated_for_preview
from reconciler.fsm.images import PushedImage
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupStore,
    CertificateRecord,
    HostedRepository,
    ImmutableRecord,
    Node,
    PreviewSettings,
    Revision,
    Secret,
    Service,
    Source,
    Task,
    VolumeBackups,
)
from reconciler.language.spec import ServiceSpec, TaskSpec, decode_service_spec, decode_task_spec
from reconciler.version import FIRST
from reconciler.version import VERSION as RELEASE
from reconciler.versioned_structs import (
    BASE_REQUIREMENT,
    DECODE_ERRORS,
    FORMAT,
    UPGRADE_HINT,
    DataFormatRequirement,
    UndecodableDataError,
    VersionedStruct,
    added_in_format,
    min_data_format_version_for,
)

VERSION = 1
MAX_COMMAND_BYTES = 512 * 1024
"""The maximum size of a log entry, well below the Raft transport's frame limit of 4 MiB."""


class LogEntry(ImmutableRecord, frozen=True, array_like=True):
    """One log entry: a command, and the leader's wall-clock time in milliseconds when it was
    proposed.
    """

    at_ms: int
    command: AnyCommand


_entry_decoder = msgspec.msgpack.Decoder(LogEntry)
_state_decoder = msgspec.msgpack.Decoder(State)
_encoder = msgspec.msgpack.Encoder()


def encode_log_entry(entry: LogEntry) -> bytes:
    """Encode a log entry."""
    return bytes([VERSION]) + _encoder.encode(entry)


def decode_log_entry(data: bytes) -> LogEntry:
    """Decode a log entry. Raises an error that names the unknown version or command tag if a newer
    version wrote it.
    """
    if not data or data[0] != VERSION:
        raise UndecodableDataError(
            "cannot read the Raft log: unsupported log entry format: "
            f"{data[0] if data else 'empty entry'}",
            hint=UPGRADE_HINT,
        )
    try:
        entry = _entry_decoder.decode(memoryview(data)[1:])
    except DECODE_ERRORS as error:
        raise UndecodableDataError(
            f"cannot decode Raft log entry: {error}", hint=UPGRADE_HINT
        ) from error
    if entry.command.needs > FORMAT:
        raise UndecodableDataError(
            f"cannot read the Raft log: a log entry requires a data format newer than {FORMAT}",
            hint=UPGRADE_HINT,
        )
    return entry


def encode_state_snapshot(state: State) -> bytes:
    """Encode a state as a snapshot."""
    return bytes([VERSION]) + _encoder.encode(state)


def decode_state_snapshot(data: bytes) -> State:
    """Decode a snapshot. Raises an error with an upgrade hint if its format is unsupported."""
    if not data or data[0] != VERSION:
        raise UndecodableDataError(
            "cannot load the cluster state from the Raft snapshot: unsupported snapshot format",
            hint=UPGRADE_HINT,
        )
    try:
        state = _state_decoder.decode(memoryview(data)[1:])
    except DECODE_ERRORS as error:
        raise UndecodableDataError(
            f"cannot decode the Raft snapshot of the cluster state: {error}", hint=UPGRADE_HINT
        ) from error
    if state.format > FORMAT:
        raise UndecodableDataError(
            "cannot load the cluster state: the Raft snapshot requires a data format newer than "
            f"{FORMAT}",
            hint=UPGRADE_HINT,
        )
    return state


# In a cluster with mixed versions, only entries that the oldest node can read are written.
#
# A node that skipped an entry would diverge from the others, and a node that stopped at it would be
# unavailable. A request for a new feature therefore fails, and names the node to upgrade first.


class NodeSoftwareVersion(NamedTuple):
    """The data format and mill release that a machine runs."""

    format: int = 1
    version: str = ""


LOCAL_VERSION = NodeSoftwareVersion(FORMAT, RELEASE)


class OutdatedNodeError(Conflict):
    """Raised if an older node could not read a command; nothing was written. HTTP status 409."""

    problem_type = "not-all-know"


class NodeTooOldError(Conflict):
    """Raised if a joining machine runs a version that is too old for the cluster.

    HTTP status 409.
    """

    problem_type = "too-old"


def node_mill_version(node: Node) -> str:
    """Return the mill release that a node runs."""
    return node.version or FIRST


def check_all_nodes_support_format(
    requirement: DataFormatRequirement, state: State, subject: str = ""
) -> None:
    """Raise OutdatedNodeError if any node, up or down, does not support the required data format
    version.

    `subject` names the object that requires it.
    """
    older = sorted(
        (n for n in state.nodes.values() if n.format < requirement.format),
        key=lambda node: (node.format, node.name),
    )
    if older:
        names = ", ".join(node.name for node in older)
        feature = f"{requirement.feature} of {subject}" if subject else requirement.feature
        raise OutdatedNodeError(
            f"{feature} requires a newer version: {older[0].name} runs mill "
            f"{node_mill_version(older[0])}, "
            "which does not support it",
            hint=f"upgrade first: {names} (list versions with: mill nodes; remove a permanently "
            "lost node with: mill remove NODE)",
        )


def check_version_can_join(node_version: NodeSoftwareVersion, state: State) -> None:
    """Raise NodeTooOldError if a joining machine's mill version is too old for the cluster.

    It is too old if it could not read the Raft log, or is older than every node and would thus
    block new features for the whole cluster.
    """
    oldest = min((node.format for node in state.nodes.values()), default=node_version.format)
    if node_version.format < max(state.format, oldest):
        newest = max(
            (
                node_mill_version(node)
                for node in state.nodes.values()
                if node.format > node_version.format
            ),
            default="a newer version",
        )
        raise NodeTooOldError(
            f"this machine runs mill {node_version.version or FIRST}, but the cluster runs "
            f"{newest}",
            hint="upgrade mill on this machine, then join again",
        )


def required_format_of_command(command: AnyCommand, state: State) -> DataFormatRequirement:
    """Return the data format version that a node must support to read a Raft command.

    For the last chunk of a spec or backup, this includes the assembled payload.
    """
    match command:
        case StoreSpec(kind="task"):
            command_format = min_data_format_version_for(command)
            payload_format = _required_format_of_task_spec(command, state)
            return (
                payload_format if payload_format.format > command_format.format else command_format
            )
        case StoreSpec() if (
            command.part == command.parts - 1 and command.spec_hash not in state.specs
        ):
            return min_data_format_version_for(
                decode_service_spec(_join_chunks(command.spec_hash, command, state))
            )
        case RestoreState() if command.part == command.parts - 1:
            return min_data_format_version_for(
                decode_backup_contents(_join_chunks(command.sha256, command, state))
            )
        case StoreSpec() | RestoreState():
            return BASE_REQUIREMENT
        case _:
            return min_data_format_version_for(command)


def _required_format_of_task_spec(command: StoreSpec, state: State) -> DataFormatRequirement:
    if command.part < command.parts - 1 or command.spec_hash in state.task_specs:
        return BASE_REQUIREMENT
    return min_data_format_version_for(
        decode_task_spec(_join_chunks(command.spec_hash, command, state))
    )


def _join_chunks(name: str, last: StoreSpec | RestoreState, state: State) -> bytes:
    chunks = state.spec_parts.get(name, ()) if last.part else ()
    return b"".join((*chunks, last.data))


# -- cluster backups: the part of the state that outlives a cluster --------------------------------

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
