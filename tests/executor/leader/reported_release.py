"""The leader's view of `tests.plan.watched_release`: its log, and the reports of its agents."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import AllocReport
from tests.plan.watched_release import ALLOCS, DEPLOY, edit_release
from tests.releases.event_loop import StoryEventLoop
from tests.support.fake_replica import memory_ledger


class _StoppedClock:
    def __init__(self, now_s: float) -> None:
        self.now_s = now_s

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return round(1000 * self.now_s)


class ReportedRelease:
    """A leader at `now_s`, whose agents have just reported that all containers are healthy.

    `edits` are those of `edit_release`, and `NODE.agent.FIELD` and `ALLOC.report.FIELD`.
    """

    def __init__(self, edits: dict[str, object], now_s: float = 100.0) -> None:
        def select(prefix: str) -> dict[str, object]:
            return {k.removeprefix(prefix): v for k, v in edits.items() if k.startswith(prefix)}

        self.state = edit_release(
            {k: v for k, v in edits.items() if k.split(".")[-2] not in ("agent", "report")}
        )
        self.deploy = self.state.deploys[DEPLOY]
        self.clock = _StoppedClock(now_s)
        self.ledger, replica = memory_ledger(self.clock)
        replica.machine.state = self.state
        replica.entries = [b""] * self.state.index
        self.agents = AgentPool(self.ledger, "node-1", PeerCredentials(b"", b"", b""), self.clock)
        for node in self.state.nodes:
            agent = AgentConnection(
                node, "", self.clock, self.agents.wake_report_waiters, connected=True, seen_at=now_s
            )
            for name, alloc in ALLOCS.items():
                if self.state.allocations[alloc].node == node:
                    report = AllocReport(alloc=alloc, phase="running", healthy=True)
                    agent.allocs[alloc] = replace(report, **select(f"{name}.report."))
            self.agents._agents[node] = replace(agent, **select(f"{node}.agent."))

    def run(self, coroutine):
        """Run a step of a controller, whose waits take no real time."""
        loop = StoryEventLoop()
        try:
            return loop.run(coroutine)
        finally:
            loop.cancel_tasks_and_close()
