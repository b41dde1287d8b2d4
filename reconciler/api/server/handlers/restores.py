"""Handlers that restore a cluster from a backup."""

from __future__ import annotations

import asyncio
import hmac

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.calls import backups as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext, require_leader_only_component
from reconciler.api.server.views.rebuilds import build_rebuild_response
from reconciler.api.types.rebuilds import RebuildRequest, RebuildResponse
from reconciler.api.types.volumes import ClusterRestoreResponse, FinishRestoreResponse
from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.executor.leader.cluster_backup import (
    FROM_FILE,
    DecryptedBackup,
    check_cluster_is_empty,
    decrypt_backup,
    restore_backup,
    restore_repositories,
)
from reconciler.executor.leader.cluster_rebuild import explain_unreadable_backup
from reconciler.executor.leader.volumes.backup_job_client import BackupJobFailedError
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.fsm.backup_contents import BackupContents
from reconciler.fsm.cluster_restore import (
    ClusterRestore,
    describe_empty_repositories,
    describe_missing_settings,
    list_restored_tokens,
)
from reconciler.fsm.commands import (
    BeginDrill,
    FinishRestore,
    RequestVolumeRestores,
    RevokeToken,
    SetBackupStore,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupStore
from reconciler.plan.backups.images import missing_image_hints, services_awaiting_image_restore
from reconciler.plan.volume_recovery import list_volume_outcomes


async def restore_cluster_from_file(
    ctx: RequestContext, call: calls.RestoreClusterFromFile
) -> ClusterRestoreResponse:
    """Restore an uploaded cluster backup atomically. The cluster must be empty."""
    async with ctx.server_context.backup_crypto_slot:
        backup = await asyncio.to_thread(decrypt_backup, call.body, call.passphrase)
    return _summarize_restore(ctx, *await _load_backup(ctx, backup, FROM_FILE))


async def restore_cluster_from_store(
    ctx: RequestContext, call: calls.RestoreClusterFromStore
) -> ClusterRestoreResponse:
    """Restore the settings of a cluster from the backup store into an empty cluster."""
    operations = require_leader_only_component(ctx.server_dependencies.backups())
    async with ctx.server_context.backup_crypto_slot:
        backup, origin = await operations.fetch_cluster_backup(
            ctx.local_cluster_state.store, call.at, call.cluster
        )
    if call.no_tokens:
        origin = _without_tokens(origin)
    return _summarize_restore(ctx, *await _load_backup(ctx, backup, origin))


async def finish_restore(ctx: RequestContext, _call: calls.FinishRestore) -> FinishRestoreResponse:
    """End the pause of a restored cluster. Repeating it changes nothing."""
    restore = (await ctx.read_cluster_state()).restore
    if restore is None:
        raise Conflict(
            "cannot finish the restore: this cluster was not restored from a backup",
            hint="restore it first; see: mill restore --help",
        )
    if not restore.finished_ms:
        await ctx.server_dependencies.ledger.propose_command(FinishRestore(by=ctx.caller_name))
    state = ctx.local_cluster_state
    return FinishRestoreResponse(
        index=state.index,
        cluster=restore.cluster,
        suspended_sources=tuple(
            name for name, source in sorted(state.sources.items()) if source.is_suspended
        ),
    )


async def rebuild_cluster(ctx: RequestContext, call: calls.RebuildCluster) -> RebuildResponse:
    """Load a backup from a store into an empty cluster, whose loops then restore the rest.

    If that has already happened, apply the request's options, retry the volumes that failed, and
    report the progress.
    """
    body = call.body
    backend = ctx.server_dependencies
    operations = require_leader_only_component(backend.backups())
    if not body.password:
        raise Unprocessable("the backup password is empty", hint="pass --password-file FILE")
    store = operations.describe_store(body.location, body.key, body.password)
    async with ctx.server_context.backup_crypto_slot:
        state = await backend.ledger.read_linearizable()
        if state.drill and not body.drill:
            raise Conflict(
                "cannot rebuild this cluster: it is a drill",
                hint="create a new cluster for a real recovery, or pass --drill",
            )
        if _is_same_rebuild(state, body):
            return await _resume_rebuild(ctx, operations, store, body)
        check_cluster_is_empty(state)
        backup, origin = await _read_backup(operations, store, body)
        if _count_ready_nodes(state) < body.wait_nodes:
            return RebuildResponse(
                index=state.index,
                phase="nodes",
                cluster=backup.contents.cluster,
                backup=origin.snapshot,
                taken_at=responses.format_rfc3339(backup.contents.time_ms),
                drill=body.drill,
            )
        if body.drill and not state.drill:
            await backend.ledger.propose_command(BeginDrill())
        origin = replace(_without_tokens(origin) if body.no_tokens else origin, is_rebuild=True)
        await _load_backup(ctx, backup, origin, store)
    return build_rebuild_response(ctx, ctx.local_cluster_state, operations.job_progress)


async def show_rebuild(ctx: RequestContext, _call: calls.ShowRebuild) -> RebuildResponse:
    """Return the progress or the result of the cluster's rebuild."""
    state = await ctx.read_cluster_state()
    if state.restore is None or not state.restore.is_rebuild:
        raise NotFound(
            "this cluster was not rebuilt from a backup store",
            hint="rebuild an empty cluster with: mill restore --from LOCATION",
        )
    operations = require_leader_only_component(ctx.server_dependencies.backups())
    return build_rebuild_response(ctx, state, operations.job_progress)


def _is_same_rebuild(state: State, request: RebuildRequest) -> bool:
    """Return True if the cluster was rebuilt from the backup that this request selects."""
    restore = state.restore
    return (
        restore is not None
        and restore.is_rebuild
        and state.drill == request.drill
        and state.store is not None
        and (
            restore.lineage.startswith(request.cluster)
            or request.cluster.removeprefix(f"{restore.cluster}-") in state.backup_writer
        )
        and restore.snapshot.startswith(request.at.strip().lower()[: len(restore.snapshot)])
    )


def _count_ready_nodes(state: State) -> int:
    return sum(node.status == "ready" for node in state.nodes.values())


async def _resume_rebuild(
    ctx: RequestContext, operations: BackupOperations, store: BackupStore, request: RebuildRequest
) -> RebuildResponse:
    """Apply the options of a repeated request, and retry the volumes that failed."""
    ledger = ctx.server_dependencies.ledger
    state = ctx.local_cluster_state
    assert state.restore is not None
    assert state.store is not None
    is_moved = store.location != state.store.location
    if (
        is_moved
        and state.restore.finished_ms
        and not any(r.is_held for r in state.volumes.values())
    ):
        check_cluster_is_empty(state)  # a typing mistake must not redirect a cluster's backups
    if not hmac.compare_digest(
        request.password.encode(), operations.get_backup_password().encode()
    ):
        raise explain_unreadable_backup("wrong-password", "", store.location)
    if is_moved or (request.key and request.key != operations.get_store_key()):
        store = replace(store, key=store.key or state.store.key)
        # A successful read shows that this is the right store, and that it accepts the key.
        await _read_backup(operations, store, replace(request, at=state.restore.snapshot))
        await ledger.propose_command(
            SetBackupStore(replace(store, returned_ms=state.store.returned_ms))
        )
    for token in state.restore.tokens if request.no_tokens else ():
        if token in ctx.local_cluster_state.tokens:
            await ledger.propose_command(RevokeToken(token))
    if _count_ready_nodes(state) < request.wait_nodes:
        response = build_rebuild_response(ctx, ctx.local_cluster_state, operations.job_progress)
        return replace(response, phase="nodes", success=False)
    await _retry_failed_volumes(ctx, ctx.local_cluster_state)
    return build_rebuild_response(ctx, ctx.local_cluster_state, operations.job_progress)


async def _retry_failed_volumes(ctx: RequestContext, state: State) -> None:
    failed = tuple(item.volume for item in list_volume_outcomes(state) if item.status == "failed")
    if failed:
        await ctx.server_dependencies.ledger.propose_command(
            RequestVolumeRestores(names=failed, by=ctx.caller_name)
        )


async def _read_backup(
    operations: BackupOperations, store: BackupStore, request: RebuildRequest
) -> tuple[DecryptedBackup, ClusterRestore]:
    try:
        return await operations.fetch_cluster_backup(store, request.at, request.cluster)
    except BackupJobFailedError as error:
        raise explain_unreadable_backup(error.cause_type, error.what, store.location) from error
    except Unprocessable as error:  # the backup is damaged, or a newer version wrote it
        raise explain_unreadable_backup(
            "", f"{error.what}; {error.hint}", store.location
        ) from error


def _without_tokens(origin: ClusterRestore) -> ClusterRestore:
    return replace(origin, tokens_omitted="--no-tokens was given")


async def _load_backup(
    ctx: RequestContext,
    backup: DecryptedBackup,
    origin: ClusterRestore,
    store: BackupStore | None = None,
) -> tuple[int, BackupContents]:
    """Restore the hosted repositories of a backup, and then load its state."""
    backend = ctx.server_dependencies
    check_cluster_is_empty(ctx.local_cluster_state)
    if backend.repositories is not None:
        backup = await restore_repositories(backup, backend.repositories)
    return await restore_backup(
        backend.ledger, backup, backend.cluster_key, backend.random_bytes, origin, store
    )


def _summarize_restore(
    ctx: RequestContext, index: int, restored: BackupContents
) -> ClusterRestoreResponse:
    state = ctx.local_cluster_state
    assert state.restore is not None, "it was just loaded"
    return ClusterRestoreResponse(
        index=index,
        cluster=restored.cluster,
        backup_index=restored.index,
        taken_at=responses.format_rfc3339(restored.time_ms),
        services=tuple(restored.services),
        secrets=tuple(restored.secrets),
        sources=tuple(restored.sources),
        warnings=(
            *describe_missing_settings(state.restore),
            *describe_empty_repositories(state.restore),
            *(
                f"{name} cannot start: its image is not in any backup; {hint}"
                for name, hint in missing_image_hints(state).items()
            ),
        ),
        images_of=tuple(services_awaiting_image_restore(state)),
        tokens=list_restored_tokens(state) or UNSET,
    )


CALLS = bind(
    calls.RestoreClusterFromFile.handled_by(restore_cluster_from_file),
    calls.RestoreClusterFromStore.handled_by(restore_cluster_from_store),
    calls.FinishRestore.handled_by(finish_restore),
    calls.RebuildCluster.handled_by(rebuild_cluster),
    calls.ShowRebuild.handled_by(show_rebuild),
)
