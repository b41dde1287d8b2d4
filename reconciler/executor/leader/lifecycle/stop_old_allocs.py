"""Stop retired allocations after draining their requests.

Retirement is level-triggered: the state says which allocations are `stopping`, and the agents
report which containers exist. Containers that the state does not know, or records as finished, are
removed too. A lost replica that still runs drains in the same way, once it is not needed.
A deploy's old container that has ordinary requests after its drain lingers until they end.
"""

from __future__ import annotations

import asyncio
import contextlib
from itertools import batched, filterfalse, starmap

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.container_start_request import RUN_STOP_TIMEOUT_MS
from reconciler.executor.leader.deploy_warnings import add_lasting_warning
from reconciler.executor.leader.lifecycle.container_fault_events import record_container_incident
from reconciler.executor.leader.lifecycle.control_loop_pacing import delay_between_loop_iterations_s
from reconciler.executor.leader.lifecycle.linger_phases import (
    build_phase_command,
    find_returned_agent,
    list_phase_changes,
    list_standby_changes,
)
from reconciler.executor.leader.nodes.lag_monitor import STALE_INGRESS_S
from reconciler.executor.leader.volumes.rescue_advice import warn_deploy_of_rescues
from reconciler.executor.rpc.messages import StopRequest
from reconciler.fsm import commands as c
from reconciler.fsm.allocation_index import (
    find_active_alloc_ids_on_node,
    find_allocs_of_service,
    select_by_status,
)
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation
from reconciler.fsm.stop_verdict import StopVerdict
from reconciler.language.spec import (
    DEFAULT_STOP_TIMEOUT_MS,
    STATED_DEFAULT_STOP_TIMEOUT_MS,
    ServiceSpec,
)
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.alloc_stops import get_stop_timeout_ms, is_database, list_stop_specs
from reconciler.plan.dependency_order import (
    MAX_STOP_WAIT_S,
    is_meant_to_run,
    select_services_that_stop_later,
)
from reconciler.plan.lingering import may_finish_requests, select_ids_in_the_way
from reconciler.plan.serving import is_serving
from reconciler.util.containment import contain

log = structlog.get_logger()

STOP_RESEND_INTERVAL_S = 5.0
"""How often a stop request is resent while it has no effect."""
MAX_DRAIN_WHILE_DOWN_MS = 2_000
"""The longest wait for in-flight requests while no replica serves. New requests wait meanwhile,
and the replacement usually cannot start yet.
"""
MAX_DATABASE_DRAIN_MS = 10_000
"""The longest wait for the connections to a database that is removed or scaled to zero. Connection
pools never close them, and the database's long `stop_timeout` is meant for its shutdown.
"""
RECONNECT_GRACE_S = 10.0
"""How long a disconnected agent delays a stop. Its Envoy keeps sending requests while the agent
restarts or reconnects.
"""
MAX_CONCURRENT_PROPOSALS = 256
"""How many stopped containers are recorded at once. Their entries share a Raft commit."""


class _Drain(msgspec.Struct):
    """The time that a stopping container gets to finish its in-flight requests.

    `index` is the Raft log index at which the container was removed from the routes.
    `is_node_down`: the drain does not wait for the edge of the container's own node.
    """

    index: int
    started_at: float
    timeout_s: float
    deadline: float
    is_node_down: bool = False

    def restart_timeout(self, now: float) -> None:
        """Move the deadline to `timeout_s` from now.

        The whole drain lasts at most STALE_INGRESS_S, or `timeout_s` if that is longer.
        """
        latest = self.started_at + max(self.timeout_s, STALE_INGRESS_S)
        self.deadline = min(now + self.timeout_s, latest)


