"""The reports of the nodes of `watched_release`."""

from types import SimpleNamespace

from reconciler.executor.rpc.messages import AllocReport
from tests.plan.watched_release import ALLOCS

HEALTHY = AllocReport(alloc="", phase="running", healthy=True)


def make_agents(report):
    """Stand in for nodes that send this report for every replica, or are unreachable."""
    agent = SimpleNamespace(allocs=dict.fromkeys(ALLOCS.values(), report))
    return SimpleNamespace(get_if_connected=lambda node: agent if report else None)
