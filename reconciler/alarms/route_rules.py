"""Alarms about routes that Envoy has rejected. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, format_name_list
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.executor.rpc.messages import ClosedRouteReport
from reconciler.language.alarm_kinds import AlarmKind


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
            what=summary,
            told=(summary,),
            who=f"clients of {name}",
            hint="change that setting of the route and deploy again, or roll back",
            line="mill routes",
            headline=f"a route of {route.service} is closed",
        )
