"""The home page's chart of the last day: deploys, rollbacks and alarms on one time axis."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from reconciler.api.types.alarms import AlarmEpisodeRow
from reconciler.fsm.environment_names import PRODUCTION_NAMES
from reconciler.ui.alarm_cards import RANK_FAILURE, RANK_OUTAGE, AlarmCard
from reconciler.ui.change_list import ChangeView, list_change_views
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.environments import PREVIEWS, EnvironmentIndex
from reconciler.ui.event_history import EventHistoryTimeAxis
from reconciler.ui.formatting import format_count, format_time_span, seconds_between

HOURS = 24


class ChartMark(NamedTuple):
    """An event or a period, with its position and width in percent of the axis."""

    position: float
    width: float
    icon: str
    title: str


class ChartLane(NamedTuple):
    """A row of the chart. `summary` says in words what its marks show."""

    name: str
    summary: str
    marks: list[ChartMark]
    has_periods: bool = False


class DayChart(msgspec.Struct, frozen=True):
    """The last day of `environment`."""

    environment: str
    axis: EventHistoryTimeAxis
    lanes: list[ChartLane]


def build_day_chart(
    state: ClusterSnapshot,
    cards: Sequence[AlarmCard],
    history: Sequence[AlarmEpisodeRow],
    environment: str,
) -> DayChart:
    """Chart the selected environment, or else production. Only production's alarms are recorded."""
    axis = EventHistoryTimeAxis(state.now, HOURS)
    index = EnvironmentIndex(state)
    shown = {environment} if environment else set(PRODUCTION_NAMES)
    # Nothing runs in production, so show all environments except previews.
    if not environment and shown.isdisjoint(index.names):
        shown = set(index.names) - {PREVIEWS}
    deploys = {deploy.id for deploy in state.deploys if index.of_deploy(deploy) in shown}
    changes = [
        change
        for change in reversed(list_change_views(state, previews=True))
        if change.row.deploy in deploys and axis.contains(change.row.at)
    ]
    lanes = [
        _build_change_lane(
            axis, "Deploys", [c for c in changes if c.row.kind == "deploy"], "success"
        ),
        _build_change_lane(
            axis, "Rollbacks", [c for c in changes if c.row.kind == "rollback"], "warn"
        ),
    ]
    if not environment or environment in PRODUCTION_NAMES:
        lanes.append(_build_alarm_lane(axis, _add_unrecorded_alarms(history, cards, state.now)))
    return DayChart(environment or "production", axis, lanes)


def _build_change_lane(
    axis: EventHistoryTimeAxis, name: str, changes: Sequence[ChangeView], done_icon: str
) -> ChartLane:
    marks = [
        ChartMark(
            axis.position(change.row.at),
            0,
            done_icon if change.status == "done" else change.icon,
            " ".join(filter(None, (change.row.at[11:16], change.commit, change.row.summary))),
        )
        for change in changes
    ]
    summary = str(len(changes) or "none")
    if failed := sum(change.status == "failed" for change in changes):
        summary += f", of which {failed} failed"
    return ChartLane(name, summary, marks)


def _add_unrecorded_alarms(
    history: Sequence[AlarmEpisodeRow], cards: Sequence[AlarmCard], now: str
) -> list[AlarmEpisodeRow]:
    """Add the active alarms that are too new to have been recorded."""
    recorded = {episode.alarm for episode in history if not episode.ended}
    return [
        *history,
        *(
            AlarmEpisodeRow(
                alarm=card.id,
                headline=card.summary,
                is_outage=card.rank == RANK_OUTAGE,
                since=card.since or now,
                ended=None,
            )
            for card in cards
            if card.rank <= RANK_FAILURE and card.id not in recorded
        ),
    ]


def _build_alarm_lane(axis: EventHistoryTimeAxis, episodes: Sequence[AlarmEpisodeRow]) -> ChartLane:
    episodes = [episode for episode in episodes if axis.contains(episode.ended or axis.now)]
    marks = [
        ChartMark(
            start := axis.position(episode.since),
            round(axis.position(episode.ended or axis.now) - start, 2),
            "bad" if episode.is_outage else "warn",
            f"From {episode.since[11:16]}: {episode.headline}",
        )
        for episode in sorted(episodes, key=lambda episode: episode.is_outage)  # outages on top
    ]
    outages = [episode for episode in episodes if episode.is_outage]
    parts = []
    if outages:
        duration = format_time_span(_measure_covered_s(outages, axis.now))
        parts.append(f"{format_count(len(outages), 'outage')} ({duration})")
    if len(marks) > len(outages):
        parts.append(format_count(len(marks) - len(outages), "failure"))
    return ChartLane("Alarms", ", ".join(parts) or "no failures", marks, has_periods=True)


def _measure_covered_s(episodes: Sequence[AlarmEpisodeRow], now: str) -> float:
    """Return how much of the charted time the episodes cover, counting overlaps once."""
    total_s, covered_s = 0.0, HOURS * -3600.0  # Times are relative to now.
    for episode in sorted(episodes, key=lambda episode: episode.since):
        start_s = max(covered_s, seconds_between(now, episode.since))
        covered_s = max(start_s, seconds_between(now, episode.ended or now))
        total_s += covered_s - start_s
    return total_s
