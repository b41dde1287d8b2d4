"""Monitor the HTTP error rate of newly deployed services across all nodes (`watch_errors`).

The counts are not in the Raft log, so a new leader asks the nodes again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection

import structlog

from reconciler.errors import MillError
from reconciler.executor.agent.http_error_counts import ResponseCountsQuery, ResponseCountsReport
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.deploy.failure_logs import add_log_lines
from reconciler.executor.leader.lifecycle.planned_outages import PlannedOutageTracker
from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.commands import RecordWatchErrors
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, DeployFailure, ServiceChange
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.error_rate_rollback import (
    ERROR_WINDOW_S,
    ErrorLimit,
    ResponseCounts,
    describe_error_rate_rollback,
    exceeds_error_limit,
    get_watch_error_limit,
    is_above_error_limit,
    merge_response_counts,
)
from reconciler.plan.releases.unproven_deploys import find_unproven_predecessor
from reconciler.plan.releases.watch_scope import get_origin_of_service, list_judged_changes

log = structlog.get_logger()

POLL_INTERVAL_S = 1.0
SUSPECT_POLL_INTERVAL_S = 0.25
"""While a service's share of errors is above its limit, so that the last one is seen at once."""
MAX_SERVICES_PER_S = 20
"""A deploy with more routed services is polled less often, because each takes a query per node."""
QUERY_TIMEOUT_S = 2.0
"""An unresponsive node delays each decision by this long."""

QueryNode = Callable[[str, ResponseCountsQuery], Awaitable[ResponseCountsReport]]
"""Ask the named node for its counts. Raises MillError if it does not respond in time."""


async def query_nodes(
    query_node: QueryNode, nodes: Collection[str], query: ResponseCountsQuery
) -> dict[str, ResponseCountsReport]:
    """Return the counts of those nodes that respond."""

    async def ask(node: str) -> ResponseCountsReport | None:
        try:
            return await query_node(node, query)
        except MillError as error:
            log.debug("response_counts_unavailable", node=node, reason=error.what)
            return None

    names = sorted(nodes)
    reports = zip(names, await asyncio.gather(*map(ask, names)), strict=True)
    return {name: report for name, report in reports if report is not None}


def error_rate_limits_for_deploy(
    state: State, deploy: Deploy
) -> list[tuple[ServiceChange, ErrorLimit]]:
    """Return the changes of the routed services that a watch judges, each with its limit."""
    specs = ((c, state.specs.get(c.spec_hash)) for c in list_judged_changes(state, deploy))
    return [(change, get_watch_error_limit(spec)) for change, spec in specs if spec and spec.routes]


def _find_switch_time_ms(state: State, watched: Deploy, service: str) -> int:
    """Return when a service's watched version took over."""
    origin = get_origin_of_service(state, watched, service)
    revisions = state.services[service].revisions if service in state.services else ()
    return next((r.at_ms for r in revisions if r.deploy == origin.id), origin.ended_ms)


def list_live_nodes(state: State) -> set[str]:
    return {name for name, node in state.nodes.items() if node.status != "down"}


def _is_from_failed_deploy(state: State, alloc: Allocation) -> bool:
    """Return True for a replica of a deploy, such as a hotfix, that was rolled back."""
    deploy = state.deploys.get(alloc.deploy)
    return deploy is not None and deploy.failure is not None and not deploy.is_revert


