"""Write backups of the cluster's state to the store, and choose the one to restore.

Several clusters may share a store. Each has its own lineage, and deletes no other's backups.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial

import structlog

from reconciler.errors import Conflict, NotFound
from reconciler.executor.agent.backups import restic, writers
from reconciler.executor.agent.backups.dump_stream import open_dump
from reconciler.executor.agent.backups.image_backups import snapshot_tags_for_images
from reconciler.executor.agent.backups.restic import (
    COMPLETE_TAG,
    DUMP_TAG,
    ResticSnapshot,
    filter_complete_snapshots,
    find_newest_snapshot_per_cluster,
    get_cluster_name,
    get_snapshot_lineage,
    select_snapshot,
    snapshot_lineage_tag,
    to_snapshot_records,
)
from reconciler.executor.rpc.messages import BackupJobReport, ClusterBackupRequest
from reconciler.fsm.backup_contents import MAX_CLUSTER_STATE_BYTES
from reconciler.fsm.state_records import RivalCluster
from reconciler.util.durations import format_human_duration

log = structlog.get_logger()

MAX_CLUSTER_BACKUPS = 48
RECENT_CLUSTER_BACKUPS = 10
"""How many of the newest backups are kept besides the hourly ones. A mistaken change causes a
backup, which would otherwise displace the good one of the same hour.
"""
HOUR_MS = 3_600_000
USUAL_STATE_BYTES = 8 << 20
"""How much of the newest backup is read before the size of its state is known."""
MAX_LISTED_BACKUPS = RECENT_CLUSTER_BACKUPS
REPLACES_TAG_PREFIX = "replaces="
"""The prefix of the tag `replaces=MS@LINEAGE`. It records that the cluster which wrote the backup
replaced the cluster LINEAGE at the time MS, in milliseconds since the epoch.
"""
DIGEST_TAG_PREFIX = "sha256="
"""The prefix of the tag that identifies a backup's state, from 0.11.0 on."""
STATE_SIZE_TAG_PREFIX = "state-bytes="
"""The prefix of the tag that says where a backup's git repositories begin, from 0.23.0 on."""

ClusterExporter = Callable[[str], Awaitable[tuple[bytes, AsyncGenerator[bytes]]]]
"""Returns the cluster's state, encrypted with a passphrase, and the repositories that follow it."""


async def back_up_cluster(
    request: ClusterBackupRequest,
    repository: restic.ResticRepository,
    export_cluster: ClusterExporter,
) -> BackupJobReport:
    """Export the cluster's state, store it, and delete the cluster's expired backups.

    The backup is dated before the export, so it contains every change made before its time.
    """
    try:
        summary, tags, started_at = await _store_backup(request, repository, export_cluster)
    except restic.StoreLockedError:  # A power cut during the last pruning has left its lock.
        await restic.remove_stale_locks(repository)
        summary, tags, started_at = await _store_backup(request, repository, export_cluster)
    lineage_tag = snapshot_lineage_tag(request.line)
    writer = frozenset(request.writer)
    listed = (
        [ResticSnapshot(summary.snapshot_id, summary.snapshot_id, started_at, tags)]
        if request.is_first
        else await restic.list_snapshots(repository)
    )
    history = writers.select_writer_history(
        (item for item in listed if lineage_tag in item.tags), writer
    )
    own = [item for item in history if writers.get_writer(item) == writer]
    expired = find_expired_cluster_backups(own, summary.snapshot_id)
    try:
        await restic.delete_snapshots(repository, expired)
        history = [snapshot for snapshot in history if snapshot.id not in expired]
    except restic.BackupStoreError as error:  # the backup itself has succeeded
        log.warning("not_forgotten", count=len(expired), reason=error.what)
    return BackupJobReport(
        done=True,
        snapshot=summary.snapshot_id,
        snapshots=to_snapshot_records(
            history, {summary.snapshot_id: summary.total_bytes_processed}
        ),
        rivals=find_rival_clusters(listed, request.line, writer),
    )


