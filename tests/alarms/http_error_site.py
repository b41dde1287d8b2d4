from __future__ import annotations

from typing import Any, cast

from reconciler.alarms.alarm import Alarm
from reconciler.errors import Unavailable
from reconciler.executor.agent.http_error_counts import (
    RecentResponseCounter,
    ResponseCountsQuery,
    ResponseCountsReport,
)
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.executor.leader.lifecycle.http_error_recorder import HttpErrorRecorder
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from tests.alarms.active_alarms import active_alarms
from tests.plan.cluster import make_routes, make_service, make_three_node_cluster


class Site:
    """A routed service, the edge of node-1, and a ledger and clock for the leader's loop."""

    def __init__(self, **fields: object) -> None:
        self.cluster = make_three_node_cluster()
        self.deploy(**fields)
        self.clock, self.now_ms = self, self.state.time_ms
        self.edge = RecentResponseCounter()
        self.writes: list[bool] = []
        self.change_leader()

    @property
    def state(self) -> State:
        return self.cluster.state

    @property
    def alarm(self) -> Alarm | None:
        return active_alarms(self.cluster).get("errors:web")

    def wall_ms(self) -> int:
        return self.now_ms

    def deploy(self, **fields: object) -> None:
        self.cluster.deploy(make_service("web", routes=make_routes("shop.example.com"), **fields))

    def change_leader(self) -> None:
        self.recorder = HttpErrorRecorder(cast(Any, self), self._query)

    async def propose_command(self, command: c.RecordHttpErrors) -> None:
        self.writes.append(command.episode is not None)
        self.cluster.submit(command)

    async def serve(self, good: int = 0, bad: int = 0, polls: int = 1) -> None:
        """Serve this many requests before each of `polls` polls."""
        (alloc,) = self.cluster.live_alloc_nodes("web")
        for _ in range(polls):
            self.now_ms += 10_000
            for status in [200] * good + [502] * bad:
                entry = AccessLogEntry(status=status, alloc=alloc, path="/pay?card=1", visitor="a")
                self.edge.record(self.now_ms // 1000, entry)
            await self.recorder.poll()

    async def stall(self, path: str, requests: int, polls: int = 1, status: int = 0) -> None:
        """Let requests wait for 10 s before each poll. Without a `status`, the clients give up."""
        (alloc,) = self.cluster.live_alloc_nodes("web")
        for _ in range(polls):
            self.now_ms += 10_000
            for number in range(requests):
                entry = AccessLogEntry(
                    status=status,
                    alloc=alloc,
                    path=path.format("x" * number),
                    duration_ms=10_000,
                    upload_ms=0,
                )
                self.edge.record(self.now_ms // 1000, entry)
            await self.recorder.poll()

    async def _query(self, node: str, query: ResponseCountsQuery) -> ResponseCountsReport:
        if node != "node-1":
            raise Unavailable(f"{node} is not responding")
        return self.edge.report(query, self.now_ms // 1000)
