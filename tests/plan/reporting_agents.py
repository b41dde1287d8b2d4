"""The reports of the nodes of `watched_release`."""

from reconciler.executor.rpc.messages import AllocReport
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import ALLOCS

HEALTHY = AllocReport(alloc="", phase="running", healthy=True)


def make_agents(report):
    """Return a pool whose nodes have sent this report for every replica, or are unreachable."""
    agents = ReportedRelease({}).agents
    reports = dict.fromkeys(ALLOCS.values(), report)
    for agent in agents.all_connections():
        agent.connected = report is not None
        agent.allocs = reports
    return agents
