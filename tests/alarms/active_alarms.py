from __future__ import annotations

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.rules import evaluate_alarms
from reconciler.fsm import commands as c
from tests.plan.cluster import PlanningCluster


def active_alarms(
    cluster: PlanningCluster, observed: AlarmEvaluationInputs | None = None, later_ms: int = 0
) -> dict[str, Alarm]:
    observed = observed or AlarmEvaluationInputs(
        nodes={name: ReportedNodeHealth() for name in cluster.state.nodes}
    )
    return {
        alarm.id: alarm
        for alarm in evaluate_alarms(cluster.state, observed, cluster.state.time_ms + later_ms)
    }


def crash_allocation(cluster: PlanningCluster, alloc: str, reason: str) -> None:
    """Record that the allocation exited and is restarting, without becoming healthy."""
    record = cluster.state.allocations[alloc]
    cluster.submit(
        c.SetAllocStatus(
            alloc=alloc,
            status="starting",
            was=record.status,
            reason=reason,
            restarts=record.restarts + 1,
        )
    )
