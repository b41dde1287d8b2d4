"""Derive a source's status and live commit from what users set and from what happened.

Users set a suspension and a hold. What happened is in the deploy records and in the result of the
last poll. Several conditions may be true at once, and the status is the most urgent one.
"""

from __future__ import annotations

import re

import msgspec

from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source, SourceStatus
from reconciler.fsm.successfully_deployed_commits import has_workloads
from reconciler.plan.releases.failed_rebuilds import find_failed_rebuild, summarize_failed_rebuild
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.next_step import describe_hold_with_advice

_SYNC_ADVICE_RE = re.compile(r"[;.] (?:(?![;.] ).)*mill git sync [^;]*")


class SourceCondition(msgspec.Struct, frozen=True):
    """One thing that is true of a source. `by` is the user who set it, if one did."""

    status: SourceStatus
    reason: str
    since_ms: int
    by: str = ""


def without_refused_advice(source: Source, text: str) -> str:
    """Return a recorded text without its advice to sync, which a suspended source refuses."""
    return _SYNC_ADVICE_RE.sub("", text) if source.is_suspended else text


def list_source_conditions(state: State, source: Source) -> list[SourceCondition]:
    """Return all conditions of a source, the most urgent first. There is at least one."""
    conditions = []
    if suspension := source.suspension:
        reason = format_stored_reason_for_display(suspension.reason)
        conditions.append(SourceCondition("suspended", reason, suspension.at_ms, suspension.by))
    reason = without_refused_advice(source, format_stored_reason_for_display(source.reason))
    if source.status == "synced" and (rebuild := find_failed_rebuild(state, source)):
        reason = summarize_failed_rebuild(rebuild)
    polled = SourceCondition(source.status, reason, source.since_ms)
    if source.hold is None:
        # A suspended source is not polled, so it is not known to be synced, and waits for nothing.
        if not conditions or source.status not in ("synced", "waiting", "suspended"):
            conditions.append(polled)
        return conditions
    if source.status == "unreachable" or (source.status == "suspended" and not conditions):
        conditions.append(polled)
    reason = describe_hold_with_advice(state, source)
    return [*conditions, SourceCondition("held", reason, source.hold.at_ms, source.hold.by)]


def find_source_status(state: State, source: Source) -> SourceCondition:
    """Return the most urgent condition of a source."""
    return list_source_conditions(state, source)[0]


def find_live_commit(state: State, source: Source) -> str:
    """Return the commit of a source's live release, or "" if it has deployed none.

    The commit that the last poll recorded is the answer only if there is no such release: after a
    restore, or if the commit deploys nothing.
    """
    live = find_release_history(state, source.name).live
    if live is None or (live.commit != source.applied and not has_workloads(state, source.name)):
        return source.applied
    return live.commit
