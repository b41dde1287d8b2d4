"""Handlers that list, move and delete volumes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec
from msgspec import UNSET
from starlette.responses import Response

from reconciler.api.calls import volumes as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import (
    RequestContext,
    find_idempotent_request_result,
    idempotent_request_id,
    require_leader_only_component,
)
from reconciler.api.server.project_filter import make_leftover_filter
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.volume_work import CancelledVolumeWorkResponse
from reconciler.api.types.volumes import (
    AdoptedVolumeResponse,
    BackupUpgradeRow,
    OrphanedVolumeDataRow,
    VolumeBackupRow,
    VolumeCopyRow,
    VolumeJobRow,
    VolumeList,
    VolumeResponse,
    VolumeRestoreRow,
    VolumeRow,
)
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.executor.leader.volumes.rescue_advice import find_expiry_ms, list_rescues
from reconciler.executor.leader.volumes.rescue_operations import RescueOperations
from reconciler.executor.leader.volumes.restore_from_other_volume import (
    warn_about_work_on_copied_data,
)
from reconciler.executor.leader.volumes.volume_work import cancel_work
from reconciler.executor.rpc.messages import OrphanedVolumeReport
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups, VolumeRecord, persistent_volumes
from reconciler.plan.backups.needs import mounts_by_volume, needs_backup
from reconciler.plan.backups.policies import find_nightly_backups
from reconciler.plan.backups.restore_warnings import (
    warn_about_restored_data,
    warn_about_secrets_newer_than_backup,
)
from reconciler.plan.backups.schedule import find_next_backup_ms
from reconciler.plan.backups.unprotected_volumes import estimate_loss_of_node
from reconciler.plan.backups.verification import (
    find_backup_kept_beyond_limit,
    find_newest_verified_backup,
    find_verification_problem,
    judge_backup,
)
from reconciler.plan.data.upgrades import find_upgrades_by_backup
from reconciler.plan.first_starts import is_volume_in_deploy
from reconciler.plan.volume_recovery import describe_holds
from reconciler.plan.volumes import (
    advise_on_volume_of_down_node,
    requested_volume_size,
    volume_not_found_error,
)
from reconciler.util.containment import map_contained


async def list_volumes(ctx: RequestContext, call: calls.ListVolumes) -> VolumeList:
    """List all volumes by name, and the data that containers left outside volumes."""
    state = await ctx.read_cluster_state()
    operations = ctx.server_dependencies.volumes()
    is_listed = make_leftover_filter(state, call.project)
    holds = describe_holds(state)
    return VolumeList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        volumes=map_contained(
            "volume",
            (
                name
                for name in sorted(state.volumes)
                if call.project in ("", state.volumes[name].project)
            ),
            lambda name: _build_volume_row(
                state,
                state.volumes[name],
                operations,
                holds,
                ctx.server_dependencies.clock.wall_ms(),
            ),
        ),
        left=tuple(row for row in _iter_orphan_rows(state, operations) if is_listed(row.service)),
    )


def _iter_orphan_rows(
    state: State, operations: VolumeOperations | None
) -> Iterator[OrphanedVolumeDataRow]:
    if operations is None:
        return
    entries: list[tuple[str, OrphanedVolumeReport | Rescue]] = [*operations.list_orphaned_data()]
    rescues = list_rescues(operations.loop.agents)
    entries += [(node, rescue) for rescue, node in rescues.items() if not rescue.failure]
    for node, data in entries:
        expiry_ms = find_expiry_ms(data, state.live_spec(data.service))
        yield OrphanedVolumeDataRow(
            id=data.id,
            service=data.service,
            path=data.path,
            node=node,
            bytes=data.bytes,
            until=responses.format_optional_timestamp(expiry_ms) or "",
            rescue=isinstance(data, Rescue),
        )


async def show_volume(ctx: RequestContext, call: calls.ShowVolume) -> VolumeResponse:
    """Return a volume with its backups, even if only the backups remain."""
    state = await ctx.read_cluster_state()
    name = call.name
    backups = state.backups.get(name)
    record = state.volumes.get(name) or (VolumeRecord(name=name) if backups and name else None)
    if record is None:
        raise volume_not_found_error(state, name)
    backups = backups or VolumeBackups()
    job = backups.job or backups.last
    node = state.nodes.get(record.node)
    return VolumeResponse(
        **msgspec.structs.asdict(
            _build_volume_row(
                state,
                record,
                ctx.server_dependencies.volumes(),
                describe_holds(state),
                ctx.server_dependencies.clock.wall_ms(),
            )
        ),
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        backup_failure=backups.failure,
        progress=_describe_job(ctx, backups),
        job=VolumeJobRow(
            kind=job.kind,
            since=responses.format_rfc3339(job.since_ms),
            ended=responses.format_optional_timestamp(job.ended_ms),
            error=job.error,
        )
        if job
        else UNSET,
        restore=_build_restore_row(record, backups) or UNSET,
        reachable_node_hint=advise_on_volume_of_down_node(name, node)
        if node and node.reached_by
        else UNSET,
        restore_warnings=(
            *warn_about_secrets_newer_than_backup(state, name),
            *warn_about_restored_data(state, name),
        ),
        copy_warning=warn_about_work_on_copied_data(state, name, call.restore_from) or UNSET,
        backups=tuple(_iter_backup_rows(state, name, backups)),
    )


def _build_restore_row(record: VolumeRecord, backups: VolumeBackups) -> VolumeRestoreRow | None:
    """Describe the last restore of a backup, unless its data has since been replaced."""
    restore = backups.restores[-1] if backups.restores else None
    copies = [copy for copy in record.copies if copy.reason in ("replaced", "lost")]
    if restore is None or any(copy.since_ms > restore.at_ms for copy in copies):
        return None
    return VolumeRestoreRow(
        backup=next((item.id for item in backups.snapshots if item.at_ms == restore.taken_ms), ""),
        taken_at=responses.format_optional_timestamp(restore.taken_ms),
        kept_copy=next((copy.folder for copy in copies if copy.since_ms == restore.at_ms), ""),
    )


def _iter_backup_rows(state: State, name: str, backups: VolumeBackups) -> Iterator[VolumeBackupRow]:
    upgrades = find_upgrades_by_backup(state, name)
    for snapshot in backups.snapshots:
        tested = responses.format_optional_timestamp(snapshot.verified_ms)
        is_readable = judge_backup(snapshot) == "readable"
        yield VolumeBackupRow(
            id=snapshot.id,
            at=responses.format_optional_timestamp(snapshot.at_ms),
            bytes=snapshot.bytes,
            verified=None if is_readable else tested,
            readable=tested if is_readable else None,
            fault="it is missing from the store"
            if snapshot.id in backups.missing
            else snapshot.fault,
            other_lineage=snapshot.is_other_lineage,
            unpaused=snapshot.is_unpaused,
            restore_warnings=(
                *warn_about_secrets_newer_than_backup(state, name, snapshot.id),
                *warn_about_restored_data(state, name, snapshot.id),
            ),
            upgrades=tuple(
                BackupUpgradeRow(service, record.old_image, dict(record.revisions)[service].number)
                for service, record in sorted(upgrades.get(snapshot.id, {}).items())
            ),
        )


def _describe_job(ctx: RequestContext, backups: VolumeBackups) -> str:
    if backups.job is None:
        return ""
    operations = ctx.server_dependencies.backups()
    step = operations.job_progress(backups.job.id) if operations else ""
    return f"{backups.job.kind} on {backups.job.node}: {step or 'in progress'}"


async def delete_volume(ctx: RequestContext, call: calls.DeleteVolume) -> DeletedResourceResponse:
    """Permanently delete a volume's data. Raises Conflict, naming its users, if it is in use."""
    name = call.name
    request = idempotent_request_id(ctx)
    if find_idempotent_request_result(ctx, request) is None:
        operations = _volume_operations(ctx)
        rescues = RescueOperations(operations)
        if not call.lost and (rescue := rescues.find(name)):
            await rescues.delete(rescue)
        elif call.lost:
            await operations.mark_data_as_lost(name, request, ctx.caller_name, is_empty=call.empty)
        else:
            await operations.delete(name, request)
    return DeletedResourceResponse(index=ctx.local_cluster_state.index, name=name)