async def _store_backup(
    request: ClusterBackupRequest,
    repository: restic.ResticRepository,
    export_cluster: ClusterExporter,
) -> tuple[restic.ResticSummary, tuple[str, ...], datetime]:
    started_at = datetime.now(UTC)
    data, packs = await export_cluster(repository.password)

    async def source() -> AsyncGenerator[bytes]:
        yield data
        async with contextlib.aclosing(packs):
            async for chunk in packs:
                yield chunk

    tags: tuple[str, ...] = (
        COMPLETE_TAG,
        request.job,
        snapshot_lineage_tag(request.line),
        DUMP_TAG,
    )
    tags += (_digest_tag(data), f"{STATE_SIZE_TAG_PREFIX}{len(data)}")
    tags += (
        writers.writer_tag(frozenset(request.writer)),
        *snapshot_tags_for_images(request.images),
    )
    if request.replaces:
        tags += (f"{REPLACES_TAG_PREFIX}{request.replaced_ms}@{request.replaces}",)
    return await restic.back_up_stream(repository, source(), tags, started_at), tags, started_at


def find_rival_clusters(
    snapshots: Sequence[ResticSnapshot], line: str, writer: writers.Writer = writers.FIRST_WRITER
) -> tuple[RivalCluster, ...]:
    """Return the clusters that may run the same workloads as `writer` of the cluster `line`."""
    last_ms = writers.find_last_backup_times(
        filter(writers.has_writer_tag, _filter_lineage(snapshots, line))
    )
    disk_copies = (
        RivalCluster(
            name=writers.format_writer_name(get_cluster_name(line), other),
            is_replacement=other > writer,
            backup_ms=at_ms,
            is_disk_copy=True,
        )
        for other, at_ms in last_ms.items()
        if other != writer and at_ms > writers.get_start_ms(writer)
    )
    return *_find_rebuilt_rivals(snapshots, line), *sorted(disk_copies, key=lambda item: item.name)


def _filter_lineage(snapshots: Sequence[ResticSnapshot], lineage: str) -> list[ResticSnapshot]:
    return [snapshot for snapshot in snapshots if get_snapshot_lineage(snapshot) == lineage]


def _find_rebuilt_rivals(
    snapshots: Sequence[ResticSnapshot], line: str
) -> tuple[RivalCluster, ...]:
    """Return the clusters that took over from the cluster `line`, and those that it took over from
    but that have written a backup since. Both may be several rebuilds away.
    """
    newest_ms = {get_snapshot_lineage(snapshot): snapshot.started_at_ms for snapshot in snapshots}
    predecessors = {
        get_snapshot_lineage(snapshot): claim
        for snapshot in snapshots
        if (claim := _read_replacement_claim(snapshot))
    }

    def list_ancestors(lineage: str) -> list[str]:
        ancestors: list[str] = []
        while lineage in predecessors and predecessors[lineage][1] not in ancestors:
            ancestors.append(lineage := predecessors[lineage][1])
        return ancestors

    replaced = _find_replaced_lineages(snapshots)
    return tuple(
        RivalCluster(name=get_cluster_name(other), is_replacement=is_newer, backup_ms=at_ms)
        for other, at_ms in sorted(newest_ms.items())
        if (is_newer := line in list_ancestors(other) and other not in replaced)
        or (other in list_ancestors(line) and at_ms > predecessors[line][0])
    )


