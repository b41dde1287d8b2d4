"""Tell apart the clusters that were started from copies of one disk. Pure.

Such clusters have the same id and backup lineages. Each is therefore identified as a *writer*: the
set of address changes that it has made without a leader. Each change makes a new writer, a superset
of the previous writer. Only later backups show whether the previous writer still runs. Snapshots
are passed oldest first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from reconciler.executor.agent.backups.restic import (
    COMPLETE_TAG,
    ResticSnapshot,
    get_snapshot_lineage,
)

Writer = frozenset[str]
"""The address changes of a cluster, each as `IP-MS`. A previous writer is a subset."""
FIRST_WRITER: Writer = frozenset()
WRITER_TAG_PREFIX = "writer="


def writer_tag(writer: Iterable[str]) -> str:
    return WRITER_TAG_PREFIX + "+".join(sorted(writer))


def has_writer_tag(snapshot: ResticSnapshot) -> bool:
    """Return False for a snapshot from before mill 0.19.0, whose writer is unknown."""
    return any(tag.startswith(WRITER_TAG_PREFIX) for tag in snapshot.tags)


def get_writer(snapshot: ResticSnapshot) -> Writer:
    """Return the writer of a snapshot, or the first writer if it has no such tag."""
    tag = next((tag for tag in snapshot.tags if tag.startswith(WRITER_TAG_PREFIX)), "")
    return frozenset(filter(None, tag.removeprefix(WRITER_TAG_PREFIX).split("+")))


def get_start_ms(writer: Writer) -> int:
    """Return the time of a writer's last address change, or 0."""
    return max(map(_read_change_ms, writer), default=0)


def format_writer_name(cluster: str, writer: Writer) -> str:
    """Return the name of a writer in alarms, and for `--cluster`."""
    return f"{cluster}-{max(writer, key=_read_change_ms)}" if writer else cluster


def find_last_backup_times(snapshots: Iterable[ResticSnapshot]) -> dict[Writer, int]:
    """Map each writer of one cluster's snapshots to the time of its newest snapshot."""
    by_time = sorted(snapshots, key=lambda snapshot: snapshot.time)
    return {get_writer(snapshot): snapshot.started_at_ms for snapshot in by_time}


def follow_writer(writer: Writer, last_ms: Mapping[Writer, int]) -> Writer:
    """Return the writer that has taken the place of `writer`, which may be `writer` itself.

    If `writer` has made a backup since a later writer started, that later writer is only a copy.
    """
    successors = [
        other
        for other in last_ms
        if other > writer and min(map(_read_change_ms, other - writer)) > last_ms.get(writer, 0)
    ]
    if not successors:
        return writer
    return follow_writer(min(successors, key=lambda other: (len(other), -last_ms[other])), last_ms)


def list_current_writers(last_ms: Mapping[Writer, int]) -> list[Writer]:
    """Return the writers without a successor, except those whose predecessor has a newer backup."""
    latest = [writer for writer in last_ms if follow_writer(writer, last_ms) == writer]
    return [
        writer
        for writer in latest
        if not any(other < writer and last_ms[other] > last_ms[writer] for other in last_ms)
    ] or latest  # A wrong clock can leave none.


def select_writer_history(
    snapshots: Iterable[ResticSnapshot], writer: Writer
) -> list[ResticSnapshot]:
    """Return the snapshots of one cluster that `writer` has made or inherited.

    In each lineage, it inherits a previous writer's snapshots up to the next writer's first backup.
    """
    latest_writers: dict[str, Writer] = {}
    history = []
    for snapshot in snapshots:
        if has_writer_tag(snapshot):
            lineage = get_snapshot_lineage(snapshot)
            if not latest_writers.get(lineage, FIRST_WRITER) <= get_writer(snapshot) <= writer:
                continue
            if COMPLETE_TAG in snapshot.tags:
                latest_writers[lineage] = get_writer(snapshot)
        history.append(snapshot)
    return history


def _read_change_ms(change: str) -> int:
    at_ms = change.rpartition("-")[2]
    return int(at_ms) if at_ms.isdecimal() else 0
