"""Alarms about git sources that fail to deploy, or that wait for too long. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.alarms.hotfix_rules import evaluate_hotfix_alarms
from reconciler.alarms.rollback_announcements import (
    describe_impact_of_failure,
    describe_rollback,
    make_rebuild_alarm,
)
from reconciler.fsm.apply_release_gates import find_gate_verdict_of_waiting_commit
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Source, hosted_repository_name
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.delayed_retry import add_retry_notice_to_hint
from reconciler.plan.releases.failed_rebuilds import (
    add_rebuild_advice,
    find_failed_rebuild,
    is_failed_rebuild,
)
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.hotfixes import list_hotfixed_workloads
from reconciler.plan.releases.next_step import find_next_step_for_source, find_undone_hold
from reconciler.plan.releases.obstacle_effects import build_obstacle_rows
from reconciler.plan.releases.obstacles import awaits_only_approval, list_source_obstacles
from reconciler.plan.releases.release_advice import advise_release
from reconciler.plan.stored_reasons import is_empty_repository, is_routine_wait
from reconciler.util.clock import format_rfc3339
from reconciler.util.containment import contain

BLOCKED_GRACE_MS = 90_000
"""How long a commit may be blocked, as by a lack of capacity or an unavailable registry."""
BUSY_GRACE_MS = 2 * 3_600_000
"""How long a source may wait for its first build, or for other deploys."""
FORGE_GRACE_MS = 3_600_000
"""How long a commit may be gated because its checks cannot be read."""

_HINTS_BY_STATUS = {
    "failing": "fix the cause and push {target}",
    "unreachable": "check that the repository is reachable and accepts the source's credentials",
    "held": "push a fix",
    "waiting": "fix the cause; the commit is then deployed automatically",
    "deploying": "wait for the deploy to finish",
}


class _SourceEpisode(NamedTuple):
    """A summary of a git source's problems since it was last synced, added, gated or suspended,
    at `settled_ms`.

    A commit that is retried alternates between `waiting` and `deploying`, which resets the source's
    own `since_ms` each time. `since_ms` here is the time of the first problem, or 0 for none.
    """

    settled_ms: int
    since_ms: int
    has_failed: bool


def evaluate_git_source_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for each git source that is failing, unreachable, held or stuck, and for a
    failed rebuild. Previews raise none.
    """
    for name, source in sorted(state.sources.items()):
        with contain("source", name):
            if source.status == "gated" and not source.is_suspended:
                yield from _forge_alarms(state, source, now_ms)
                yield from _approval_alarms(state, source)
            yield from _list_source_and_rebuild_alarms(state, source, now_ms)
            yield from evaluate_hotfix_alarms(state, source)


def _list_source_and_rebuild_alarms(state: State, source: Source, now_ms: int) -> list[Alarm]:
    """Return the source's alarm, and another for a failed rebuild of its running commit.

    If a rebuild has failed with a new commit, the source's alarm says so, to avoid two messages.
    """
    alarm = _find_source_alarm(state, source, now_ms)
    rebuild = None if source.name in state.preview_sources else find_failed_rebuild(state, source)
    if rebuild and is_failed_rebuild(state, source, rebuild):
        return list(filter(None, (alarm, make_rebuild_alarm(state, source, rebuild))))
    if rebuild and alarm:
        alarm = replace(alarm, hint=add_rebuild_advice(alarm.hint, source))
    return [alarm] if alarm else []


def _find_source_alarm(state: State, source: Source, now_ms: int) -> Alarm | None:
    name = source.name
    step = find_next_step_for_source(state, source)
    is_unreachable = source.status == "unreachable" and not source.is_suspended
    if step is not None and source.hold is not None and not is_unreachable:
        return make_alarm(
            AlarmKind.SOURCE,
            name,
            "failed" if find_undone_hold(state, source) else "soon",
            step.situation,
            since_ms=source.hold.at_ms,
            command=step.command,
            hint=step.advice,
        )
    if (
        name in state.preview_sources
        or source.status not in _HINTS_BY_STATUS
        or _has_no_push(source)
    ):
        return None
    step = step if source.hold is None else None
    if (revert := _find_revert_of_head(state, source)) and (
        alarm := describe_rollback(state, source, revert, now_ms)
    ):
        return replace(alarm, command=step.command, hint=step.advice) if step else alarm
    since_ms = None if source.is_suspended else _problem_since_ms(state, source, now_ms)
    if since_ms is None:
        return None
    summary = f"source {name} is {source.status}"
    obstacle = next(iter(build_obstacle_rows(list_source_obstacles(state, source))), None)
    choices = (
        advise_release(state, source, obstacle.describe_choices()) if obstacle and not step else ""
    )
    reason = _summarize_reason(advise_release(state, source, source.reason))
    reason = reason or "its latest commit is not deployed yet"
    if source.status == "deploying":
        reason = f"{reason} is retrying after an earlier problem"
    if source.status == "failing" and source.head and source.head[:7] not in reason:
        reason = f"commit {source.head[:7]}: {reason}"
    target = "a higher tag" if source.tags else f"to {source.branch}"
    hint = step.advice if step else _HINTS_BY_STATUS[source.status].format(target=target)
    if is_unreachable and not step and hosted_repository_name(source.url):
        hint = f"see the reason and the steps in: mill git show {name}"  # it has no credentials
    if obstacle and choices:
        fix = hint if source.status == "failing" else obstacle.fix or hint
        hint = advise_release(state, source, replace(obstacle, fix=fix).describe_choices())
    return Alarm(
        kind=AlarmKind.SOURCE,
        subject=name,
        severity="failed",
        since_ms=since_ms,
        is_unreachable=is_unreachable,
        summary=f"{summary}: {reason.removesuffix(f'; {choices}')}",
        status_lines=(f"{summary} since {format_rfc3339(since_ms)}: {reason}",),
        failed_ms=0 if source.status == "deploying" else None,
        impact=describe_impact_of_failure(state, source),
        headline=f"new commits of {name} are not being deployed",
        command=step.command if step else _suggest_command(state, source),
        hint=add_retry_notice_to_hint(state, source, hint),
    )