class OldAllocShutdownController(msgspec.Struct):
    """The leader's loop that stops retired allocations and task runs, once their in-flight requests
    have finished.
    """

    ledger: Ledger
    agents: AgentPool
    _drains: dict[str, _Drain] = msgspec.field(default_factory=dict)
    _sent_stops: dict[str, tuple[object, float]] = msgspec.field(default_factory=dict)

    async def run(self) -> None:
        while True:
            next_report = self.agents.event_for_next_report
            state = self.ledger.state
            delay_s = await self._reconcile()
            if pause_s := delay_between_loop_iterations_s(state):
                await asyncio.sleep(pause_s)
            await self.agents.wait_for_change(state, next_report, max(0.0, delay_s - pause_s))

    async def _reconcile(self) -> float:
        """Run one pass over the stopping allocations, and return the seconds until the
        next pass.
        """
        with contain("section", "lingering replicas"):
            await self._propose_phases(list_phase_changes(self.ledger.state, self.agents))
            requested = self._list_requested_addresses()
            now_ms = self.ledger.clock.wall_ms()
            await self._propose_phases(list_standby_changes(self.ledger.state, requested, now_ms))
        state = self.ledger.state
        stopping: list[AllocOrRun] = [
            *(a for a in state.lingering_allocs() if a.linger_phase in ("draining", "finishing")),
            *select_by_status(state.allocations, {"stopping"}),
            *select_by_status(state.runs, {"stopping"}),
        ]
        now = self.ledger.clock.monotonic()
        self._drains = {
            holder.id: self._continue_drain(state, holder) or _start_drain(state, holder, now)
            for holder in stopping
        }
        if stopping:
            await self._retire(sorted(stopping, key=lambda holder: holder.id))
        for agent in self.agents.all_connections():
            if agent.connected:
                self._stop_orphans(agent)
        tracked = set(self._drains).union(
            *(agent.allocs for agent in self.agents.all_connections())
        )
        self._sent_stops = {k: v for k, v in self._sent_stops.items() if k in tracked}
        return 0.1 if stopping else 1.0

    def _list_requested_addresses(self) -> set[str]:
        """Return the draining addresses that have an ordinary request from some ingress."""
        edges = self.agents.agents_serving_traffic(seen_within_s=RECONNECT_GRACE_S)
        return set[str]().union(*(agent.heartbeat.busy_with_requests for agent in edges))

    def _may_linger(self, state: State, holder: AllocOrRun) -> bool:
        return (
            isinstance(holder, Allocation)
            and holder.id not in self._sent_stops
            and may_finish_requests(state, holder, self.ledger.clock.wall_ms())
            and _has_serving_replica(state, holder.service)
        )

    def _continue_drain(self, state: State, holder: AllocOrRun) -> _Drain | None:
        """Return a container's drain, or None if it has none or its node has returned since."""
        drain = self._drains.get(holder.id)
        has_returned = drain and drain.is_node_down and not _is_node_down(state, holder.node)
        return None if has_returned else drain

    async def _propose_phases(self, commands: list[c.SetAllocStatus]) -> None:
        async def propose(command: c.SetAllocStatus) -> None:
            with contextlib.suppress(ProposalRejectedError):  # its record has been pruned
                await self.ledger.propose_command(command)

        await asyncio.gather(*map(propose, commands[:MAX_CONCURRENT_PROPOSALS]))

    async def _retire(self, stopping: list[AllocOrRun]) -> None:
        """Stop the containers whose requests have finished, and record those that are gone.

        A container is drained once every edge has removed it and has no request in flight
        to it. While a slow edge still sends requests to a replaced container, its timeout does not
        run. An edge that is disconnected or stale may never switch, and extends no timeout.
        """
        state = self.ledger.state
        now = self.ledger.clock.monotonic()
        edges = self.agents.agents_serving_traffic(seen_within_s=RECONNECT_GRACE_S)
        served_index = min((agent.edge_index for agent in edges), default=0)
        awaited_index = min(
            (edge.edge_index for edge in edges if edge.connected and not edge.is_ingress_stale),
            default=state.index,
        )
        busy_addresses = set[str]().union(*(agent.heartbeat.busy for agent in edges))
        still_needed = select_services_that_stop_later(
            state, (holder for holder in stopping if holder.status != "stopped")
        )
        removed: list[tuple[AllocOrRun, AgentConnection]] = []
        requested = self._list_requested_addresses()
        in_the_way = select_ids_in_the_way(state)
        phases: list[c.SetAllocStatus] = []
        for holder in stopping:
            with contain("allocation", holder.id):
                drain = self._drains[holder.id]
                is_lost = holder.status == "lost"
                was_routed = is_lost or (isinstance(holder, Allocation) and holder.routed)
                is_idle = served_index >= drain.index and holder.address not in busy_addresses
                if self._is_stop_urgent(state, holder.service):
                    drain.deadline = drain.started_at + drain.timeout_s
                elif (
                    was_routed
                    and awaited_index < drain.index
                    and _has_serving_replica(state, holder.service)
                ):
                    drain.restart_timeout(now)
                agent = find_returned_agent(state, self.agents, holder.node)
                if agent is None:
                    if (
                        isinstance(holder, Allocation)
                        and is_lost
                        and (is_idle or now >= drain.deadline)
                    ):
                        phases.append(build_phase_command(holder, "drained"))
                    continue  # an unreachable node becomes `down`, and its allocations `lost`
                if holder.id in agent.removed_allocs:
                    removed.append((holder, agent))
                elif holder.status == "stopped":
                    # A new leader has no heartbeats yet.
                    has_requests = holder.address in requested or served_index < drain.index
                    if holder.id in in_the_way or not (
                        has_requests and self._may_linger(state, holder)
                    ):
                        self._send_stop(holder.id, agent)
                elif holder.service in still_needed and now < drain.deadline + MAX_STOP_WAIT_S:
                    continue
                elif not was_routed or is_idle:
                    self._send_stop(holder.id, agent)
                elif now < drain.deadline:
                    continue
                elif (
                    not is_lost and holder.address in requested and self._may_linger(state, holder)
                ):
                    phases.append(
                        c.SetAllocStatus(
                            alloc=holder.id,
                            status="stopped",
                            was="stopping",
                            linger_phase="finishing",
                        )
                    )
                else:
                    if holder.id not in self._sent_stops:
                        log.info(
                            "drain_timed_out",
                            alloc=holder.id,
                            still_routing=[e.node for e in edges if e.edge_index < drain.index],
                            busy=[e.node for e in edges if holder.address in e.heartbeat.busy],
                        )
                    self._send_stop(holder.id, agent)
        await self._propose_phases(phases)
        for holder, agent in removed:  # first, because a deploy ends with its last stop
            with contain("killed allocation", holder.id):
                await self._warn_deploy_of_kill(holder, agent)
            with contain("rescue", holder.id):
                await warn_deploy_of_rescues(self.ledger, self.agents, holder)
        for batch in batched(removed, MAX_CONCURRENT_PROPOSALS, strict=False):
            await asyncio.gather(*starmap(self._record_removal, batch))

    def _is_stop_urgent(self, state: State, service: str) -> bool:
        """Return True if a rollback or another deploy may need the lock or the capacity of a
        service's stopping containers. A slow edge must not keep a bad version on all other nodes.
        """
        return any(
            deploy.find_service_change(service)
            for deploy in state.running_deploys()
            if self.agents.deploy_waiters.has_waiter(state, deploy.id)
            or deploy.outcome == "rolling_back"
            or deploy.pending_revert
            or deploy.is_revert
            or (deploy.origin.kind == "rollback" and not deploy.committed)
        )

    async def _warn_deploy_of_kill(self, holder: AllocOrRun, agent: AgentConnection) -> None:
        """Warn a service's running deploy, once, if a container outlasted its stop timeout."""
        report = agent.stop_reports.get(holder.id)
        verdict = report.stop_verdict if report else None
        if verdict is None or verdict.cause != "timeout" or not isinstance(holder, Allocation):
            return
        state = self.ledger.state
        deploy = state.running_deploy_for_workload(holder.service)
        if deploy is None or holder.is_lingering:
            return
        message = (
            f"a container of {holder.service} was {verdict.describe()}; raise that setting, or "
            "make the program exit sooner after its stop signal"
        )
        await add_lasting_warning(self.ledger, deploy.id, message)

    async def _record_removal(self, holder: AllocOrRun, agent: AgentConnection) -> None:
        with contain("stopped allocation", holder.id):
            agent.removed_allocs.discard(holder.id)
            report = agent.stop_reports.pop(holder.id, None)
            if report and report.timed_out and isinstance(holder, Allocation):
                await record_container_incident(
                    self.ledger, c.RecordIncident(holder.id, holder.restarts, "stop_killed")
                )
            await self._mark_stopped(holder, report.stop_verdict if report else None)

    def _send_stop(self, alloc: str, agent: AgentConnection) -> None:
        now = self.ledger.clock.monotonic()
        last_sent = self._sent_stops.get(alloc)
        if (
            last_sent
            and last_sent[0] is agent.requests
            and now - last_sent[1] < STOP_RESEND_INTERVAL_S
        ):
            return
        self._sent_stops[alloc] = (agent.requests, now)
        timeout_ms = _requested_stop_timeout_ms(self.ledger.state, alloc)
        agent.send(StopRequest(term=self.ledger.raft_term, alloc=alloc, stop_timeout_ms=timeout_ms))

    async def _mark_stopped(self, alloc: AllocOrRun, verdict: StopVerdict | None) -> None:
        self._sent_stops.pop(alloc.id, None)
        if isinstance(alloc, Allocation) and alloc.is_lingering:
            command = build_phase_command(alloc, "")
            if alloc.status == "stopped":  # for a lost replica, its node is the reason
                command = replace(command, stop_verdict=verdict)
            await self._propose_phases([command])
            return
        try:
            await self.ledger.propose_command(
                c.SetAllocStatus(
                    alloc=alloc.id, status="stopped", was="stopping", stop_verdict=verdict
                )
                if isinstance(alloc, Allocation)
                else c.SetRunStatus(run=alloc.id, status="stopped", was="stopping")
            )
        except ProposalRejectedError as rejection:
            log.info("already_ended", alloc=alloc.id, reason=rejection.what)

    def _stop_orphans(self, agent: AgentConnection) -> None:
        """Stop containers without an active record, such as those left by a crash, a lost node or a
        finished run.
        """
        state = self.ledger.state
        expected = find_active_alloc_ids_on_node(state.allocations, agent.node)
        for alloc_id in filterfalse(expected.__contains__, agent.allocs):
            alloc = state.find_alloc_or_run(alloc_id)
            if alloc is not None and not alloc.is_gone and alloc.node == agent.node:
                continue  # if it is lost, it is adopted, given up or drained
            self._send_stop(alloc_id, agent)


