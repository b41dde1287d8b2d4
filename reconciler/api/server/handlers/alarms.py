"""Handlers that list, silence and test alarms."""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import UNSET
from starlette.responses import Response

from reconciler.alarms.alarm import Alarm, group_by_root_cause
from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.alarms.rules import AlarmEvaluationInputs, evaluate_alarms
from reconciler.api.address import is_loopback, parse_host
from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import (
    Endpoint,
    RequestContext,
    require_leader_only_component,
)
from reconciler.api.server.handlers.cluster_changes import build_change_row
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.types.alarms import (
    AlarmList,
    AlarmReceiverRow,
    AlarmRow,
    SilenceAlarmRequest,
    SilenceAlarmResponse,
    TestNotificationResponse,
)
from reconciler.errors import Unprocessable
from reconciler.fsm.commands import SilenceAlarm
from reconciler.fsm.state import State
from reconciler.language.shared_limits_and_parsers import MAX_DURATION_MS, parse_duration_ms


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
            separate_machines=nodes_run_on_separate_machines(state),
            delivery_errors=notifier.delivery_errors if notifier else {},
        ),
        backend.clock.wall_ms(),
    )


def format_alarm_lines(active_alarms: Iterable[Alarm]) -> tuple[str, ...]:
    """Format alarms as human-readable lines."""
    return tuple(line for alarm in active_alarms for line in alarm.told)


_ALARM_NAME_RE = re.compile(r"[\w.:@* /-]{1,300}")


async def list_alarms(ctx: RequestContext) -> Response:
    """List the active alarms, most severe first, with each root cause followed by its effects."""
    state = await ctx.read_cluster_state()
    return responses.json_response(
        AlarmList(
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            alarms=build_alarm_rows(compute_active_alarms(state, ctx.server_dependencies), ctx),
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
    )


def build_alarm_rows(active_alarms: tuple[Alarm, ...], ctx: RequestContext) -> tuple[AlarmRow, ...]:
    alarms = [alarm for group in group_by_root_cause(active_alarms) for alarm in group]
    changes = find_last_change_before_each_alarm(ctx.local_cluster_state, alarms)
    return tuple(
        AlarmRow(
            id=active.id,
            kind=active.kind,
            subject=active.subject,
            cause=active.cause,
            severity=active.severity,
            since=responses.format_optional_timestamp(active.since_ms),
            what=active.what,
            who=active.who,
            hint=active.hint,
            line=active.line,
            also=active.told[1:]
            if active.told[:1] == (active.what,) and active.told[1:]
            else UNSET,
            last_change=build_change_row(changes[active.id]) if active.id in changes else UNSET,
            silenced_until=_silenced_until(ctx, active.id, active.kind, active.subject) or UNSET,
        )
        for active in alarms
    )


def _silenced_until(ctx: RequestContext, *names: str) -> str:
    now_ms = ctx.server_dependencies.clock.wall_ms()
    until = max(ctx.local_cluster_state.silences.get(name, 0) for name in names)
    return responses.format_rfc3339(until) if until > now_ms else ""


async def silence_alarm(ctx: RequestContext) -> Response:
    """Suppress an alarm's notifications for a period. The alarm remains listed."""
    body, name = ctx.decode_body(SilenceAlarmRequest), ctx.path_param("name")
    silence_ms = parse_duration_ms(body.lasts) if body.lasts != "0" else 0
    if silence_ms is None or silence_ms > MAX_DURATION_MS:
        raise Unprocessable(
            f"invalid duration {body.lasts[:40]!r}",
            hint="use a duration such as 2h, at most 30d, or 0 to end a silence",
        )
    if not _ALARM_NAME_RE.fullmatch(name):
        raise Unprocessable(
            f"invalid alarm name {name[:40]!r}", hint="list the names with: mill alarms -q"
        )
    await ctx.server_dependencies.ledger.propose_command(SilenceAlarm(name, silence_ms))
    state = ctx.local_cluster_state
    return responses.json_response(
        SilenceAlarmResponse(
            index=state.index,
            name=name,
            until=responses.format_optional_timestamp(state.silences.get(name)),
        )
    )


async def send_test_notification(ctx: RequestContext) -> Response:
    """Send a test notification through each channel of a receiver, and return the results."""
    results = await require_leader_only_component(
        ctx.server_dependencies.notifier()
    ).send_test_notifications(ctx.path_param("name"))
    return responses.json_response(
        TestNotificationResponse(
            index=ctx.local_cluster_state.index, name=ctx.path_param("name"), ways=results
        )
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/alarms",
        list_alarms,
        "List active alarms, each root cause followed by its effects",
        role="read",
        served_by="read",
        response_type=AlarmList,
    ),
    Endpoint(
        "PUT",
        "/v1/alarms/{name}/silence",
        silence_alarm,
        "Silence an alarm",
        role="deploy",
        served_by="lead",
        body_type=SilenceAlarmRequest,
        response_type=SilenceAlarmResponse,
    ),
    Endpoint(
        "POST",
        "/v1/alarms/{name}/test",
        send_test_notification,
        "Send a test notification",
        role="deploy",
        served_by="lead",
        response_type=TestNotificationResponse,
    ),
)
