"""Decide which of a repository's snapshots a volume restores, and which it may delete. Pure.

Clusters may share a store and have volumes with the same name; a test copy always does. So every
snapshot names its lineage and the cluster that wrote it, and a cluster deletes only its own.
Snapshots are passed oldest first.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from reconciler.executor.agent.backups import writers
from reconciler.executor.agent.backups.restic import (
    FIRST_PASS_TAG,
    ResticSnapshot,
    filter_complete_snapshots,
    get_cluster_name,
    get_snapshot_lineage,
    snapshot_lineage_tag,
    to_snapshot_records,
)
from reconciler.executor.rpc.messages import VolumeBackupRequest
from reconciler.fsm.state_records import BackupSnapshot
from reconciler.plan.backups.retention import find_surplus_backups

OWNER_TAG_PREFIX = "owner="
"""The prefix of the tag that names the cluster which wrote a snapshot, from 0.10.0 on."""
COPY_TAG_PREFIX = "copy-of="
"""The prefix of the tags that name the clusters from which that cluster was restored."""
DEFAULT_RETENTION_TAG = "default-keep"
"""Marks a snapshot of a volume that had no `backup` block."""
MISSED_TAG_PREFIX = "missed="
"""The prefix of the tag `missed=ID:FOLDER`, which marks a backup of data that is older than the
backup `ID`. `FOLDER` is the volume's directory.
"""
MAX_FIRST_PASS_SNAPSHOTS = 7
OTHER_LINEAGE_RETENTION_MS = 90 * 24 * 3600 * 1000
"""How long a previous lineage outlives its newest backup. A loss may be noticed late."""


def owner_tags(owner: str, lines: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the tags that name the writer of a snapshot, and its predecessors in `lines`."""
    if not owner:
        return ()
    predecessors = sorted(_cluster_names(lines) - {get_cluster_name(owner)})
    return OWNER_TAG_PREFIX + owner, *(COPY_TAG_PREFIX + name for name in predecessors)


def get_snapshot_owner(snapshot: ResticSnapshot) -> str:
    """Return the id of the cluster that wrote a snapshot, or "" if it has no such tag."""
    tags = (tag for tag in snapshot.tags if tag.startswith(OWNER_TAG_PREFIX))
    return next(tags, "").removeprefix(OWNER_TAG_PREFIX)


def exclude_snapshots_of_disk_copies(
    snapshots: Sequence[ResticSnapshot],
    cluster_backups: Sequence[ResticSnapshot],
    owner: str,
    writer: writers.Writer,
) -> list[ResticSnapshot]:
    """Return the snapshots from which `writer` of cluster `owner` chooses a backup by default.

    A restored cluster starts with the writer of its cluster backup. The original cluster may have
    changed its address after that backup, so its later writer counts too.
    """
    selected: set[ResticSnapshot] = set()
    for cluster in set(map(get_snapshot_owner, snapshots)):
        group = [item for item in snapshots if get_snapshot_owner(item) == cluster]
        current = writer
        if cluster != owner:
            states = (item for item in cluster_backups if get_snapshot_lineage(item) == cluster)
            tagged = filter(writers.has_writer_tag, [*group, *states])
            last_ms = writers.find_last_backup_times(tagged)
            current = writers.follow_writer(writer & writers.FIRST_WRITER.union(*last_ms), last_ms)
        selected.update(writers.select_writer_history(group, current))
    return [item for item in snapshots if item in selected]


def build_volume_backup_records(
    snapshots: Iterable[ResticSnapshot],
    history: Iterable[ResticSnapshot],
    lineage: str,
    sizes: Mapping[str, int] | None = None,
) -> tuple[BackupSnapshot, ...]:
    """Return the records of all backups, and flag any backup outside `lineage` or `history`."""
    ids = {item.short_id for item in history}
    return tuple(
        record if record.id in ids else replace(record, is_other_lineage=True)
        for record in to_snapshot_records(snapshots, sizes, lineage)
    )