async def keep_orphaned_data_as_volume(
    ctx: RequestContext, call: calls.KeepOrphanedData
) -> AdoptedVolumeResponse:
    """Turn the data that a container left outside any volume into a volume, or add it to one."""
    rescues = RescueOperations(_volume_operations(ctx))
    if selected := rescues.select(call.name):
        service = selected[0].service
        outcome = await rescues.keep(selected, call.as_, by_id=call.name != service)
        return AdoptedVolumeResponse(
            index=ctx.local_cluster_state.index,
            name=outcome.volume,
            node=outcome.node,
            service=service,
            line="",
            added=outcome.added,
            conflicts=tuple(outcome.conflicts),
            notes=tuple(outcome.notes),
            remaining=tuple(rescue.id for rescue in rescues.list_remaining(service)),
        )
    orphan, name, node = await _volume_operations(ctx).adopt_orphaned_data(call.name, call.as_)
    is_declared = any(
        (volume.name, volume.path) == (name, orphan.path)
        for volume in persistent_volumes(ctx.local_cluster_state.live_spec(orphan.service))
    )
    return AdoptedVolumeResponse(
        index=ctx.local_cluster_state.index,
        name=name,
        node=node,
        service=orphan.service,
        line="" if is_declared else f'volume "{name}" {{ path = "{orphan.path}"; size = "5Gi" }}',
        remaining=tuple(rescue.id for rescue in rescues.list_remaining(orphan.service)),
    )


