"""Handlers that restore a cluster from a backup."""

from __future__ import annotations

import asyncio

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.calls import backups as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext, require_leader_only_component
from reconciler.api.types.volumes import ClusterRestoreResponse, FinishRestoreResponse
from reconciler.errors import Conflict
from reconciler.executor.leader.cluster_backup import (
    FROM_FILE,
    DecryptedBackup,
    assign_nodes_to_restored_repositories,
    check_cluster_is_empty,
    decrypt_backup,
    restore_backup,
)
from reconciler.fsm.backup_contents import BackupContents
from reconciler.fsm.cluster_restore import (
    ClusterRestore,
    describe_missing_settings,
    list_restored_tokens,
)
from reconciler.fsm.commands import FinishRestore
from reconciler.plan.backups import missing_image_hints, services_awaiting_image_restore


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


def _without_tokens(origin: ClusterRestore) -> ClusterRestore:
    return replace(origin, tokens_omitted="--no-tokens was given")


async def _load_backup(
    ctx: RequestContext, backup: DecryptedBackup, origin: ClusterRestore
) -> tuple[int, BackupContents]:
    """Restore the hosted repositories of a backup, and then load its state."""
    backend = ctx.server_dependencies
    check_cluster_is_empty(ctx.local_cluster_state)
    if backend.repositories is not None:
        nodes = {
            name: await backend.repositories.restore_from_pack(repository, backup.packs[name])
            for name, repository in backup.contents.repositories.items()
            if repository.refs
        }
        backup = assign_nodes_to_restored_repositories(backup, nodes)
    return await restore_backup(
        backend.ledger, backup, backend.cluster_key, backend.random_bytes, origin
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
)
