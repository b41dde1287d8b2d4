"""Confirm that the old version is better, before a watch takes traffic from a version that serves.

An outage of a database fails both versions, and the new one recovers with it. So the old version
must pass a request first, and the new one must still fail after that. If the old version cannot run
beside the new one, the services that both of them name must be healthy instead.
"""

from __future__ import annotations

import asyncio
from typing import Literal

from reconciler.executor.leader.deploy.container_requests import RequestRoute
from reconciler.executor.leader.lifecycle.error_rate_monitor import DeployErrorRateMonitor
from reconciler.executor.leader.lifecycle.watch_evidence import WatchEvidence
from reconciler.fsm.state_records import Deploy, DeployFailure, ServiceChange
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.error_rate_rollback import ERROR_WINDOW_S, judge_recent_errors
from reconciler.plan.revert_preparation import find_shared_dependency_outage
from reconciler.plan.route_requests import RouteRequests, plan_route_requests
from reconciler.plan.serving import MIN_FAILED_REQUESTS, is_serving
from reconciler.plan.worker_failures import is_most_of_service, list_replicas

Confirmation = Literal["undecided", "old_is_better", "old_fails_too", "new_has_recovered"]

POLL_INTERVAL_S = 0.5
REQUEST_TIMEOUT_S = 10.0
NEW_VERSION_TIMEOUT_S = 1.0
RECONNECT_ALLOWANCE_S = 5.0
"""After an outage, the new version gets this long to replace its broken connections."""
MIN_QUIET_S = 3.0
MAX_QUIET_S = 10.0
"""The limits of the wait for a visitor's first request."""
QUIET_REQUESTS = 3
"""Within those limits, the wait is as long as this many requests took in the last minute."""
MAX_EVIDENCE_WAIT_S = 30.0


class RevertConfirmation:
    """The evidence for one pending revert. It is not stored, so a new leader begins again."""

    def __init__(
        self, ledger: Ledger, request_route: RequestRoute, evidence: WatchEvidence
    ) -> None:
        self._ledger = ledger
        self._request_route = request_route
        self._evidence = evidence
        self.result: Confirmation = "undecided"
        self.old_failure = ""
        """How the old version last failed the request, or "" if it never has."""
        self._old_attempts = 0
        self._first_asked_s: float | None = None
        self._judged_from_s: float | None = None
        self._passed_requests: RouteRequests | None = None
        self._new_failures = 0

    async def advance(
        self,
        deploy: Deploy,
        failure: DeployFailure,
        revert: ServiceChange,
        errors: DeployErrorRateMonitor | None,
    ) -> None:
        """Take one step, and update `result`. `revert` would restore the failed service."""
        if self._judged_from_s is None:
            result = await self._request_old_version(deploy, revert)
        elif self._ledger.clock.monotonic() < self._judged_from_s:
            result = "undecided"
        elif failure.is_probe_failure:
            result = await self._judge_probes(failure.service)
        else:
            result = await self._judge_errors(failure.service, errors, self._judged_from_s)
        self.result = result
        if result == "undecided":
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _request_old_version(self, deploy: Deploy, revert: ServiceChange) -> Confirmation:
        """Send the request to a container that would take over, if there is one."""
        state = self._ledger.state
        now_s = self._ledger.clock.monotonic
        old = state.specs[revert.spec_hash]
        new = state.live_spec(revert.service)
        kept = (state.allocations[slot.keep] for slot in revert.slots if slot.keep)
        allocs = [alloc for alloc in kept if alloc.status == "healthy"]
        requests = plan_route_requests(state, new, old) if new and allocs else None
        if self._first_asked_s is None:
            self._first_asked_s = now_s()
        is_overdue = now_s() - self._first_asked_s > old.health.deadline_ms / 1000
        if not allocs and (name := find_shared_dependency_outage(state, deploy, revert)):
            self.old_failure = f"it also needs {name}, which is down"
            return "old_fails_too" if is_overdue else "undecided"
        if requests and revert.service not in deploy.failed_route_checks:
            address = allocs[self._old_attempts % len(allocs)].address
            self._old_attempts += 1
            response = await self._request_route(address, requests.old, REQUEST_TIMEOUT_S)
            if response.result in ("failed", "silent"):
                self.old_failure = f"GET {requests.path}: {response.description}"
                return "old_fails_too" if is_overdue else "undecided"
            if response.result == "passed":
                self._passed_requests = requests
        self._judged_from_s = now_s() + (RECONNECT_ALLOWANCE_S if self.old_failure else 0)
        return "undecided"

    async def _judge_probes(self, service: str) -> Confirmation:
        state = self._ledger.state
        unhealthy = sum(alloc.status != "healthy" for alloc in list_replicas(state, service))
        if not is_most_of_service(state, service, unhealthy):
            return "new_has_recovered"
        return "old_is_better" if await self._evidence.fails_probes(service) else "undecided"

    async def _judge_errors(
        self, service: str, errors: DeployErrorRateMonitor | None, since_s: float
    ) -> Confirmation:
        """Judge the new version by its visitors' requests since a time, and by mill's own."""
        if errors is None:
            return "old_is_better"
        waited_s = self._ledger.clock.monotonic() - since_s
        counts, limit_percent = await errors.count_responses(service, int(waited_s))
        is_final = waited_s >= MAX_EVIDENCE_WAIT_S
        still_fails = judge_recent_errors(counts, limit_percent, is_final=is_final)
        if still_fails is not None:
            return "old_is_better" if still_fails else "new_has_recovered"
        has_passed = await self._request_new_version(service)
        if self._new_failures >= MIN_FAILED_REQUESTS:
            return "old_is_better"
        if counts.requests or waited_s < MIN_QUIET_S or (self._new_failures and not is_final):
            return "undecided"
        earlier, _ = await errors.count_responses(service, ERROR_WINDOW_S)
        if waited_s < min(MAX_QUIET_S, QUIET_REQUESTS * ERROR_WINDOW_S / max(1, earlier.requests)):
            return "undecided"
        # Nobody has come since. The earlier errors stand, unless something shows that they ended.
        requested = self._passed_requests.path if self._passed_requests and has_passed else None
        has_ended = self.old_failure or any(path == requested for path, _ in earlier.paths[:1])
        return "new_has_recovered" if has_ended else "old_is_better"

    async def _request_new_version(self, service: str) -> bool:
        """Return True if the new version passes the request that the old one has passed."""
        allocs = list(filter(is_serving, list_replicas(self._ledger.state, service)))
        if self._passed_requests is None or not allocs:
            return False
        address = allocs[self._new_failures % len(allocs)].address
        response = await self._request_route(
            address, self._passed_requests.new, NEW_VERSION_TIMEOUT_S
        )
        self._new_failures = self._new_failures + 1 if response.result == "failed" else 0
        return response.result == "passed"
