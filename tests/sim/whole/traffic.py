"""HTTP traffic through the simulated edges, so that `watch_errors` has something to count."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.plan.route_requests import RouteRequest, RouteResponse
from tests.sim.whole.process import SimClock
from tests.support.service_calls import find_callee

if TYPE_CHECKING:
    from tests.sim.whole.world import SimCluster

FAILING_USER = "4"
"""A version of `web` with this `user` is healthy, and fails FAILING_SHARE of its requests."""
FAILING_SHARE = 0.3
INTERVAL_STEPS = 10
REQUESTS_PER_INTERVAL = 5
"""Five requests every 100 ms make 50 a second."""


class SimTraffic:
    """Requests to `web`. They have their own random numbers, so they change no other choice."""

    def __init__(self, world: SimCluster) -> None:
        self._world = world
        self.rng = random.Random(0)
        self.clients = 20
        self.background_share = 0.0
        self.has_backend = False
        """`web` calls `api`, which calls it back. Only then does mill's request get a response."""
        self.mixed_checks: list[str] = []
        """The containers of `web` that have called another version for one of mill's requests."""
        self._failed_allocs: set[str] = set()

    def step(self) -> None:
        """Send the requests that are due, each to a random edge."""
        if self._world.steps % INTERVAL_STEPS:
            return
        edges = [node for node in self._world.present if node.powered]
        for node in (
            self.rng.choices(edges, k=REQUESTS_PER_INTERVAL) if edges and self.clients else ()
        ):
            allocs = [
                endpoint.alloc
                for cluster in node.edge.clusters
                if cluster.service == "web"
                for endpoint in cluster.endpoints
                if not endpoint.draining
            ]
            if allocs:
                alloc = self.rng.choice(allocs)
                node.responses.record(
                    SimClock(node).wall_ms() // 1000,
                    AccessLogEntry(
                        alloc=alloc,
                        status=self._respond(alloc),
                        visitor=f"192.0.2.{self.rng.randrange(self.clients)}",
                        path="/checkout",
                    ),
                )

    def check_rollback(self, deploy: Deploy) -> None:
        """Fail the run if `deploy` was rolled back for HTTP errors that it never returned."""
        if deploy.failure is None or "HTTP 5xx" not in deploy.failure.reason:
            return
        state = self._world.cluster_invariants.newest
        # An heir is rolled back together with the deploy whose watch it has taken over.
        watched = state.deploys[deploy.inherited.get("web", deploy.id)]
        change = watched.find_service_change("web")
        # A later deploy that keeps the containers gives them its own revision.
        if change is None or not any(
            alloc.id in self._failed_allocs
            and (alloc.revision == change.to_revision or alloc.deploy == watched.id)
            for alloc in state.allocations.values()
        ):
            self._world.fail(f"{deploy.id} returned no errors: {deploy.failure.reason}")

    async def request_route(self, address: str, _request: RouteRequest, _s: float) -> RouteResponse:
        """Answer one of mill's own requests, which fails unless all calls reach one version."""
        if not self.has_backend:
            return RouteResponse("unsent")
        allocs = self._world.cluster_invariants.newest.active_allocs_of_service("web")
        web = next(alloc for alloc in allocs if alloc.address == address)
        api = self._connect(web, "api")
        hook = api and self._connect(api, "web")
        if not hook or len({alloc.revision for alloc in (web, api, hook)}) > 1:
            self.mixed_checks.append(web.id)
            return RouteResponse("failed", "HTTP 500")
        status = self._respond(web.id)
        return RouteResponse("passed" if status == 200 else "failed", f"HTTP {status}")

    def _connect(self, caller: Allocation, service: str) -> Allocation | None:
        node = self._world.all_nodes[caller.node]
        routed = {e.alloc for c in node.edge.clusters for e in c.endpoints if not e.draining}
        return find_callee(node.edge_state, caller, service, routed)

    def _respond(self, alloc: str) -> int:
        container = next(
            (
                node.containers.by_alloc[alloc]
                for node in self._world.present
                if alloc in node.containers.by_alloc
            ),
            None,
        )
        if container is None or container.exit_status is not None:
            return 0
        share = FAILING_SHARE if container.request.user == FAILING_USER else self.background_share
        if self.rng.random() >= share:
            return 200
        self._failed_allocs.add(alloc)
        return 500