class DeployErrorRateMonitor:
    """Polls all nodes for the HTTP request and error counts of a deploy's services, to detect a
    faulty new version. It polls until `failure` has a result, or `stop` is called.

    `excess_errors` describes errors that were above the limit but caused no rollback, because the
    old version was about as bad. `undecided` has the services whose error rate is above the limit
    but cannot be judged yet, each with the reason.
    """

    def __init__(
        self, ledger: Ledger, agents: AgentPool, query_node: QueryNode, deploy: Deploy
    ) -> None:
        self._ledger = ledger
        self._query_node = query_node
        self._agents = agents
        self._deploy = deploy
        # By service and node, and kept while a node is unresponsive or has restarted.
        self._baselines: dict[str, dict[str, ResponseCounts]] = {}
        self._requests: dict[tuple[str, str], int] = {}
        self._recovered_s: dict[str, float] = {}
        self._suspects: set[str] = set()
        self.excess_errors = deploy.excess_errors
        self.undecided: dict[str, str] = {}
        self._outages = PlannedOutageTracker()
        self._observer = asyncio.create_task(self._observe_outages())
        self.failure = asyncio.create_task(self._wait_for_failure())

    def resume(self, recovered: str = "") -> None:
        """Poll again after a failure, and count only the later responses of `recovered`."""
        self._recovered_s[recovered] = self._ledger.clock.monotonic()
        if self.failure.done():
            self.failure = asyncio.create_task(self._wait_for_failure())

    async def count_responses(self, service: str, window_s: int) -> tuple[ResponseCounts, int]:
        """Return a service's responses of the last seconds, and its limit in percent."""
        state = self._ledger.state
        for change, limit in error_rate_limits_for_deploy(state, self._deploy):
            if change.service == service and window_s > 0:
                reports = await self._collect(change, list_live_nodes(state), window_s=window_s)
                return merge_response_counts(item.new for item in reports.values()), limit.percent
        return ResponseCounts(), 0

    async def stop(self) -> None:
        self.failure.cancel()
        self._observer.cancel()
        await asyncio.gather(self.failure, self._observer, return_exceptions=True)

    async def _observe_outages(self) -> None:
        """Show each state to the tracker, because an outage may fit between two polls."""
        state = self._ledger.state
        services = [item.service for item, _ in error_rate_limits_for_deploy(state, self._deploy)]
        while True:
            now_s = self._ledger.clock.monotonic()
            for service in services:
                self._outages.affects_errors_of(state, service, now_s)
                self._outages.list_rebooted_nodes(state, self._agents, service, now_s)
            state = await self._ledger.wait_for_change(state)

    @property
    def requests_seen(self) -> int:
        """The number of requests that the new allocations had served at the last poll."""
        return sum(self._requests.values())

    async def _wait_for_failure(self) -> DeployFailure:
        while True:
            count = len(error_rate_limits_for_deploy(self._ledger.state, self._deploy))
            is_suspect = self._suspects and not self.excess_errors
            interval_s = SUSPECT_POLL_INTERVAL_S if is_suspect else POLL_INTERVAL_S
            await asyncio.sleep(max(interval_s, count / MAX_SERVICES_PER_S))
            if failure := await self.poll():
                return failure

    async def poll(self) -> DeployFailure | None:
        """Check each service once, and return a failure if the deploy must be rolled back."""
        self._deploy = self._ledger.state.deploys.get(self._deploy.id, self._deploy)
        limits = error_rate_limits_for_deploy(self._ledger.state, self._deploy)
        failures = await asyncio.gather(*(self._check(change, limit) for change, limit in limits))
        state = self._ledger.state
        deploy = state.deploys.get(self._deploy.id)
        if deploy is not None and self.excess_errors and not deploy.excess_errors:
            with contextlib.suppress(MillError):  # the next poll tries again
                await self._ledger.propose_command(
                    RecordWatchErrors(self._deploy.id, self.excess_errors)
                )
        return next(filter(None, failures), None)

    async def _check(self, change: ServiceChange, limit: ErrorLimit) -> DeployFailure | None:
        """Return a failure if a service's errors call for a rollback.

        A node that does not respond contributes no counts. If the others report a rate above the
        limit, the watch cannot pass until that node responds or is `down`.
        """
        state = self._ledger.state
        nodes = list_live_nodes(state)
        window_s = ERROR_WINDOW_S
        if recovered_s := self._recovered_s.get(change.service):
            window_s = int(self._ledger.clock.monotonic() - recovered_s)
        reports = await self._collect(change, nodes, window_s=window_s)
        new, old = self._merge(change.service, reports)
        state = self._ledger.state
        now_s = self._ledger.clock.monotonic()
        has_outage = self._outages.affects_errors_of(state, change.service, now_s)
        rebooted = self._outages.list_rebooted_nodes(state, self._agents, change.service, now_s)
        reliable = reports.keys() - rebooted
        self._suspects.discard(change.service)
        if 100 * new.errors > limit.percent * new.requests:
            self._suspects.add(change.service)
        if reliable == nodes or change.service not in self._suspects:
            self.undecided.pop(change.service, None)
        elif reports.keys() == nodes:
            self.undecided[change.service] = "a node's restart kept its errors from being judged"
        else:
            self.undecided[change.service] = "a node did not report its failed requests"
        if reliable != nodes and is_above_error_limit(new, *limit):
            # A node has rebooted, or has failed and is not marked as down yet. The edges count the
            # requests that died with it, so count again without its allocations.
            reports = await self._collect(change, set(reports), rebooted, window_s)
            new, old = self._merge(change.service, reports)
        if not is_above_error_limit(new, *limit):
            return None
        if has_outage:
            self.undecided[change.service] = "a dependency was stopped for maintenance"
            return None
        reason = describe_error_rate_rollback(change.service, new, old, limit.percent)
        # The errors of an unproven version are no excuse, unless its own predecessor had them too.
        origin = get_origin_of_service(state, self._deploy, change.service)
        earlier = find_unproven_predecessor(state, origin, change.service)
        if (earlier and not earlier.excess_errors) or exceeds_error_limit(new, old, limit.percent):
            failure = DeployFailure(reason=reason, service=change.service)
            return await add_log_lines(state, self._agents, self._deploy, failure)
        self.excess_errors = reason
        return None

    def _merge(
        self, service: str, reports: dict[str, ResponseCountsReport]
    ) -> tuple[ResponseCounts, ResponseCounts]:
        """Sum all nodes' counts for a service's new version, and for its old one."""
        baselines = self._baselines.setdefault(service, {})
        for node, report in reports.items():
            if node not in baselines or report.old.requests > baselines[node].requests:
                baselines[node] = report.old
            self._requests[service, node] = max(
                self._requests.get((service, node), 0), report.new.total_requests
            )
        return (
            merge_response_counts(report.new for report in reports.values()),
            merge_response_counts(baselines.values()),
        )

    async def _collect(
        self,
        change: ServiceChange,
        nodes: set[str],
        rebooted: Collection[str] = (),
        window_s: int = ERROR_WINDOW_S,
    ) -> dict[str, ResponseCountsReport]:
        """Query the nodes for a service's counts, without the new allocations on `rebooted`."""
        state = self._ledger.state
        allocs = [
            alloc
            for alloc in find_allocs_of_service(state.allocations, change.service)
            if alloc.status != "lost"
        ]
        switch_ms = _find_switch_time_ms(state, self._deploy, change.service)
        baseline_start_ms = switch_ms - ERROR_WINDOW_S * 1000
        query = ResponseCountsQuery(
            new_allocs=tuple(
                alloc.id
                for alloc in allocs
                # A later deploy that keeps the containers gives them its own revision.
                if alloc.revision >= change.to_revision
                and not _is_from_failed_deploy(state, alloc)
                and alloc.node in nodes
                and alloc.node not in rebooted
                # A deleted service of the same name had these revision numbers too.
                and not 0 < alloc.ended_ms < switch_ms
            ),
            old_allocs=tuple(
                alloc.id
                for alloc in allocs
                if alloc.revision == change.from_revision
                and not 0 < alloc.ended_ms < baseline_start_ms
            ),
            switch_age_s=max(0, self._ledger.clock.wall_ms() - switch_ms) // 1000,
            window_s=min(window_s, ERROR_WINDOW_S),
            with_visitors=True,
        )
        return await query_nodes(self._query_node, nodes, query)
