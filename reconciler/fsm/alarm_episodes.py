"""The stored records of an alarm that affected production, and of a silence."""

from __future__ import annotations

from reconciler.fsm.state_records import ImmutableRecord


class AlarmEpisode(ImmutableRecord, frozen=True, kw_only=True, since=12):
    """The period in which a root-cause alarm was active. `ended_ms` is 0 if it still is."""

    alarm: str
    is_outage: bool
    headline: str
    since_ms: int
    ended_ms: int = 0


class SilenceNote(ImmutableRecord, frozen=True):
    """Who silenced an alarm, and why."""

    by: str
    reason: str