async def move_volume(ctx: RequestContext, call: calls.MoveVolume) -> Response:
    """Move a volume and its services to another node. Validation errors are raised before the
    stream starts.
    """
    steps = _volume_operations(ctx).move(call.name, call.to, is_reconnect=bool(call.reconnect))
    return responses.job_progress_stream_response(ctx, steps, await anext(aiter(steps)))


async def cancel_volume_work(
    ctx: RequestContext, call: calls.CancelVolumeWork
) -> CancelledVolumeWorkResponse:
    """Cancel a volume's backup, verification, restore or move, unless it has switched."""
    result = await cancel_work(
        require_leader_only_component(ctx.server_dependencies.backups()),
        _volume_operations(ctx).loop,
        call.name,
        ctx.caller_name,
        idempotent_request_id(ctx),
    )
    return CancelledVolumeWorkResponse(
        index=ctx.local_cluster_state.index, name=call.name, result=result
    )


def _build_volume_row(
    state: State,
    record: VolumeRecord,
    operations: VolumeOperations | None,
    holds: dict[str, str],
    now_ms: int,
) -> VolumeRow:
    agent = operations.loop.agents.get(record.node) if operations else None
    space = agent.heartbeat.space if agent and agent.connected else None
    used = dict(space.used).get(record.folder, -1) if space else -1
    copy_progress = operations.loop.copy_progress.get(record.name) if operations else None
    backups = state.backups.get(record.name, VolumeBackups())
    services = tuple(services_using_volumes(state, [record.name]))
    mounts = mounts_by_volume(state).get(record.name, [])
    loss = estimate_loss_of_node(state, record)
    verification = find_verification_problem(state, record.name)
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
        spared_backup=find_backup_kept_beyond_limit(state, record.name) or UNSET,
        missing_backups=backups.missing or UNSET,
        tried=bool(verified := find_newest_verified_backup(backups)),
        readable=verified != find_newest_verified_backup(backups, or_readable=True),
        next_backup=responses.format_optional_timestamp(
            find_next_backup_ms(state, record.name, now_ms)
        ),
        verification_failure=verification.failure,
        verification_not_run=verification.not_run,
        scheduled=any(item.backup and item.backup.schedule for item in mounts)
        or record.name in find_nightly_backups(state),
        needs_backup=needs_backup(record, mounts),
        held=holds.get(record.name, ""),
        total_loss=loss.total_reason,
        protected_until=responses.format_optional_timestamp(loss.protected_until_ms),
        preview=record.preview or UNSET,
        copies=tuple(
            VolumeCopyRow(
                node=item.node,
                folder=item.folder,
                why=item.reason,
                since=responses.format_optional_timestamp(item.since_ms),
                goes=item.reason in ("moved", "partial", "deleted"),
            )
            for item in record.copies
        ),
    )


def _volume_status(
    state: State, record: VolumeRecord, services: tuple[str, ...]
) -> Literal["used", "unused", "waiting", "moving", "gone"]:
    if not record.node:
        return "waiting" if record.is_held else "gone"
    if record.move is not None:
        return "moving"
    node = state.nodes.get(record.node)
    if node is None or node.status == "down":
        return "waiting"
    return "used" if services or is_volume_in_deploy(state, record.name) else "unused"


def _volume_operations(ctx: RequestContext) -> VolumeOperations:
    return require_leader_only_component(ctx.server_dependencies.volumes())


CALLS = bind(
    calls.ListVolumes.handled_by(list_volumes),
    calls.ShowVolume.handled_by(show_volume),
    calls.DeleteVolume.handled_by(delete_volume),
    calls.KeepOrphanedData.handled_by(keep_orphaned_data_as_volume),
    calls.MoveVolume.handled_by(move_volume),
    calls.CancelVolumeWork.handled_by(cancel_volume_work),
)
