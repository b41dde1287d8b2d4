"""Compute the active alarms, and build their API rows."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.due_notifications import is_alarm_silenced
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.alarms.rules import evaluate_alarms
from reconciler.alarms.user_impact import UserImpact, rank_alarm_groups
from reconciler.api.address import is_loopback, parse_host
from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.changes import build_change_row
from reconciler.api.types.alarms import AlarmRow, SilenceRow
from reconciler.fsm.alarm_episodes import SilenceNote
from reconciler.fsm.state import State
from reconciler.util.containment import list_contained


def nodes_run_on_separate_machines(state: State) -> bool:
    """Return whether the nodes run on separate machines, unlike those of `mill dev`."""
    return not all(is_loopback(parse_host(node.api)) for node in state.nodes.values())


def compute_active_alarms(state: State, backend: ApiServerDependencies) -> tuple[Alarm, ...]:
    """Return the active alarms as this node sees them.

    The local node is always included: if it cannot read its log, its state lists no nodes.
    """
    notifier = backend.notifier()
    return evaluate_alarms(
        state,
        AlarmEvaluationInputs(
            nodes={
                name: backend.health.agent_reported_health(name)
                for name in {backend.node, *state.nodes}
            },
            sites=backend.certificates.list_certificates_with_hosts(state)
            if backend.certificates
            else (),
            login_errors=tuple(backend.logins.warnings(state)) if backend.logins else (),
            leader=backend.ledger.leader or "",
            separate_machines=nodes_run_on_separate_machines(state),
            delivery_errors=notifier.delivery_errors if notifier else {},
            http_failed_ms=backend.get_http_failed_ms(),
            traffic=backend.get_service_traffic(),
            suspended_commits=backend.get_suspended_commits(),
        ),
        backend.clock.wall_ms(),
        backend.incidents,
    )


def format_alarm_lines(active_alarms: Iterable[Alarm]) -> tuple[str, ...]:
    """Format alarms as human-readable lines."""
    return tuple(line for alarm in active_alarms for line in alarm.status_lines)


def build_alarm_rows(active_alarms: tuple[Alarm, ...], ctx: RequestContext) -> tuple[AlarmRow, ...]:
    """Build the alarms' rows. If the ranking or the last changes fail, the rows lack only those."""
    state = ctx.local_cluster_state
    groups = list_contained("section", "impacts", lambda: rank_alarm_groups(state, active_alarms))
    alarms = [alarm for _, group in groups for alarm in group] or list(active_alarms)
    impacts = {group[0].id: impact for impact, group in groups}
    changes = dict(
        list_contained(
            "section", "changes", lambda: find_last_change_before_each_alarm(state, alarms).items()
        )
    )
    all_silences = build_silence_rows(ctx)
    rows = (
        AlarmRow(
            id=active.id,
            kind=active.kind,
            subject=active.subject,
            cause=active.cause,
            severity=active.severity,
            since=responses.format_optional_timestamp(active.since_ms),
            what=active.summary,
            who=active.impact,
            hint=active.hint,
            line=active.command,
            stopped_dependencies=active.stopped_dependencies or UNSET,
            also=active.status_lines[1:]
            if active.status_lines[:1] == (active.summary,) and active.status_lines[1:]
            else UNSET,
            last_change=build_change_row(changes[active.id]) if active.id in changes else UNSET,
            silenced_until=max((row.until for row in silences), default=UNSET),
            silences=silences or UNSET,
        )
        for active in alarms
        for silences in (select_silences(all_silences, active),)
    )
    return tuple(_add_impact(row, impacts[row.id]) if row.id in impacts else row for row in rows)


def _add_impact(row: AlarmRow, impact: UserImpact) -> AlarmRow:
    return replace(
        row,
        headline=impact.headline,
        detail=impact.detail or UNSET,
        priority=impact.priority,
        environment=impact.environment or UNSET,
        deploy=impact.deploy or UNSET,
    )


def build_silence_rows(ctx: RequestContext) -> tuple[SilenceRow, ...]:
    """Return the silences that have not ended, by name."""
    state = ctx.local_cluster_state
    now_ms = ctx.server_dependencies.clock.wall_ms()
    return tuple(
        SilenceRow(name=name, until=responses.format_rfc3339(until), by=note.by, reason=note.reason)
        for name, until in sorted(state.silences.items())
        if until > now_ms
        for note in (state.silence_notes.get(name, SilenceNote("", "")),)
    )


def select_silences(silences: Iterable[SilenceRow], alarm: Alarm) -> tuple[SilenceRow, ...]:
    return tuple(row for row in silences if is_alarm_silenced(alarm, frozenset([row.name])))