def _suggest_command(state: State, source: Source) -> str:
    """Return the command that explains a source's problem: a failed task's logs, if it has one."""
    last = find_last_git_deploy(state, source.name, source.head)
    if last and last.failure and last.failure.alloc in state.runs:
        return f"mill logs {last.failure.alloc}"
    return f"mill git show {source.name}"


def _find_revert_of_head(state: State, source: Source) -> Deploy | None:
    """Return the automatic rollback because of which a source is failing, if there is one."""
    releases = find_release_history(state, source.name).commit_releases
    release = next((item for item in reversed(releases) if item.commit == source.head), None)
    if source.status != "failing" or release is None or not release.is_reverted:
        return None
    return state.deploys.get(release.rolled_back_by) if source.head in source.quarantined else None


def _summarize_reason(stored: str) -> str:
    """Return a reason's first line and a count of the others, such as a manifest's errors."""
    first, *others = format_stored_reason_for_display(stored).split("\n")
    omitted = re.fullmatch(r"and (\d+) more", others[-1]) if others else None
    count = len(others) - 1 + int(omitted[1]) if omitted else len(others)
    return f"{first} (and {count} more)" if count else first


def _forge_alarms(state: State, source: Source, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm if a source's checks have been unreadable for an hour. Any other wait at a
    gate is intended.
    """
    verdict = find_gate_verdict_of_waiting_commit(source)
    if verdict is None or not verdict.forge_error_since_ms:
        return
    if now_ms - verdict.forge_error_since_ms >= FORGE_GRACE_MS:
        detail = next(gate.detail for gate in verdict.states if gate.gate == "checks")
        yield make_alarm(
            AlarmKind.SOURCE,
            source.name,
            "failed",
            f"source {source.name} is gated: {detail}",
            since_ms=verdict.forge_error_since_ms,
            impact=describe_impact_of_failure(state, source),
            command=f"mill git show {source.name}",
            hint="check the forge and the source's forge token; to deploy without checks, run: "
            f"mill git sync {source.name} --now",
        )


def _approval_alarms(state: State, source: Source) -> Iterator[Alarm]:
    """Yield a notice once a commit waits only for its approval, and perhaps for the window."""
    verdict = find_gate_verdict_of_waiting_commit(source)
    if verdict is None or source.gates is None or not awaits_only_approval(state, source):
        return
    commit = verdict.commit[:7]
    approvers = " or ".join(source.gates.approvers)
    hotfixed = format_name_list([h.workload for h in list_hotfixed_workloads(state, source.name)])
    yield Alarm(
        kind=AlarmKind.APPROVAL,
        subject=source.name,
        part=commit,
        severity="soon",
        since_ms=source.since_ms,
        summary=f"{commit} is waiting for approval to deploy to {source.name}"
        + (f": {verdict.subject}" if verdict.subject else ""),
        status_lines=(),  # the source's own line says so
        impact=hotfixed and f"a hotfix of {hotfixed} is running; the plan says what happens to it",
        command=f"mill plan --source {source.name} --commit {verdict.commit}",
        hint=f"review the release, then {f'have {approvers} ' if approvers else ''}run: "
        + advise_release(state, source, f"mill git approve {source.name} --commit {commit}"),
    )


def _has_no_push(source: Source) -> bool:
    if source.head:
        return False
    return is_empty_repository(source.reason) or (
        source.status == "waiting" and bool(source.tags or hosted_repository_name(source.url))
    )


def _problem_since_ms(state: State, source: Source, now_ms: int) -> int | None:
    """Return when the source's problem started, or None if it has none."""
    if source.status not in ("waiting", "deploying"):
        return source.since_ms
    episode = _read_episode(state, source.name)
    since_ms = episode.since_ms or source.since_ms
    if any(
        record.alarm == f"source:{source.name}"
        and not record.resolved_ms
        and record.at_ms > episode.settled_ms
        for record in state.sent_notifications.values()
    ):
        return since_ms  # a problem that was notified ends only when the source is synced
    if source.status == "deploying":
        is_problem = source.since_ms - since_ms >= BLOCKED_GRACE_MS
    elif episode.has_failed:
        is_problem = True
    else:
        is_routine = is_routine_wait(source.reason)
        is_problem = now_ms - since_ms >= (BUSY_GRACE_MS if is_routine else BLOCKED_GRACE_MS)
    return since_ms if is_problem else None


def _read_episode(state: State, name: str) -> _SourceEpisode:
    since_ms = 0
    has_failed = False
    for event in (event for chunk in reversed(state.events) for event in reversed(chunk)):
        note = event.data
        if not isinstance(note, ClusterEventData) or note.subject != name:
            continue
        if note.kind in (
            "source_synced",
            "source_added",
            "source_suspended",
            "source_resumed",
            "source_gated",
        ):
            return _SourceEpisode(event.at_ms, since_ms, has_failed)
        if note.kind in ("source_failing", "source_held") and not is_empty_repository(note.message):
            since_ms = event.at_ms
            has_failed = True
        elif note.kind == "source_unreachable" or (
            note.kind == "source_waiting" and not is_routine_wait(note.message)
        ):
            since_ms = event.at_ms
    return _SourceEpisode(0, since_ms, has_failed)