def list_skipped_backups(
    snapshots: Iterable[ResticSnapshot], chosen: ResticSnapshot, lines: Collection[str]
) -> list[ResticSnapshot]:
    """Return the backups of a volume's `lines` that are newer than `chosen`."""
    complete = filter_complete_snapshots(snapshots)
    lines = {*lines, get_snapshot_lineage(chosen)}
    newer = complete[complete.index(chosen) + 1 :]
    return [item for item in newer if any(_belongs_to(item, line) for line in lines)]


def build_missed_backup_tags(
    request: VolumeBackupRequest, previous: ResticSnapshot | None
) -> tuple[str, ...]:
    """Return the tag for a backup of a disk snapshot's stale data, or none for any other backup.

    `previous` is the lineage's newest backup in the store.
    """
    if previous is None:
        return ()
    if _is_newer_than_disk(request, previous):
        return (f"{MISSED_TAG_PREFIX}{previous.short_id}:{request.folder}",)
    # The data stays stale until a restore gives the volume another directory.
    return tuple(tag for tag in previous.tags if tag.endswith(f":{request.folder}"))


def _is_newer_than_disk(request: VolumeBackupRequest, backup: ResticSnapshot) -> bool:
    """Return True if the cluster has never heard of a backup of its own lineage."""
    recorded = request.recorded
    if recorded is None or backup.short_id in recorded or request.last_job in backup.tags:
        return False
    # A store that was copied to a new location has no recorded backups either.
    return bool(recorded) or writers.get_writer(backup) != frozenset(request.writer)


def find_missed_backup(
    snapshots: Iterable[ResticSnapshot], chosen: ResticSnapshot
) -> ResticSnapshot | None:
    """Return the earlier backup that has newer data than `chosen`, if it still exists."""
    for item in snapshots:
        if any(tag.startswith(f"{MISSED_TAG_PREFIX}{item.short_id}:") for tag in chosen.tags):
            return item
    return None


def find_newest_of_lineages(
    snapshots: Iterable[ResticSnapshot], lines: Iterable[str]
) -> ResticSnapshot | None:
    """Return the newest backup of the first of `lines` that has any; see `restore_lineages`."""
    complete = filter_complete_snapshots(snapshots)[::-1]
    return next((item for line in lines for item in complete if _belongs_to(item, line)), None)


def find_newest_of_other_clusters(
    snapshots: Iterable[ResticSnapshot], owner: str
) -> ResticSnapshot | None:
    """Return the newest backup of any lineage, except those that a copy of `owner` wrote."""
    copy_tag = COPY_TAG_PREFIX + get_cluster_name(owner)
    complete = filter_complete_snapshots(snapshots)[::-1]
    return next((item for item in complete if copy_tag not in item.tags), None)


def find_expired_snapshots(
    snapshots: Sequence[ResticSnapshot],
    lineage: str,
    keep: int,
    spared: str = "",
    *,
    keep_daily: int = 0,
    keep_weekly: int = 0,
    pinned: Collection[str] = (),
    has_schedule: bool = False,
) -> set[str]:
    """Return the IDs of the surplus backups of a lineage, and of its first passes.

    The backup with the short ID `spared` stays.
    """
    tag = snapshot_lineage_tag(lineage)
    complete = filter_complete_snapshots(snapshots)
    own = [snapshot for snapshot in complete if tag in snapshot.tags]
    first_passes = [
        snapshot
        for snapshot in snapshots
        if FIRST_PASS_TAG in snapshot.tags
        # Versions before 0.10.0 gave a first pass no lineage.
        and (tag in snapshot.tags or (not get_snapshot_lineage(snapshot) and own == complete))
    ]
    records = to_snapshot_records(own)
    surplus = find_surplus_backups(
        records, keep, keep_daily, pinned, keep_weekly=keep_weekly, has_schedule=has_schedule
    )
    surplus.discard(spared)
    expired = [snapshot for snapshot in own if snapshot.short_id in surplus]
    # Pruning takes as long as a small backup, so first passes wait until a prune is due anyway.
    # That of a failed attempt does not, because it may hold data that no backup shares.
    follows_failure = any(item in first_passes for item in snapshots[-2:-1])
    if not (expired or follows_failure) and len(first_passes) <= MAX_FIRST_PASS_SNAPSHOTS:
        return set()
    return {snapshot.id for snapshot in (*expired, *first_passes)}