def _requested_stop_timeout_ms(state: State, alloc_id: str) -> int:
    """Return the timeout for a stop request, or 0 for only the container's own."""
    alloc = state.allocations.get(alloc_id)
    if alloc is None:
        return 0
    spec = state.live_spec(alloc.service)
    if alloc.status in ENDED_STATUSES and spec and spec.forbids_concurrent_containers:
        return 0  # its replacement may already run
    timeouts_ms = dict.fromkeys(item.stop_timeout_ms for item in list_stop_specs(state, alloc))
    if list(timeouts_ms) == [DEFAULT_STOP_TIMEOUT_MS, STATED_DEFAULT_STOP_TIMEOUT_MS]:
        # Before format 22, a stated 10 s was stored as the default. A container that really has
        # the longer default has started with it.
        return DEFAULT_STOP_TIMEOUT_MS
    return get_stop_timeout_ms(state, alloc)


def _start_drain(state: State, holder: AllocOrRun, now: float) -> _Drain:
    timeout_s = _drain_timeout_ms(state, holder) / 1000
    return _Drain(state.index, now, timeout_s, now + timeout_s, _is_node_down(state, holder.node))


def _is_node_down(state: State, name: str) -> bool:
    return name in state.nodes and state.nodes[name].status == "down"


def _drain_timeout_ms(state: State, holder: AllocOrRun) -> int:
    """Return how long in-flight requests may take before the container is stopped: its own stop
    timeout, or less if its service is down meanwhile or is a database that stays stopped.

    This is read when the allocation starts stopping. A removed service's specs are kept only until
    the next deploy finishes, so a later leader uses the default.
    """
    if not isinstance(holder, Allocation):
        return 0
    spec = state.spec_of_alloc(holder)
    if spec is not None:
        if _is_service_down(state, holder.service):
            return min(spec.drain_timeout_ms, MAX_DRAIN_WHILE_DOWN_MS)
        return _drain_timeout_of_spec_ms(state, spec)
    return max(
        (
            _drain_timeout_of_spec_ms(state, stored)
            for stored in state.specs.values()
            if (stored.name, stored.image) == (holder.service, holder.image)
        ),
        default=RUN_STOP_TIMEOUT_MS,
    )


def _drain_timeout_of_spec_ms(state: State, spec: ServiceSpec) -> int:
    is_internal_database = is_database(spec) and not spec.listens
    if is_internal_database and not is_meant_to_run(state, spec.name):
        return min(spec.drain_timeout_ms, MAX_DATABASE_DRAIN_MS)
    return spec.drain_timeout_ms


def _is_service_down(state: State, service: str) -> bool:
    """Return True if a service should have a replica, but none serves."""
    return is_meant_to_run(state, service) and not _has_serving_replica(state, service)


def _has_serving_replica(state: State, service: str) -> bool:
    return any(map(is_serving, find_allocs_of_service(state.allocations, service)))
