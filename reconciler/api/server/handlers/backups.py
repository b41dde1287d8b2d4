"""Handlers for cluster backups, the backup store and volume backups."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing

from starlette.responses import Response

from reconciler.api.calls import backups as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import (
    RequestContext,
    idempotent_request_id,
    require_leader_only_component,
)
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.volumes import (
    BackupPasswordResponse,
    BackupStoreResponse,
    SetBackupStoreResponse,
    VolumeBackupRow,
)
from reconciler.errors import Unprocessable
from reconciler.executor.leader.cluster_backup import MAGIC, check_passphrase, export_backup
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.recovery_operations import RecoveryOperations
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupJobKind,
    VolumeBackups,
)
from reconciler.plan.backups.images import workloads_whose_image_has_no_backup
from reconciler.plan.backups.policies import restorable_volumes

FIRST_BYTE_DELAY_S, KEEP_ALIVE_INTERVAL_S = 5.0, 30.0


async def download_cluster_backup(
    ctx: RequestContext, call: calls.DownloadClusterBackup
) -> Response:
    """Return an encrypted backup of the cluster's state, at an index that a quorum
    has confirmed.
    """
    passphrase = call.passphrase
    check_passphrase(passphrase)
    state = await ctx.read_cluster_state()
    backend = ctx.server_dependencies

    async def export() -> tuple[bytes, AsyncGenerator[bytes]]:
        async with ctx.server_context.backup_crypto_slot:
            return await export_backup(
                state, backend.repositories, backend.cluster_key, passphrase, backend.random_bytes
            )

    stream = _stream_backup(export())
    await anext(stream)
    name = f"{state.cluster}-{state.index}.mill-backup"
    return responses.ClosingStreamingResponse(
        stream,
        200,
        {
            "cache-control": "no-store",
            "content-disposition": f'attachment; filename="{name}"',
            "mill-index": str(state.index),
            "content-type": call.route.download_media_type,
        },
    )


async def _stream_backup(
    export: Awaitable[tuple[bytes, AsyncGenerator[bytes]]],
) -> AsyncGenerator[bytes]:
    """Yield nothing once the response must begin, and then the backup. Early errors come first.

    Verifying a large repository takes longer than clients wait, so the file's fixed first bytes
    keep the response alive.
    """
    task = asyncio.ensure_future(export)
    try:
        await asyncio.wait({task}, timeout=FIRST_BYTE_DELAY_S)
        if task.done():
            task.result()
        yield b""
        for position in range(len(MAGIC)):
            yield MAGIC[position : position + 1]
            await asyncio.wait({task}, timeout=KEEP_ALIVE_INTERVAL_S)
        data, packs = await task
        yield data[len(MAGIC) :]
        async with aclosing(packs):
            async for chunk in packs:
                yield chunk
    finally:
        task.cancel()


# -- the backup store and volume backups -----------------------------------------------------------


async def show_backup_store(
    ctx: RequestContext, _call: calls.ShowBackupStore
) -> BackupStoreResponse:
    """Return the backup location and the time of the last cluster backup."""
    state = await ctx.read_cluster_state()
    store = state.store
    cluster_backups = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups())
    return BackupStoreResponse(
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
        held=tuple(name for name, record in sorted(state.volumes.items()) if record.is_held),
        cluster_backups=tuple(
            VolumeBackupRow(id=item.id, at=responses.format_rfc3339(item.at_ms), bytes=item.bytes)
            for item in cluster_backups.snapshots
        ),
        without_image=tuple(workloads_whose_image_has_no_backup(state)),
    )


async def set_backup_store(
    ctx: RequestContext, call: calls.SetBackupStore
) -> SetBackupStoreResponse:
    """Set the backup location and test it from every node. A generated password is included in the
    response.
    """
    body = call.body
    generated_password, warnings = await _backup_operations(ctx).set_backup_location(
        body.location, body.key, body.password, is_dry_run=ctx.is_dry_run
    )
    store = ctx.local_cluster_state.store
    return SetBackupStoreResponse(
        index=ctx.local_cluster_state.index,
        warnings=warnings,
        password=generated_password,
        location=store.location if store else "",
    )


async def show_backup_store_password(
    ctx: RequestContext, _call: calls.ShowBackupStorePassword
) -> BackupPasswordResponse:
    """Return the backup store's password in plain text. It requires the same rights as a secret."""
    await ctx.read_cluster_state()
    return BackupPasswordResponse(
        index=ctx.local_cluster_state.index,
        password=_backup_operations(ctx).get_backup_password(),
    )