def find_expired_cluster_backups(snapshots: Sequence[ResticSnapshot], new_id: str) -> list[str]:
    """Return the ids of all but the last ten backups, and the newest of each of the last 48 hours
    that have one. `snapshots` are those of one cluster, oldest first.

    A backup that is dated after the one just written, `new_id`, comes from a wrong clock. It would
    pass for the newest, and bring back a revoked token, so it expires too.
    """
    newest_by_hour: dict[int, str] = {}
    ids: list[str] = []
    for snapshot in snapshots:
        newest_by_hour[snapshot.started_at_ms // HOUR_MS] = snapshot.id
        ids.append(snapshot.id)
        if snapshot.id.startswith(new_id):
            break
    kept = {*list(newest_by_hour.values())[-MAX_CLUSTER_BACKUPS:], *ids[-RECENT_CLUSTER_BACKUPS:]}
    return [snapshot.id for snapshot in snapshots if snapshot.id not in kept]


async def fetch_cluster_backup(
    repository: restic.ResticRepository,
    cluster: str,
    id_prefix: str,
    publish: Callable[[BackupJobReport], None],
) -> BackupJobReport:
    """Publish a cluster backup's state in chunks, and return a report that identifies it.

    Each start of restic derives a key, which is slow by design. So the store's newest backup, which
    is nearly always the one to restore, is read while the backups are listed.
    """
    newest = asyncio.create_task(_read_newest_backup(repository))
    try:
        snapshots, is_listing_complete = await _list_backups(repository, id_prefix)
        snapshot = select_cluster_backup(snapshots, cluster, id_prefix)
        data = await newest if snapshot is snapshots[-1] else b""
    finally:
        newest.cancel()
        await asyncio.gather(newest, return_exceptions=True)
    lineage = get_snapshot_lineage(snapshot)
    siblings = _filter_lineage(snapshots, lineage)
    state_bytes = restic.read_number_tag(snapshot, STATE_SIZE_TAG_PREFIX) or MAX_CLUSTER_STATE_BYTES
    try:
        if _digest_tag(data[:state_bytes]) not in snapshot.tags:
            data = await _read_backup(repository, snapshot.id, state_bytes)
    except restic.BackupStoreError as error:
        others = _describe_backups([item for item in siblings if item is not snapshot])
        raise restic.BackupStoreError(
            f"cannot read cluster backup {snapshot.short_id}: {error.what}",
            hint=f"if the store is damaged, pass --at with another backup: {others}"
            if others
            else "the store may be damaged: examine it with restic check",
        ) from error
    data = data[:state_bytes]
    for offset in range(0, len(data), restic.CHUNK_BYTES):
        publish(BackupJobReport(data=data[offset : offset + restic.CHUNK_BYTES]))
    return BackupJobReport(
        done=True,
        snapshot=snapshot.short_id,
        line=lineage,
        is_latest=is_listing_complete
        and snapshot in _find_newest_of_current_writers(siblings)
        and lineage not in _find_replaced_lineages(snapshots),
    )


async def _list_backups(
    repository: restic.ResticRepository, id_prefix: str
) -> tuple[list[ResticSnapshot], bool]:
    """Return the backups, and whether all are readable. They must be, unless the user chose one."""
    try:
        listed = await restic.list_snapshots(repository, require_all=True)
    except restic.DamagedSnapshotError:
        if not id_prefix:
            raise
        return filter_complete_snapshots(await restic.list_snapshots(repository)), False
    return filter_complete_snapshots(listed), True


async def stream_backup(
    repository: restic.ResticRepository, snapshot: str
) -> AsyncGenerator[bytes]:
    """Yield a whole cluster backup, no faster than it is read."""
    async with open_dump(partial(restic.restore_stream, repository, snapshot)) as dump:
        async for chunk in dump.read():
            yield chunk


async def _read_backup(repository: restic.ResticRepository, snapshot: str, max_bytes: int) -> bytes:
    data = bytearray()
    async with contextlib.aclosing(stream_backup(repository, snapshot)) as chunks:
        async for chunk in chunks:
            data += chunk
            if len(data) >= max_bytes:
                break
    return bytes(data)


async def _read_newest_backup(repository: restic.ResticRepository) -> bytes:
    with contextlib.suppress(restic.BackupStoreError):  # reading it by its id reports the error
        return await _read_backup(repository, "latest", USUAL_STATE_BYTES)
    return b""


def _digest_tag(data: bytes) -> str:
    return DIGEST_TAG_PREFIX + hashlib.sha256(data).hexdigest()


def select_cluster_backup(
    snapshots: Sequence[ResticSnapshot], cluster: str, id_prefix: str
) -> ResticSnapshot:
    """Return the backup with this id, or else the newest of the named cluster.

    Without a name, the store must offer only one cluster; one that another has replaced is not
    offered. Raises NotFound or Conflict.
    """
    if not snapshots:
        raise NotFound(
            "no cluster backup found in the store",
            hint="check the location; a cluster is first backed up within a minute of its first "
            "deploy",
        )
    if id_prefix and not cluster:
        return _select_by_id(snapshots, id_prefix)
    if of_writer := [
        item for item in snapshots if writers.get_writer(item) and _name_writer(item) == cluster
    ]:
        return _select_by_id(of_writer, id_prefix)
    replaced = _find_replaced_lineages(snapshots)
    every = find_newest_snapshot_per_cluster(snapshots)
    offered = (
        find_newest_snapshot_per_cluster(
            snapshot for snapshot in snapshots if get_snapshot_lineage(snapshot) not in replaced
        )
        or every
    )
    if not cluster:
        lineage = get_snapshot_lineage(_require_one_cluster(offered))
        current = _find_newest_of_current_writers(_filter_lineage(snapshots, lineage))
        return _require_one_cluster({_name_writer(item): item for item in current})
    chosen = offered.get(cluster) or every.get(cluster)
    if chosen is None:
        raise NotFound(
            f"no backup of cluster {cluster} found in the store",
            hint=f"choose one of: {_describe_clusters(offered)}",
        )
    own = _filter_lineage(snapshots, get_snapshot_lineage(chosen))
    if id_prefix:
        return _select_by_id(own, id_prefix)
    own = _exclude_unknown_writers(own)
    original = writers.follow_writer(writers.FIRST_WRITER, writers.find_last_backup_times(own))
    return next(item for item in reversed(own) if writers.get_writer(item) == original)


def _exclude_unknown_writers(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the backups that have a writer tag. If the newest has none, return only that one.

    Otherwise a cluster that changed its address and was then downgraded would look like two.
    """
    if not writers.has_writer_tag(snapshots[-1]):
        return [snapshots[-1]]
    return list(filter(writers.has_writer_tag, snapshots))


def _find_newest_of_current_writers(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    snapshots = _exclude_unknown_writers(snapshots)
    newest = {writers.get_writer(snapshot): snapshot for snapshot in snapshots}
    current = writers.list_current_writers(writers.find_last_backup_times(snapshots))
    return [newest[writer] for writer in current]


def _name_writer(snapshot: ResticSnapshot) -> str:
    cluster = get_cluster_name(get_snapshot_lineage(snapshot))
    return writers.format_writer_name(cluster, writers.get_writer(snapshot))


def _require_one_cluster(offered: dict[str, ResticSnapshot]) -> ResticSnapshot:
    if len(offered) > 1:
        raise Conflict(
            f"the backup store has backups of {len(offered)} clusters: "
            f"{_describe_clusters(offered)}",
            hint="choose one with: mill restore --store --cluster NAME, or with: mill restore "
            "--from LOCATION --cluster NAME",
        )
    return next(iter(offered.values()))


def _describe_clusters(newest: dict[str, ResticSnapshot]) -> str:
    return ", ".join(f"{name} ({_format_age(item)})" for name, item in sorted(newest.items()))


def _select_by_id(snapshots: Sequence[ResticSnapshot], id_prefix: str) -> ResticSnapshot:
    snapshot = select_snapshot(snapshots, id_prefix)
    if snapshot is None:
        raise NotFound(
            f"cluster backup {id_prefix[:64]} not found in the store",
            hint=f"choose one of the latest: {_describe_backups(snapshots)}",
        )
    return snapshot


def _find_replaced_lineages(snapshots: Sequence[ResticSnapshot]) -> set[str]:
    """Return the lineages of the clusters that another has replaced.

    A cluster that has written a backup since then still runs, so its successor was only a copy.
    """
    newest_ms = {get_snapshot_lineage(snapshot): snapshot.started_at_ms for snapshot in snapshots}
    claims = filter(None, map(_read_replacement_claim, snapshots))
    return {lineage for at_ms, lineage in claims if newest_ms.get(lineage, 0) <= at_ms}


def _read_replacement_claim(snapshot: ResticSnapshot) -> tuple[int, str] | None:
    """Return when the writer of a backup replaced another cluster, and that cluster's lineage."""
    tag = next((tag for tag in snapshot.tags if tag.startswith(REPLACES_TAG_PREFIX)), "")
    at_ms, _, lineage = tag.removeprefix(REPLACES_TAG_PREFIX).partition("@")
    return (int(at_ms), lineage) if at_ms.isdecimal() else None


def _describe_backups(snapshots: Sequence[ResticSnapshot]) -> str:
    latest = reversed(snapshots[-MAX_LISTED_BACKUPS:])
    return ", ".join(f"{snapshot.short_id} ({_format_age(snapshot)})" for snapshot in latest)


def _format_age(snapshot: ResticSnapshot) -> str:
    return f"{format_human_duration(time.time() - snapshot.started_at_ms / 1000)} ago"
