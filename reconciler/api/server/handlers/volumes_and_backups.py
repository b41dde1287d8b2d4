"""Handlers for volumes, volume backups, the backup store and cluster backups."""

from __future__ import annotations

import asyncio
from typing import Literal
from urllib.parse import unquote

import msgspec
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import (
    Endpoint,
    QueryParam,
    RequestContext,
    find_idempotent_request_result,
    idempotent_request_id,
    require_leader_only_component,
)
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.volumes import (
    AdoptedVolumeResponse,
    BackupPasswordResponse,
    BackupStoreResponse,
    ClusterRestoreResponse,
    OrphanedVolumeDataRow,
    SetBackupStoreRequest,
    SetBackupStoreResponse,
    VolumeBackupRow,
    VolumeCopyRow,
    VolumeList,
    VolumeResponse,
    VolumeRow,
)
from reconciler.errors import NotFound, Unprocessable
from reconciler.executor.leader.cluster_backup import (
    MAX_FILE_BYTES,
    MAX_PACKS_BYTES,
    DecryptedBackup,
    assign_nodes_to_restored_repositories,
    check_passphrase,
    create_backup,
    decrypt_backup,
    restore_backup,
)
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.fsm.apply_restore import restore_conflict_reason
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupJobKind,
    VolumeBackups,
    VolumeRecord,
    persistent_volumes,
)
from reconciler.plan.backups import (
    missing_image_hints,
    restorable_volumes,
    services_awaiting_image_restore,
    workloads_whose_image_has_no_backup,
)
from reconciler.plan.restore_warnings import warn_about_secrets_newer_than_backup
from reconciler.plan.volumes import requested_volume_size


async def list_volumes(ctx: RequestContext) -> Response:
    """List all volumes by name, and the data that containers left outside volumes."""
    state, operations = await ctx.read_cluster_state(), ctx.server_dependencies.volumes()
    return responses.json_response(
        VolumeList(
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            volumes=tuple(
                _build_volume_row(state, state.volumes[name], operations)
                for name in sorted(state.volumes)
            ),
            left=tuple(
                OrphanedVolumeDataRow(
                    id=orphan.id,
                    service=orphan.service,
                    path=orphan.path,
                    node=node,
                    bytes=orphan.bytes,
                    until=responses.format_rfc3339(orphan.until_ms),
                )
                for node, orphan in (operations.list_orphaned_data() if operations else ())
            ),
        )
    )


async def show_volume(ctx: RequestContext) -> Response:
    """Return a volume with its backups, even if only the backups remain."""
    state, name = await ctx.read_cluster_state(), ctx.path_param("name")
    backups = state.backups.get(name)
    record = state.volumes.get(name) or (VolumeRecord(name=name) if backups and name else None)
    if record is None:
        raise NotFound(f"volume {name[:64]} not found", hint="list them with: mill volume list")
    backups = backups or VolumeBackups()
    return responses.json_response(
        VolumeResponse(
            **msgspec.structs.asdict(
                _build_volume_row(state, record, ctx.server_dependencies.volumes())
            ),
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            backup_failure=backups.failure,
            restore_warnings=warn_about_secrets_newer_than_backup(state, name),
            backups=tuple(
                VolumeBackupRow(
                    id=snapshot.id,
                    at=responses.format_optional_timestamp(snapshot.at_ms),
                    bytes=snapshot.bytes,
                    verified=responses.format_optional_timestamp(snapshot.verified_ms),
                    fault=snapshot.fault,
                )
                for snapshot in backups.snapshots
            ),
        )
    )


async def delete_volume(ctx: RequestContext) -> Response:
    """Permanently delete a volume's data. Raises Conflict, naming its users, if it is in use."""
    name, request = ctx.path_param("name"), idempotent_request_id(ctx)
    if find_idempotent_request_result(ctx, request) is None:
        operations = _volume_operations(ctx)
        await (
            operations.mark_data_as_lost if ctx.get_bool_query_param("lost") else operations.delete
        )(name, request)
    return responses.json_response(
        DeletedResourceResponse(index=ctx.local_cluster_state.index, name=name)
    )


async def keep_orphaned_data_as_volume(ctx: RequestContext) -> Response:
    """Turn the data that a container left outside any volume into a volume."""
    orphan, name, node = await _volume_operations(ctx).adopt_orphaned_data(
        ctx.path_param("name"), ctx.get_str_query_param("as")
    )
    is_declared = any(
        (volume.name, volume.path) == (name, orphan.path)
        for volume in persistent_volumes(ctx.local_cluster_state.live_spec(orphan.service))
    )
    return responses.json_response(
        AdoptedVolumeResponse(
            index=ctx.local_cluster_state.index,
            name=name,
            node=node,
            service=orphan.service,
            line=""
            if is_declared
            else f'volume "{name}" {{ path = "{orphan.path}"; size = "5Gi" }}',
        )
    )


