"""Derive the active alarms from the cluster's state and the agents' reports.

`mill status`, `/v1/alarms`, the web UI and notifications all use this one list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.alarms.alarm import SEVERITY_RANK, Alarm, find_root_cause
from reconciler.alarms.certificate_rules import evaluate_certificate_alarms
from reconciler.alarms.deploy_rules import (
    evaluate_interrupted_watch_alarms,
    evaluate_rollback_alarms,
)
from reconciler.alarms.drift_rules import evaluate_drift_alarm
from reconciler.alarms.expiry_rules import evaluate_clock_alarms, evaluate_expiry_alarms
from reconciler.alarms.http_error_rules import evaluate_http_error_alarms
from reconciler.alarms.incident_advice import add_incident_advice
from reconciler.alarms.incident_memory import IncidentMemory
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.internal_rules import evaluate_internal_alarms
from reconciler.alarms.link_rules import DRAIN_HINT, evaluate_link_alarms
from reconciler.alarms.log_export_rules import evaluate_log_export_alarms
from reconciler.alarms.lower_causes import link_to_lower_causes
from reconciler.alarms.machine_rules import evaluate_machine_alarms, evaluate_node_alarms
from reconciler.alarms.resource_rules import evaluate_address_alarms
from reconciler.alarms.restore_rules import evaluate_restore_alarms, evaluate_rival_alarms
from reconciler.alarms.route_rules import evaluate_closed_route_alarms, evaluate_maintenance_alarms
from reconciler.alarms.service_rules import evaluate_secret_alarms, evaluate_service_alarms
from reconciler.alarms.source_rules import evaluate_git_source_alarms
from reconciler.alarms.stalled_operation_rules import evaluate_stalled_operation_alarms
from reconciler.alarms.stop_reminders import evaluate_stop_reminders
from reconciler.alarms.task_rules import evaluate_task_alarms
from reconciler.alarms.volume_rules import (
    evaluate_backup_alarms,
    evaluate_ephemeral_data_alarms,
    evaluate_held_volume_alarms,
    evaluate_volume_alarms,
)
from reconciler.executor.rpc.messages import FailureReport
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.util.clock import FakeClock
from reconciler.util.containment import FailureTracker, contain


class RuleContext(NamedTuple):
    """The arguments of an alarm rule. `earlier` holds the alarms of the rules before it."""

    state: State
    observed: AlarmEvaluationInputs
    now_ms: int
    earlier: Sequence[Alarm]


RULES: Mapping[str, Callable[[RuleContext], Iterable[Alarm]]] = {
    "machines": lambda c: evaluate_machine_alarms(c.state, c.observed),
    "addresses": lambda c: evaluate_address_alarms(c.state),
    "clock": lambda c: evaluate_clock_alarms(c.state, c.now_ms),
    "links": lambda c: evaluate_link_alarms(c.state, c.observed),
    "nodes": lambda c: evaluate_node_alarms(c.state, c.observed, c.now_ms),
    "rollbacks": lambda c: evaluate_rollback_alarms(c.state, c.now_ms),
    "services": lambda c: evaluate_service_alarms(c.state, c.now_ms, c.observed.nodes),
    "errors": lambda c: evaluate_http_error_alarms(c.state, c.observed, c.earlier),
    "tasks": lambda c: evaluate_task_alarms(c.state),
    "secrets": lambda c: evaluate_secret_alarms(c.state),
    "sources": lambda c: evaluate_git_source_alarms(c.state, c.now_ms),
    "watches": lambda c: evaluate_interrupted_watch_alarms(c.state, c.now_ms, c.earlier),
    "stalls": lambda c: evaluate_stalled_operation_alarms(c.state, c.now_ms),
    "restore": lambda c: evaluate_restore_alarms(c.state),
    "rivals": lambda c: evaluate_rival_alarms(c.state, c.now_ms),
    "drift": lambda c: evaluate_drift_alarm(c.state),
    "backups": lambda c: evaluate_backup_alarms(c.state, c.observed, c.now_ms),
    "held volumes": lambda c: evaluate_held_volume_alarms(c.state, c.now_ms),
    "volumes": lambda c: evaluate_volume_alarms(c.state, c.observed, c.now_ms),
    "data": lambda c: evaluate_ephemeral_data_alarms(c.state, c.observed),
    "certificates": lambda c: evaluate_certificate_alarms(c.state, c.observed, c.now_ms),
    "routes": lambda c: evaluate_closed_route_alarms(c.observed),
    "maintenance": lambda c: evaluate_maintenance_alarms(c.state, c.now_ms),
    "stops": lambda c: evaluate_stop_reminders(c.state, c.observed.suspended_commits, c.now_ms),
    "expiry": lambda c: evaluate_expiry_alarms(c.state, c.observed, c.now_ms),
    "exports": lambda c: evaluate_log_export_alarms(c.state, c.observed),
}
"""The rules, in the order of their alarms. A rule wraps each of its items in `contain`."""


def evaluate_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int, memory: IncidentMemory | None = None
) -> tuple[Alarm, ...]:
    """Return all active alarms, machine alarms first. A failing rule or item is one of them.

    The ids are unique, and every `cause` refers to an alarm in the result. `memory` is updated;
    without it, all alarms count as having begun together.
    """
    alarms: list[Alarm] = []
    tracker = FailureTracker(FakeClock(0))  # one evaluation cannot tell when a failure began
    for name, rule in RULES.items():
        with tracker.track(f"alarm rule {name}"), contain("", ""):
            alarms.extend(rule(RuleContext(state, observed, now_ms, tuple(alarms))))
    with tracker.track("alarm rule causes"), contain("", ""):
        alarms = link_to_lower_causes(state, observed, alarms, memory or IncidentMemory(), now_ms)
    with tracker.track("alarm rule incident advice"), contain("", ""):
        alarms = [add_incident_advice(state, observed, alarm, now_ms) for alarm in alarms]
    failures = [
        *((node, item) for node, health in observed.nodes.items() for item in health.failures),
        *(("", FailureReport(*item)) for item in tracker.list_failures(only_lasting=False)),
    ]
    return _link_causes([*alarms, *evaluate_internal_alarms(failures)])


def _link_causes(all_alarms: Sequence[Alarm]) -> tuple[Alarm, ...]:
    ids = {alarm.id for alarm in all_alarms}
    linked = {
        alarm.id: alarm if alarm.cause in ids else replace(alarm, cause="") for alarm in all_alarms
    }
    for alarm in list(linked.values()):
        root = find_root_cause(alarm, linked)
        if alarm.kind == AlarmKind.LAG and alarm.command and not root.command:
            # Copy the advice to the root cause, because a symptom's advice is not shown.
            root = replace(root, hint=root.hint + DRAIN_HINT, command=alarm.command)
        if root.id != alarm.id:  # A root cause is as severe as its worst symptom.
            worst = min(root.severity, alarm.severity, key=SEVERITY_RANK.__getitem__)
            own = root.own_severity or root.severity
            linked[root.id] = replace(
                root, severity=worst, own_severity=own, impact=root.impact or alarm.impact
            )
    return tuple(linked.values())
