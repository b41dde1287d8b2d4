"""Recent history: time axes, notable events, and differences from an earlier state."""

from __future__ import annotations

from datetime import timedelta

import msgspec

from reconciler.api.decoding import convert_response
from reconciler.api.types.rows import ClusterStatusResponse, ServiceRow
from reconciler.api.types.sources import SourceRow
from reconciler.ui.change_list import ChangeView, list_change_views
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import parse_timestamp, revision_label, seconds_between

TICK_MINUTES_BY_HOURS = {24: 360, 168: 1440}
"""The minutes between ticks, for each length of a history axis in hours."""


class EventHistoryTimeAxis(msgspec.Struct, frozen=True):
    """A time axis over the last `hours`, with positions in percent. The right edge is now."""

    now: str
    hours: int

    def position(self, at: str) -> float:
        """Return the position of a timestamp on the axis, in percent."""
        return round(min(100.0, max(0.0, 100 - seconds_between(at, self.now) / 36 / self.hours)), 2)

    def contains(self, at: str) -> bool:
        """Return whether a timestamp is recent enough to be on the axis."""
        return seconds_between(at, self.now) < 3600 * self.hours

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """Return the positions and labels of round times, or of days if the axis covers a week."""
        end = parse_timestamp(self.now)
        step = TICK_MINUTES_BY_HOURS[self.hours]
        last = end - timedelta(minutes=(60 * end.hour + end.minute) % step, seconds=end.second)
        marks = [last - timedelta(minutes=step * n) for n in range(60 * self.hours // step)]
        return [
            (self.position(item.isoformat()), f"{item:%a}" if self.hours > 24 else f"{item:%H:%M}")
            for item in reversed(marks)
        ]


NOTABLE_EVENTS = {
    "approval_withdrawn": ("inactive", "An approval for {subject} ended"),
    "backed_up": ("ok", "Backed up {subject}"),
    "backup_failed": ("bad", "Backup of {subject} failed"),
    "backup_verified": ("ok", "A backup of {subject} passed its test"),
    "certificate_failed": ("bad", "Certificate request for {subject} failed"),
    "commit_approved": ("ok", "Approved a commit for {subject}"),
    "exec": ("inactive", "Ran a command in {subject}"),
    "gates_bypassed": ("warn", "Bypassed the gates of {subject}"),
    "maintenance_off": ("ok", "Turned off the maintenance mode of {subject}"),
    "maintenance_on": ("intentional", "Turned on the maintenance mode of {subject}"),
    "moved": ("ok", "Volume {subject} was moved"),
    "node_joined": ("ok", "{subject} joined the cluster"),
    "oom_killed": ("bad", "{subject} ran out of memory"),
    "process_limit": ("bad", "{subject} reached its process limit"),
    "run_failed": ("bad", "{subject} failed"),
    "run_stopped": ("inactive", "{subject} was stopped"),
    "source_added": ("ok", "Source {subject} was added"),
    "source_held": ("warn", "Source {subject} is held"),
    "source_resumed": ("ok", "Resumed source {subject}"),
    "source_suspended": ("intentional", "Suspended source {subject}"),
    "store_set": ("ok", "Backup location set to {subject}"),
    "task_paused": ("intentional", "Paused the schedule of {subject}"),
    "task_resumed": ("ok", "Resumed the schedule of {subject}"),
    "unhealthy": ("bad", "{subject} failed its health check"),
}
"""Notable events that are not in the list of changes, with their icons."""


class HistoryEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A line of the events page."""

    index: int
    at: str
    icon: str
    summary: str
    detail: str


class _ClusterEventData(msgspec.Struct, frozen=True):
    """The `data` of a cluster event. All fields are empty for an event of a deploy."""

    kind: str = ""
    subject: str = ""
    message: str = ""
    by: str = ""


def build_event_history(state: ClusterSnapshot, *, previews: bool = False) -> list[HistoryEntry]:
    """Return the changes and other notable events, newest first. A deploy is a single line."""
    ends = {
        event.deploy: event.index for event in state.events if event.event in ("done", "failed")
    }
    entries = [
        HistoryEntry(
            index=ends.get(change.row.deploy, change.row.index),
            at=change.row.at,
            icon=change.icon,
            summary=f"{change.row.summary} ({change.row.source})"
            if change.row.source
            else change.row.summary,
            detail=_describe_change(change),
        )
        for change in list_change_views(state, previews=previews)
    ]
    for event in state.events:
        data = convert_response(event.data, _ClusterEventData)
        if data.kind in NOTABLE_EVENTS:
            icon, template = NOTABLE_EVENTS[data.kind]
            summary = template.format(subject=data.subject)
            detail = ": ".join(filter(None, (data.by, data.message)))
            entries.append(
                HistoryEntry(
                    index=event.index, at=event.at, icon=icon, summary=summary, detail=detail
                )
            )
    entries += (
        HistoryEntry(
            index=max((event.index for event in state.events if event.at <= row.at), default=0),
            at=row.at,
            icon="ok",
            summary=f"Resolved hotfix {deploy.id} ({row.source})",
            detail=": ".join(filter(None, (row.by, f"{row.commit[:7]} has its fix"))),
        )
        for deploy in state.deploys
        for row in deploy.resolutions or ()
    )
    return sorted(entries, key=lambda entry: (entry.at, entry.index), reverse=True)


def _describe_change(change: ChangeView) -> str:
    """Name a change's author and effect, and the reason for a failure unless the effect has it."""
    reason = "" if change.row.detail in change.effect else change.row.detail
    return ": ".join(filter(None, (change.author, change.effect, reason)))


def diff_cluster_states(
    past: ClusterStatusResponse, now: ClusterSnapshot
) -> list[tuple[str, str, str]]:
    """Return (name, past value, current value) for each service, node and source that changed."""
    return [
        (name, old.get(name, "not present"), new.get(name, "removed"))
        for old, new in zip(_describe_state(past), _describe_state(now), strict=True)
        for name in sorted({*old, *new})
        if old.get(name) != new.get(name)
    ]


def _describe_state(state: ClusterStatusResponse | ClusterSnapshot) -> list[dict[str, str]]:
    return [
        {service.name: _describe_service(service) for service in state.services},
        {node.name: node.status for node in state.nodes},
        {source.name: _describe_source(source) for source in state.sources},
    ]


def _describe_service(service: ServiceRow) -> str:
    replicas = service.replicas
    health = (
        "stopped" if service.is_stopped else f"{replicas.healthy} of {replicas.desired} healthy"
    )
    return f"{revision_label(service)}, {health}"


def _describe_source(source: SourceRow) -> str:
    return (source.applied or "none")[:7] + (", with drift" if source.out_of_sync else "")