async def move_volume(ctx: RequestContext) -> Response:
    """Move a volume and its services to another node. Validation errors are raised before the
    stream starts.
    """
    steps = _volume_operations(ctx).move(ctx.path_param("name"), ctx.get_str_query_param("to"))
    return responses.job_progress_stream_response(ctx, steps, await anext(aiter(steps)))


def _build_volume_row(
    state: State, record: VolumeRecord, operations: VolumeOperations | None
) -> VolumeRow:
    agent = operations.loop.agents.get(record.node) if operations else None
    space = agent.heartbeat.space if agent and agent.connected else None
    used = dict(space.used).get(record.folder, -1) if space else -1
    copy_progress = operations.loop.copy_progress.get(record.name) if operations else None
    backups = state.backups.get(record.name, VolumeBackups())
    services = tuple(services_using_volumes(state, [record.name]))
    return VolumeRow(
        name=record.name,
        node=record.node,
        status=_volume_status(state, record, services),
        size=requested_volume_size(state, record),
        used=used if used >= 0 else None,
        services=services,
        folder=f"{space.folder}/{record.folder}" if space and record.folder else record.folder,
        moving_to=record.move.to if record.move else "",
        moved_bytes=copy_progress.bytes if copy_progress else None,
        fault=record.fault,
        last_backup=responses.format_optional_timestamp(
            backups.newest_snapshot.at_ms if backups.newest_snapshot else 0
        ),
        tried=any(item.verified_ms and not item.fault for item in backups.snapshots),
        scheduled=any(
            item.name == record.name and item.backup and item.backup.schedule
            for name in services
            for item in persistent_volumes(state.live_spec(name))
        ),
        copies=tuple(
            VolumeCopyRow(
                node=item.node,
                folder=item.folder,
                why=item.why,
                since=responses.format_optional_timestamp(item.since_ms),
                goes=item.why in ("moved", "partial", "deleted"),
            )
            for item in record.copies
        ),
    )


def _volume_status(
    state: State, record: VolumeRecord, services: tuple[str, ...]
) -> Literal["used", "unused", "waiting", "moving", "gone"]:
    if not record.node:
        return "gone"
    if record.move is not None:
        return "moving"
    node = state.nodes.get(record.node)
    if node is None or node.status == "down":
        return "waiting"
    return "used" if services else "unused"


# -- cluster backups as a passphrase-encrypted file ------------------------------------------------

PASSPHRASE_HEADER = "mill-passphrase"  # noqa: S105
"""Carries the passphrase as percent-encoded UTF-8. It is not in the query, because proxies log
that.
"""
OCTET_STREAM = "application/octet-stream"


async def download_cluster_backup(ctx: RequestContext) -> Response:
    """Return an encrypted backup of the cluster's state, at an index that a quorum
    has confirmed.
    """
    passphrase = _read_passphrase(ctx)
    check_passphrase(passphrase)
    state = await ctx.read_cluster_state()
    backend = ctx.server_dependencies
    async with ctx.server_context.backup_crypto_slot:
        packs = (
            await backend.repositories.pack_for_backup(state, MAX_PACKS_BYTES)
            if backend.repositories
            else {}
        )
        data = await asyncio.to_thread(
            create_backup, state, backend.cluster_key, passphrase, backend.random_bytes, packs
        )
    name = f"{state.cluster}-{state.index}.mill-backup"
    return Response(
        data,
        200,
        {
            "cache-control": "no-store",
            "content-disposition": f'attachment; filename="{name}"',
            "mill-index": str(state.index),
        },
        media_type=OCTET_STREAM,
    )


async def restore_cluster_from_file(ctx: RequestContext) -> Response:
    """Restore an uploaded cluster backup atomically. The cluster must be empty."""
    async with ctx.server_context.backup_crypto_slot:
        cluster_backup = await asyncio.to_thread(decrypt_backup, ctx.body, _read_passphrase(ctx))
    return responses.json_response(await apply_cluster_backup(ctx, cluster_backup))


