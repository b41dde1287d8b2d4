"""Announce a lost quorum once it is back, from the nodes' reports about their leaders. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from reconciler.alarms.alarm import format_name_list, make_alarm
from reconciler.alarms.rollback_announcements import ANNOUNCEMENT_LIFETIME_MS, RollbackAnnouncement
from reconciler.executor.rpc.leaderless_periods import LeaderlessPeriod
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.util.durations import format_human_duration

MIN_LOSS_MS = 30_000
"""An election, or the restart of an agent that the quorum needs, takes less time."""
REPORT_DELAY_MS = 10_000
"""How long the nodes have to report to a new leader. Any one of them may disprove the loss."""


def list_quorum_announcements(
    cluster: str,
    periods_by_node: Mapping[str, Collection[LeaderlessPeriod]],
    voters: Collection[str],
    now_ms: int,
) -> Iterator[RollbackAnnouncement]:
    """Yield each recent period in which no node knew a leader.

    One node may only have been cut off, so most voters must have reported on the election that
    ended the period. At least one node must have kept running, and so know when it began.
    """
    by_term: dict[int, dict[str, LeaderlessPeriod]] = {}
    for node, periods in sorted(periods_by_node.items()):
        for period in periods:
            by_term.setdefault(period.term, {})[node] = period
    for term, by_node in sorted(by_term.items()):
        start_ms = max(period.start_ms for period in by_node.values())
        end_ms = min(period.end_ms for period in by_node.values())
        has_majority = 2 * len(by_node.keys() & set(voters)) > len(voters)
        is_recent = REPORT_DELAY_MS <= now_ms - end_ms <= ANNOUNCEMENT_LIFETIME_MS
        if not (has_majority and is_recent and 0 < start_ms <= end_ms - MIN_LOSS_MS):
            continue
        duration = format_human_duration((end_ms - start_ms) / 1000)
        restarted = format_name_list([node for node, item in by_node.items() if not item.start_ms])
        alarm = make_alarm(
            AlarmKind.MAJORITY,
            cluster,
            "failed",
            f"the cluster had no quorum for {duration}, and has one again",
            since_ms=start_ms,
            impact="meanwhile no replica was replaced, no task started, and no failure "
            "was reported",
            hint=f"find out why {restarted} stopped" if restarted else "check the nodes' network",
            command="mill nodes",
        )
        yield RollbackAnnouncement(f"term-{term}", replace(alarm, part="lost"), is_automatic=False)