async def unset_backup_store(
    ctx: RequestContext, _call: calls.UnsetBackupStore
) -> DeletedResourceResponse:
    """Unset the backup location, which stops all backups. Existing backups are not deleted."""
    await _backup_operations(ctx).unset_backup_location()
    return DeletedResourceResponse(index=ctx.local_cluster_state.index, name="store")


async def back_up_volume(ctx: RequestContext, call: calls.BackUpVolume) -> Response:
    """Back up a volume to the store now."""
    return await _start_backup_job(ctx, "backup", call.name)


async def restore_volume(ctx: RequestContext, call: calls.RestoreVolume) -> Response:
    """Restore a volume from a backup. Its previous data is retained as a copy."""
    if call.allow_unsafe not in ("", call.name):
        raise Unprocessable(
            f"cannot restore {call.name[:64]}: --allow-unsafe names another volume",
            hint="name the volume that is restored",
        )
    return await _start_backup_job(
        ctx, "restore", call.name, call.at, call.from_, allows_unsafe=bool(call.allow_unsafe)
    )


async def restore_lost_volume(ctx: RequestContext, call: calls.RestoreLostVolume) -> Response:
    """Mark a volume as lost and restore it. Validation errors precede the stream."""
    volumes = require_leader_only_component(ctx.server_dependencies.volumes())
    steps = RecoveryOperations(_backup_operations(ctx)).restore_lost(
        call.name, volumes.is_data_missing(call.name), _job_request_id(ctx), ctx.caller_name
    )
    return responses.job_progress_stream_response(ctx, steps, await anext(steps))


async def restore_all_volumes(ctx: RequestContext, _call: calls.RestoreAllVolumes) -> Response:
    """Restore all held volumes. Validation errors precede the stream."""
    steps = await RecoveryOperations(_backup_operations(ctx)).restore_all(
        _job_request_id(ctx), ctx.caller_name
    )
    return responses.job_progress_stream_response(ctx, steps)


async def verify_volume_backup(ctx: RequestContext, call: calls.VerifyVolumeBackup) -> Response:
    """Verify a backup by restoring it to a temporary location."""
    return await _start_backup_job(ctx, "verify", call.name, call.at)


async def _start_backup_job(
    ctx: RequestContext,
    kind: BackupJobKind,
    volume: str,
    backup_id: str = "",
    from_volume: str | None = None,
    *,
    allows_unsafe: bool = False,
) -> Response:
    """Start a backup, restore or verify job and stream its progress. Validation errors precede the
    stream.
    """
    operations = _backup_operations(ctx)
    job = await operations.start_job(
        kind,
        volume,
        backup_id,
        _job_request_id(ctx),
        ctx.caller_name,
        from_volume,
        allows_unsafe=allows_unsafe,
    )
    return responses.job_progress_stream_response(ctx, operations.follow_job(volume, job))


def _job_request_id(ctx: RequestContext) -> str:
    return idempotent_request_id(ctx).partition("\n")[0]


def _backup_operations(ctx: RequestContext) -> BackupOperations:
    return require_leader_only_component(ctx.server_dependencies.backups())


CALLS = bind(
    calls.DownloadClusterBackup.handled_by(download_cluster_backup),
    calls.ShowBackupStore.handled_by(show_backup_store),
    calls.SetBackupStore.handled_by(set_backup_store),
    calls.ShowBackupStorePassword.handled_by(show_backup_store_password),
    calls.UnsetBackupStore.handled_by(unset_backup_store),
    calls.BackUpVolume.handled_by(back_up_volume),
    calls.RestoreVolume.handled_by(restore_volume),
    calls.RestoreLostVolume.handled_by(restore_lost_volume),
    calls.RestoreAllVolumes.handled_by(restore_all_volumes),
    calls.VerifyVolumeBackup.handled_by(verify_volume_backup),
)