async def apply_cluster_backup(
    ctx: RequestContext, cluster_backup: DecryptedBackup
) -> ClusterRestoreResponse:
    """Restore a decrypted cluster backup, and return a summary once it is fully applied."""
    backend = ctx.server_dependencies
    if backend.repositories is not None and not restore_conflict_reason(ctx.local_cluster_state):
        cluster_backup = assign_nodes_to_restored_repositories(
            cluster_backup,
            {
                name: await backend.repositories.restore_from_pack(
                    repository, cluster_backup.packs[name]
                )
                for name, repository in cluster_backup.contents.repositories.items()
                if repository.refs
            },
        )
    index, restored = await restore_backup(
        backend.ledger, cluster_backup, backend.cluster_key, backend.random_bytes
    )
    return ClusterRestoreResponse(
        index=index,
        cluster=restored.cluster,
        backup_index=restored.index,
        taken_at=responses.format_rfc3339(restored.time_ms),
        services=tuple(restored.services),
        secrets=tuple(restored.secrets),
        sources=tuple(restored.sources),
        warnings=tuple(
            f"{name} cannot start: its image is not in any backup; {hint}"
            for name, hint in missing_image_hints(backend.ledger.state).items()
        ),
        images_of=tuple(services_awaiting_image_restore(backend.ledger.state)),
    )


def _read_passphrase(ctx: RequestContext) -> str:
    try:
        return unquote(ctx.request.headers.get(PASSPHRASE_HEADER, ""), errors="strict")
    except UnicodeDecodeError:
        raise Unprocessable(
            f"invalid backup passphrase: the header {PASSPHRASE_HEADER} is not percent-encoded "
            "UTF-8",
            hint="percent-encode the UTF-8 bytes of the passphrase, as in a URL",
        ) from None


# -- the backup store: volume backups, and restoring a cluster from it -----------------------------


async def show_backup_store(ctx: RequestContext) -> Response:
    """Return the backup location and the time of the last cluster backup."""
    state = await ctx.read_cluster_state()
    store, cluster_backups = state.store, state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups())
    return responses.json_response(
        BackupStoreResponse(
            index=state.index,
            location=store.location if store else "",
            since=responses.format_optional_timestamp(store.at_ms if store else 0),
            cluster_backup=responses.format_optional_timestamp(
                cluster_backups.newest_snapshot.at_ms if cluster_backups.newest_snapshot else 0
            ),
            failure=cluster_backups.failure
            or state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).failure,
            stale=responses.stale_read_response_field(ctx),
            volumes=tuple(restorable_volumes(state)),
            without_image=tuple(workloads_whose_image_has_no_backup(state)),
        )
    )


async def set_backup_store(ctx: RequestContext) -> Response:
    """Set the backup location and test it from every node. A generated password is included in the
    response.
    """
    body = ctx.decode_body(SetBackupStoreRequest)
    generated_password, warnings = await _backup_operations(ctx).set_backup_location(
        body.location, body.key, body.password
    )
    store = ctx.local_cluster_state.store
    return responses.json_response(
        SetBackupStoreResponse(
            index=ctx.local_cluster_state.index,
            warnings=warnings,
            password=generated_password,
            location=store.location if store else "",
        )
    )


async def show_backup_store_password(ctx: RequestContext) -> Response:
    """Return the backup store's password in plain text. It requires the same rights as a secret."""
    await ctx.read_cluster_state()
    return responses.json_response(
        BackupPasswordResponse(
            index=ctx.local_cluster_state.index,
            password=_backup_operations(ctx).get_backup_password(),
        )
    )


async def unset_backup_store(ctx: RequestContext) -> Response:
    """Unset the backup location, which stops all backups. Existing backups are not deleted."""
    await _backup_operations(ctx).unset_backup_location()
    return responses.json_response(
        DeletedResourceResponse(index=ctx.local_cluster_state.index, name="store")
    )


async def back_up_volume(ctx: RequestContext) -> Response:
    """Back up a volume to the store now."""
    return await _start_backup_job(ctx, "backup")


async def restore_volume(ctx: RequestContext) -> Response:
    """Restore a volume from a backup. Its previous data is retained as a copy."""
    return await _start_backup_job(ctx, "restore")


async def verify_volume_backup(ctx: RequestContext) -> Response:
    """Verify a backup by restoring it to a temporary location."""
    return await _start_backup_job(ctx, "verify")


async def restore_cluster_from_store(ctx: RequestContext) -> Response:
    """Restore services, secrets and sources from the backup store into an empty cluster."""
    async with ctx.server_context.backup_crypto_slot:
        data, password = await _backup_operations(ctx).fetch_cluster_backup(
            ctx.get_str_query_param("at"), ctx.get_str_query_param("cluster")
        )
        cluster_backup = await asyncio.to_thread(decrypt_backup, data, password)
    return responses.json_response(await apply_cluster_backup(ctx, cluster_backup))


async def _start_backup_job(ctx: RequestContext, kind: BackupJobKind) -> Response:
    """Start a backup, restore or verify job and stream its progress. Validation errors precede the
    stream.
    """
    volume, operations = ctx.path_param("name"), _backup_operations(ctx)
    job = await operations.start_job(
        kind,
        volume,
        ctx.get_str_query_param("at"),
        idempotent_request_id(ctx).partition("\n")[0],
        ctx.caller_name,
        ctx.get_str_query_param("from") if "from" in ctx.query else None,
    )
    return responses.job_progress_stream_response(ctx, operations.follow_job(volume, job))


