from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.plan.cluster_rebuild import assess_rebuild
from tests.plan.cluster import PlanningCluster


def statuses(cluster: PlanningCluster, later_ms: int = 0) -> dict[str, str]:
    items = assess_rebuild(cluster.state, cluster.state.time_ms + later_ms)
    return {f"{item.kind} {item.name}": item.status for item in items if item.kind != "backup"}


def start(cluster: PlanningCluster, service: str, *steps: str) -> None:
    cluster.submit(c.ScheduleAlloc(alloc=service, service=service, node="node-1", slot=0))
    for status in steps or ("starting", "running", "healthy"):
        was = cluster.state.allocations[service].status
        cluster.submit(c.SetAllocStatus(alloc=service, status=status, was=was))
