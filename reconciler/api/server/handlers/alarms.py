"""Handlers that list, silence and test alarms."""

from __future__ import annotations

import re
from shlex import quote

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.alarms.due_notifications import is_alarm_silenced
from reconciler.api.calls import alarms as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext, require_leader_only_component
from reconciler.api.server.views.alarm_logs import read_alarm_log_lines
from reconciler.api.server.views.alarms import (
    build_alarm_rows,
    build_silence_rows,
    compute_active_alarms,
    select_silences,
)
from reconciler.api.types.alarms import (
    AlarmEpisodeRow,
    AlarmHistory,
    AlarmList,
    AlarmReceiverRow,
    SilenceAlarmResponse,
    TestNotificationResponse,
)
from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.alarm_episodes import SilenceNote
from reconciler.fsm.commands import SilenceAlarm
from reconciler.language.shared_limits_and_parsers import MAX_DURATION_MS, parse_duration_ms

_ALARM_NAME_RE = re.compile(r"[\w.:@* /-]{1,300}")
"""Catches typing mistakes. The ID of an active alarm is valid with any characters."""
MAX_REASON_CHARS = 200


async def list_alarms(ctx: RequestContext, _call: calls.ListAlarms) -> AlarmList:
    """List the active alarms, most severe first, with each root cause followed by its effects."""
    state = await ctx.read_cluster_state()
    alarms = compute_active_alarms(state, ctx.server_dependencies)
    rows = build_alarm_rows(alarms, ctx)
    lines = await read_alarm_log_lines(ctx, state, alarms)
    return AlarmList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        alarms=tuple(replace(row, log=lines.get(row.id, UNSET)) for row in rows),
        silences=build_silence_rows(ctx),
        receivers=tuple(
            AlarmReceiverRow(
                name=name,
                owner=receiver.owner,
                ways=tuple(
                    channel
                    for channel in receiver.spec.secret_names_by_attribute
                    if channel != "key"
                ),
                only=receiver.spec.only,
            )
            for name, receiver in sorted(state.alarms.items())
        ),
    )


async def list_alarm_history(ctx: RequestContext, _call: calls.ListAlarmHistory) -> AlarmHistory:
    """List the recorded episodes of production's alarms."""
    state = await ctx.read_cluster_state()
    return AlarmHistory(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        episodes=tuple(
            AlarmEpisodeRow(
                alarm=episode.alarm,
                headline=episode.headline,
                is_outage=episode.is_outage,
                since=responses.format_rfc3339(episode.since_ms),
                ended=responses.format_optional_timestamp(episode.ended_ms),
            )
            for episode in state.alarm_history
        ),
    )


async def silence_alarm(ctx: RequestContext, call: calls.SilenceAlarm) -> SilenceAlarmResponse:
    """Suppress an alarm's notifications for a period. The alarm remains listed."""
    body = call.body
    name = call.name
    silence_ms = parse_duration_ms(body.lasts) if body.lasts != "0" else 0
    if silence_ms is None or silence_ms > MAX_DURATION_MS:
        raise Unprocessable(
            f"invalid duration {body.lasts[:40]!r}",
            hint="use a duration such as 2h, at most 30d, or 0 to end a silence",
        )
    state = ctx.local_cluster_state
    alarms = [
        alarm
        for alarm in compute_active_alarms(state, ctx.server_dependencies)
        if is_alarm_silenced(alarm, frozenset([name]))
    ]
    if not (_ALARM_NAME_RE.fullmatch(name) or alarms or name in state.silences):
        raise Unprocessable(
            f"invalid alarm name {name[:40]!r}", hint="list the names with: mill alarms -q"
        )
    silences = build_silence_rows(ctx)
    others = [
        f"{alarm.id} stays silenced; to end that, run: mill alarms silence {quote(row.name)} --off"
        for alarm in alarms
        for row in select_silences(silences, alarm)
        if row.name != name and not silence_ms
    ]
    if others and not any(row.name == name for row in silences):
        raise Conflict(f"cannot end the silence: none has the name {name}", hint=others[0])
    note = SilenceNote(ctx.caller_name, (body.reason or ctx.why)[:MAX_REASON_CHARS])
    await ctx.server_dependencies.ledger.propose_command(SilenceAlarm(name, silence_ms, note))
    state = ctx.local_cluster_state
    return SilenceAlarmResponse(
        index=state.index,
        name=name,
        until=responses.format_optional_timestamp(state.silences.get(name)),
        warnings=tuple(others) or UNSET,
    )


async def send_test_notification(
    ctx: RequestContext, call: calls.SendTestNotification
) -> TestNotificationResponse:
    """Send a test notification through each channel of a receiver, and return the results."""
    results = await require_leader_only_component(
        ctx.server_dependencies.notifier()
    ).send_test_notifications(call.name)
    return TestNotificationResponse(
        index=ctx.local_cluster_state.index, name=call.name, ways=results
    )


CALLS = bind(
    calls.ListAlarms.handled_by(list_alarms),
    calls.ListAlarmHistory.handled_by(list_alarm_history),
    calls.SilenceAlarm.handled_by(silence_alarm),
    calls.SendTestNotification.handled_by(send_test_notification),
)
