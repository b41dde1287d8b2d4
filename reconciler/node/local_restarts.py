"""Keep a node's services running while it has no leader.

The node then does the part of the leader's healing that needs no agreement: it restarts its own
allocations, by the same rules and from the last state that it applied. It never places, moves or
stops one. A local restart keeps the leader's incarnation number, so that any later request of a
leader, of any version, takes precedence.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.server import AgentServer
from reconciler.executor.leader.agent_connections import LeaderTimings
from reconciler.executor.leader.alloc_status import (
    classify_alloc_failure,
    describe_alloc_failure,
    is_planned_exit,
)
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.executor.leader.unhealthy_replicas import needs_restart
from reconciler.executor.rpc.messages import AllocReport, StartRequest
from reconciler.fsm.allocation_index import copy_allocations_with_update
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    PLANNED_EXIT_REASON,
    Allocation,
    AllocStatus,
    UnhealthyRouting,
)
from reconciler.ledger.last_known_state import AppliedPosition
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.dependency_order import is_being_restored
from reconciler.plan.missing_containers import describe_missing_container
from reconciler.plan.restart_policy import (
    BACKOFF_RESET_MS,
    can_restart_unhealthy_replica,
    is_failed_start,
)
from reconciler.plan.serving import select_unhealthy_routing
from reconciler.util.aligned_timers import TICK_S, sleep_until_next_tick
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.containment import contain, report_failure

log = structlog.get_logger()

LEADER_WAIT_S = 3.0
"""How long a node waits after it has lost its leader. An election takes about a second."""
STARTUP_WAIT_S = 10.0
"""How long a node that has just started waits for a leader, which may have replaced its
allocations. In that time it also learns from reachable peers if it was removed.
"""
POLL_INTERVAL_S = 0.5


def is_in_service(alloc: Allocation) -> bool:
    """Return True if an allocation is a committed replica that is not being retired."""
    return alloc.live and alloc.status != "stopping"


def has_unfinished_deploy(state: State, alloc: Allocation) -> bool:
    deploy = state.deploys.get(alloc.deploy)
    return deploy is not None and not deploy.is_finished


def build_local_start_request(state: State, alloc: Allocation, term: int) -> StartRequest | None:
    """Return the request with which a node starts an allocation without a leader, or None if
    `state` does not allow that.

    Unlike the saved request, it reflects whether a volume has held data since, or is moving.
    """
    spec = state.spec_of_alloc(alloc)
    if spec is None or spec.singleton:
        return None
    if not is_in_service(alloc) or has_unfinished_deploy(state, alloc):
        return None
    if is_being_restored(state, spec):
        return None
    return alloc_start_request(state, alloc, term)


class LocalStatus(NamedTuple):
    """What the leader would record about an allocation."""

    status: AllocStatus
    unhealthy_routing: UnhealthyRouting = ""


class LocalStateView:
    """The cluster state for the node's own edge: the ledger's, with the status of local allocations
    replaced while no leader records it.

    After a start it is empty, so that the edge keeps what it has, until Raft has reached the last
    known state or the local statuses are known. That state may name containers that a reboot has
    ended. On a node without a last known state, it is empty until the log has reached the entry in
    which `node` joined.
    """

    def __init__(self, ledger: Ledger, position: AppliedPosition, node: str = "") -> None:
        self._ledger = ledger
        self._position = position
        self._joining_node = "" if position.index else node
        self._placeholder = State() if position.index or node else None
        self.statuses: dict[str, LocalStatus] = {}
        self._cached: tuple[State, State] | None = None

    def _has_caught_up(self) -> bool:
        if self._joining_node:
            return self._joining_node in self._ledger.state.nodes
        ledger = self._ledger
        return (self._position.is_reached and not ledger.is_state_recovered) or ledger.is_leader

    def stop_waiting_for_log(self) -> None:
        """Show the ledger's state from now on."""
        if self._placeholder is not None:
            self._placeholder = None
            self._ledger.notify_state_changed(0)

    @property
    def state(self) -> State:
        if self._placeholder is not None:
            if not self._has_caught_up():
                return self._placeholder
            self._placeholder = None
        state = self._ledger.state
        if not self.statuses:
            return state
        if self._cached is None or self._cached[0] is not state:
            changed = [
                replace(alloc, status=status, unhealthy_routing=routing)
                for alloc_id, (status, routing) in self.statuses.items()
                if (alloc := state.allocations.get(alloc_id)) and is_in_service(alloc)
            ]
            allocations = copy_allocations_with_update(state.allocations, *changed)
            self._cached = state, replace(state, allocations=allocations)
        return self._cached[1]

    def set_statuses(self, statuses: dict[str, LocalStatus]) -> None:
        if statuses != self.statuses:
            self.statuses = statuses
            self._cached = None
            self._ledger.notify_state_changed(0)

    async def wait_for_change(self, seen: State) -> State:
        """Wait until the state differs from `seen`, and return the latest state."""
        while self.state is seen:
            await self._ledger.wait_for_notification()
        return self.state