def _volume_operations(ctx: RequestContext) -> VolumeOperations:
    return require_leader_only_component(ctx.server_dependencies.volumes())


def _backup_operations(ctx: RequestContext) -> BackupOperations:
    return require_leader_only_component(ctx.server_dependencies.backups())


_BACKUP_ID_PARAM = QueryParam("at", "ID or ID prefix of a backup (default: the newest)")

CALLS = (
    Endpoint(
        "GET",
        "/v1/volumes",
        list_volumes,
        "List volumes with their nodes and usage",
        role="read",
        served_by="lead",
        response_type=VolumeList,
    ),
    Endpoint(
        "GET",
        "/v1/volumes/{name}",
        show_volume,
        "Get a volume with its copies and backups",
        role="read",
        served_by="lead",
        response_type=VolumeResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/volumes/{name}",
        delete_volume,
        "Delete a volume's data, or an old copy by its directory name",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
        query=(
            QueryParam(
                "lost",
                "Mark the data on a lost node as lost; services that use the volume "
                "start with an empty one",
                "flag",
            ),
        ),
    ),
    Endpoint(
        "POST",
        "/v1/volumes/{name}/keep",
        keep_orphaned_data_as_volume,
        "Create a volume from data that a container wrote outside any volume",
        role="admin",
        served_by="lead",
        response_type=AdoptedVolumeResponse,
        query=(QueryParam("as", "Name of the volume (default: the service's own volume)"),),
    ),
    Endpoint(
        "POST",
        "/v1/volumes/{name}/move",
        move_volume,
        "Move a volume to another node",
        role="admin",
        served_by="lead",
        streams="move",
        query=(QueryParam("to", "Target node (default: any node with enough capacity)"),),
    ),
    Endpoint(
        "GET",
        "/v1/backup",
        download_cluster_backup,
        "Download a cluster backup, encrypted with the Mill-Passphrase header",
        role="admin",
        right="secrets",
        served_by="read",
        download_media_type=OCTET_STREAM,
        headers=((PASSPHRASE_HEADER, "Passphrase that encrypts the backup, percent-encoded"),),
    ),
    Endpoint(
        "POST",
        "/v1/restore",
        restore_cluster_from_file,
        "Restore a backup file into an empty cluster; its sources are suspended",
        role="admin",
        served_by="lead",
        response_type=ClusterRestoreResponse,
        upload_media_type=OCTET_STREAM,
        max_body_bytes=MAX_FILE_BYTES,
        headers=((PASSPHRASE_HEADER, "Passphrase that decrypts the backup, percent-encoded"),),
    ),
    Endpoint(
        "GET",
        "/v1/store",
        show_backup_store,
        "Get the backup location",
        role="read",
        served_by="read",
        response_type=BackupStoreResponse,
    ),
    Endpoint(
        "PUT",
        "/v1/store",
        set_backup_store,
        "Set the backup location",
        role="admin",
        right="secrets",
        served_by="lead",
        body_type=SetBackupStoreRequest,
        response_type=SetBackupStoreResponse,
    ),
    Endpoint(
        "GET",
        "/v1/store/password",
        show_backup_store_password,
        "Read the password that encrypts the backups",
        right="secrets",
        role="admin",
        served_by="lead",
        response_type=BackupPasswordResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/store",
        unset_backup_store,
        "Unset the backup location",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
    ),
    Endpoint(
        "POST",
        "/v1/store/restore",
        restore_cluster_from_store,
        "Restore a cluster backup from the backup store into an empty cluster",
        role="admin",
        served_by="lead",
        response_type=ClusterRestoreResponse,
        query=(
            _BACKUP_ID_PARAM,
            QueryParam(
                "cluster", "Name of the cluster to restore; optional if the store has only one"
            ),
        ),
    ),
    Endpoint(
        "POST",
        "/v1/volumes/{name}/backup",
        back_up_volume,
        "Back up a volume now",
        role="admin",
        served_by="lead",
        streams="backup",
    ),
    Endpoint(
        "POST",
        "/v1/volumes/{name}/restore",
        restore_volume,
        "Restore a volume from a backup",
        role="admin",
        served_by="lead",
        streams="backup",
        query=(
            _BACKUP_ID_PARAM,
            QueryParam("from", "Another volume whose backup to restore; that volume is unchanged"),
        ),
    ),
    Endpoint(
        "POST",
        "/v1/volumes/{name}/verify",
        verify_volume_backup,
        "Verify a backup by restoring it to a temporary location",
        role="admin",
        served_by="lead",
        streams="backup",
        query=(_BACKUP_ID_PARAM,),
    ),
)