def find_abandoned_snapshots(
    snapshots: Iterable[ResticSnapshot], lines: Collection[str], now_ms: int
) -> list[ResticSnapshot]:
    """Return the snapshots of each of a volume's `lines` whose newest is older than the retention
    period.
    """
    by_lineage: dict[str, list[ResticSnapshot]] = {}
    for snapshot in snapshots:
        by_lineage.setdefault(get_snapshot_lineage(snapshot), []).append(snapshot)
    return [
        snapshot
        for group in by_lineage.values()
        if group[-1].started_at_ms < now_ms - OTHER_LINEAGE_RETENTION_MS
        and any(_belongs_to(group[-1], line) for line in lines)
        for snapshot in group
    ]


def exclude_snapshots_of_running_writers(
    snapshots: Iterable[ResticSnapshot],
    cluster_backups: Iterable[ResticSnapshot],
    owner: str,
    writer: writers.Writer,
    now_ms: int,
) -> list[ResticSnapshot]:
    """Return the snapshots that no other writer of cluster `owner` may still need.

    If a rival writer still runs, all inherited snapshots are kept: it may have inherited them too.
    """
    last_ms = writers.find_last_backup_times(
        backup for backup in cluster_backups if get_snapshot_lineage(backup) == owner
    )
    running = {other for other in last_ms if last_ms[other] >= now_ms - OTHER_LINEAGE_RETENTION_MS}
    has_rival = any(writers.follow_writer(other, last_ms) != writer for other in running)
    return [
        snapshot
        for snapshot in snapshots
        if (author := writers.get_writer(snapshot)) == writer
        or not (has_rival or author in running)
    ]


def exclude_snapshots_of_running_clusters(
    snapshots: Iterable[ResticSnapshot],
    cluster_backups: Iterable[ResticSnapshot],
    owner: str,
    lines: Iterable[str],
    now_ms: int,
) -> list[ResticSnapshot]:
    """Return the snapshots that `owner` wrote, or a cluster that has been gone for the retention
    period.

    A running cluster backs itself up daily, but may back up a volume only once a year.
    """
    running = {
        get_snapshot_lineage(backup)
        for backup in cluster_backups
        if backup.started_at_ms >= now_ms - OTHER_LINEAGE_RETENTION_MS
    } - {owner}
    running_names = set(map(get_cluster_name, running))
    predecessors = _cluster_names(lines)

    def may_be_in_use(snapshot: ResticSnapshot) -> bool:
        if writer := get_snapshot_owner(snapshot):
            return writer in running
        # Before 0.10.0, a restored cluster continued its predecessor's lineage.
        founder = get_snapshot_lineage(snapshot).rpartition("-")[0]
        return not running_names.isdisjoint({founder, *predecessors})

    return [snapshot for snapshot in snapshots if not may_be_in_use(snapshot)]


def _belongs_to(snapshot: ResticSnapshot, line: str) -> bool:
    if line.endswith("-"):
        return bool(re.fullmatch(rf"{re.escape(line)}\d+", get_snapshot_lineage(snapshot)))
    return snapshot_lineage_tag(line) in snapshot.tags or OWNER_TAG_PREFIX + line in snapshot.tags


def _cluster_names(lines: Iterable[str]) -> set[str]:
    return {line.removesuffix("-") for line in lines if line.endswith("-")}
