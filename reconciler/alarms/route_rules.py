"""Alarms about routes that answer 503: rejected by Envoy, or left in maintenance mode. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, format_name_list
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.executor.rpc.messages import ClosedRouteReport
from reconciler.fsm.state import State
from reconciler.fsm.state_records import STOP_REMINDER_MS
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.maintenance import describe_maintenance_mode, list_maintenance_modes


def evaluate_maintenance_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Remind of each service whose maintenance mode may have been forgotten."""
    for name, mode in list_maintenance_modes(state):
        if now_ms - mode.at_ms >= STOP_REMINDER_MS:
            yield Alarm(
                kind=AlarmKind.MAINTENANCE,
                subject=name,
                severity="soon",
                summary=describe_maintenance_mode(name, mode),
                status_lines=(),  # `mill status` names the mode from its start
                since_ms=mode.at_ms,
                impact=f"visitors of {name} get the maintenance page",
                hint="if the work is done, turn maintenance mode off",
                command=f"mill maintenance off {name}",
                headline=f"{name} is still in maintenance mode",
            )


def evaluate_closed_route_alarms(observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    """Yield one alarm for each closed route, however many nodes report it."""
    reports: dict[str, dict[str, ClosedRouteReport]] = {}
    for node, health in sorted(observed.nodes.items()):
        for route in health.closed_routes:
            reports.setdefault(route.host + route.path, {})[node] = route
    for name, by_node in sorted(reports.items()):
        route = next(iter(by_node.values()))
        summary = (
            f"route {name} of {route.service} answers 503 on {format_name_list(list(by_node))}, "
            f"because Envoy cannot apply its settings: {route.reason}"
        )
        yield Alarm(
            kind=AlarmKind.ROUTE,
            subject=route.service,
            part=name,
            severity="now",
            summary=summary,
            status_lines=(summary,),
            impact=f"clients of {name}",
            hint="change that setting of the route and deploy again, or roll back",
            command="mill routes",
            headline=f"a route of {route.service} is closed",
        )