class _FailureSeries(msgspec.Struct):
    """One allocation's recent failures. `has_served`: its current container has been healthy."""

    has_served: bool
    healthy_at: float = math.inf
    unhealthy_at: float = math.inf
    count: int = 0
    failed_starts: int = 0
    restart_at: float | None = None


class LocalRestartController(msgspec.Struct):
    """The loop that restarts a node's failed allocations while it has no leader.

    `has_raft_leader` is false if Raft knows no leader, or cannot tell because the log is closed.
    `can_isolate_networks` is false while the rules for private networks cannot be loaded.
    """

    node: str
    ledger: Ledger
    position: AppliedPosition
    view: LocalStateView
    supervisor: AllocSupervisor
    agent: AgentServer
    has_raft_leader: Callable[[], bool]
    can_isolate_networks: Callable[[], bool] = lambda: True
    backoff_s: tuple[float, ...] = LeaderTimings().restart_backoff_s
    _failures: dict[str, _FailureSeries] = msgspec.field(default_factory=dict)
    _reported: asyncio.Event = msgspec.field(default_factory=asyncio.Event)

    def on_alloc_report(self) -> None:
        """Wake the loop, because a container's condition has changed."""
        self._reported.set()

    async def run(self) -> None:
        now = self.ledger.clock.monotonic
        restart_from = now() + STARTUP_WAIT_S
        had_leader = False
        changed_at = now()
        while True:
            self._reported.clear()
            has_leader = self._check_leader_contact()
            if has_leader != had_leader:
                had_leader = has_leader
                changed_at = now()
            try:
                if has_leader:
                    self._yield_to_leader(now() - changed_at)
                elif now() - changed_at < LEADER_WAIT_S:
                    pass
                elif self.position.is_reached:
                    self._reconcile(can_restart=now() >= restart_from)
            except Exception as error:
                log.exception("local_restarts_failed")
                report_failure("", "", error)
            if has_leader and not self.view.statuses:
                await sleep_until_next_tick(TICK_S)
            else:
                await completes_within(POLL_INTERVAL_S, self._reported.wait())

    def _check_leader_contact(self) -> bool:
        """Return True if a leader is in charge of this node's agent.

        An open session proves little: a leader that lost power or was cut off does not close it.
        Raft may be unavailable on this node only, as with a full disk. So if Raft knows no leader,
        the session counts only while its heartbeats are acknowledged.
        """
        has_session = self.agent.has_session
        has_raft_leader = self.has_raft_leader()
        if self.supervisor.request_heartbeat_acks(required=has_session and not has_raft_leader):
            self.agent.send_heartbeat()
        return has_session and (
            has_raft_leader or self.supervisor.last_acknowledged_age_s < LEADER_WAIT_S
        )

    def _yield_to_leader(self, contact_s: float) -> None:
        """Keep each local status only until the leader has recorded the same, so that the edge
        neither drops a healthy container nor uses one that is still starting.
        """
        self._failures.clear()
        if contact_s >= STARTUP_WAIT_S:
            self.supervisor.forget_missing_containers()
            if self.has_raft_leader():
                # After a forced recovery, the log may never reach the last known state.
                if self.ledger.is_state_recovered:
                    self.ledger.use_recovered_state(None)
                self.view.stop_waiting_for_log()
        if self.view.statuses:
            statuses = self._observe_statuses()
            self.view.set_statuses({k: v for k, v in statuses.items() if k in self.view.statuses})

    def _list_local_allocs(self) -> list[tuple[Allocation, AllocReport | None]]:
        reports = {report.alloc: report for report in self.supervisor.list_alloc_reports()}
        allocs = filter(is_in_service, self.ledger.state.active_allocs_on_node(self.node))
        return [(alloc, reports.get(alloc.id)) for alloc in allocs]

    def _observe_statuses(self) -> dict[str, LocalStatus]:
        """Return the status of each local allocation for which the state has a different one."""
        statuses = ((a, self._observe_status(a, report)) for a, report in self._list_local_allocs())
        return {a.id: status for a, status in statuses if status != (a.status, a.unhealthy_routing)}

    def _observe_status(self, alloc: Allocation, report: AllocReport | None) -> LocalStatus:
        if report is None or report.phase != "running":
            return LocalStatus("starting")
        if report.healthy:
            return LocalStatus("healthy")
        series = self._failures.get(alloc.id)
        has_served = series.has_served if series else _has_served(alloc, report)
        routing = select_unhealthy_routing(self.ledger.state, alloc, report, has_served=has_served)
        if not has_served:
            return LocalStatus("running" if routing else "starting", routing)
        is_just_adopted = report.healthy is None
        return LocalStatus(alloc.status if is_just_adopted else "running", routing)

    def _reconcile(self, *, can_restart: bool) -> None:
        allocs = self._list_local_allocs()
        self._failures = {
            alloc.id: self._failures.get(alloc.id) or _FailureSeries(_has_served(alloc, report))
            for alloc, report in allocs
        }
        self.view.set_statuses(self._observe_statuses())
        if self.ledger.is_state_recovered:
            self.view.stop_waiting_for_log()
        for alloc, report in allocs:
            with contain("allocation", alloc.id):
                series = self._failures[alloc.id]
                reason = self._find_restart_reason(alloc, report, series)
                if not reason:
                    series.restart_at = None
                elif can_restart and (
                    report is None or reason == PLANNED_EXIT_REASON or self._is_backoff_over(series)
                ):
                    self._restart(alloc, report, reason, series)

    def _find_restart_reason(
        self, alloc: Allocation, report: AllocReport | None, series: _FailureSeries
    ) -> str:
        """Update an allocation's series, and return why it needs a restart, or ""."""
        if report is None:
            was_shut_down = alloc.id in self.supervisor.shut_down_allocs
            return describe_missing_container(was_shut_down=was_shut_down)
        now = self.ledger.clock.monotonic()
        if report.phase == "running" and report.healthy:
            series.has_served, series.unhealthy_at = True, math.inf
            series.healthy_at = min(series.healthy_at, now)
        if report.phase == "running" and report.healthy is False:
            series.unhealthy_at = min(series.unhealthy_at, now)
            if not needs_restart(
                self.view.state,
                alloc,
                report,
                has_served=series.has_served,
                unhealthy_s=now - series.unhealthy_at,
                now_ms=self.ledger.clock.wall_ms(),
            ):
                return ""
            if not can_restart_unhealthy_replica(self.view.state, alloc):
                return ""
        elif report.phase not in ("exited", "error"):
            return ""
        if is_planned_exit(replace(alloc, restarts=report.restarts, status="running"), report):
            return PLANNED_EXIT_REASON
        return describe_alloc_failure(report, self.ledger.state.spec_of_alloc(alloc))

    def _is_backoff_over(self, series: _FailureSeries) -> bool:
        """Return whether a failed allocation may start again. The first call starts the wait."""
        now = self.ledger.clock.monotonic()
        if series.restart_at is None:
            if now - series.healthy_at >= BACKOFF_RESET_MS / 1000:
                series.count = 0
            series.restart_at = now + self.backoff_s[min(series.count, len(self.backoff_s) - 1)]
        return now >= series.restart_at

    def _restart(
        self, alloc: Allocation, report: AllocReport | None, reason: str, series: _FailureSeries
    ) -> None:
        state = self.ledger.state
        spec = state.spec_of_alloc(alloc)
        failed_starts = 0
        if (
            spec
            and report
            and reason != PLANNED_EXIT_REASON
            and is_failed_start(
                spec,
                has_served=series.has_served,
                is_restart=series.count > 0,
                run_s=report.since_start_s,
            )
        ):
            failed_starts = series.failed_starts + 1
        alloc = replace(alloc, failed_starts=failed_starts)
        request = build_local_start_request(state, alloc, self.ledger.raft_term)
        if request is None or (request.network and not self.can_isolate_networks()):
            return
        kind = (
            classify_alloc_failure(report) if report and reason != PLANNED_EXIT_REASON else "other"
        )
        if self.supervisor.restart_locally(request, reason, kind):
            log.info("alloc_restarted_locally", alloc=alloc.id, reason=reason)
            count = 0 if reason == PLANNED_EXIT_REASON else series.count + 1
            self._failures[alloc.id] = _FailureSeries(
                has_served=False, count=count, failed_starts=failed_starts
            )
            self.view.set_statuses(self._observe_statuses())  # the next replica waits for this one


def _has_served(alloc: Allocation, report: AllocReport | None) -> bool:
    """Return True if the state shows that the reported container has been healthy."""
    return (
        report is not None
        and not report.local_restart_reason
        and (report.restarts, report.local_restarts) <= (alloc.restarts, alloc.local_restarts)
        and (alloc.status == "healthy" or alloc.healthy_ms > alloc.started_ms > 0)
    )
