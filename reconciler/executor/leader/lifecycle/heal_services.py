"""Keep live services running: restart failed allocations and replace lost ones.

The loop is level-triggered. An allocation that exits leaves the routes at once and is restarted
with backoff; `unhealthy_replicas.py` has the rules for one that fails its probe. An allocation that
is lost, or is down on a suspect node, is replaced on another node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from itertools import count
from operator import attrgetter

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.alloc_status import (
    AllocCondition,
    alloc_condition_from_report,
    classify_alloc_failure,
    describe_alloc_failure,
    is_planned_exit,
    next_alloc_status,
)
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.executor.leader.lifecycle.container_fault_events import (
    ResourceLimitEventRecorder,
    record_local_restarts,
)
from reconciler.executor.leader.lifecycle.control_loop_pacing import delay_between_loop_iterations_s
from reconciler.executor.leader.lifecycle.healing_worklist import HealingWorklist
from reconciler.executor.leader.lifecycle.leftover_replicas import find_leftover_in_the_way
from reconciler.executor.leader.lifecycle.needed_replicas import NeededReplicaTracker
from reconciler.executor.leader.lifecycle.replica_eviction import ReplicaEvictor
from reconciler.executor.leader.nodes.status_commands import (
    build_down_command,
    build_ready_command,
    build_witness_update,
)
from reconciler.executor.leader.unhealthy_replicas import needs_restart
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm import commands as c
from reconciler.fsm.allocation_index import find_active_allocs, find_active_allocs_of_services
from reconciler.fsm.apply_allocations import (
    healing_blocked_reason,
    is_uncommitted_alloc_needed_for_traffic,
)
from reconciler.fsm.apply_volumes import find_draining_node_to_return_to
from reconciler.fsm.images import is_image_awaiting_restore
from reconciler.fsm.node_versions import describe_too_old_version
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    PLANNED_EXIT_REASON,
    PROGRAM_FAILURES,
    Allocation,
    AllocStatus,
    FailureKind,
    Node,
    UnhealthyRouting,
)
from reconciler.language.spec import ServiceSpec
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.capacity import find_node_for_replica_or_none
from reconciler.plan.restart_policy import (
    can_restart_unhealthy_replica,
    count_failed_starts,
    has_served_since_start,
    restart_delay_s,
    was_stable,
)
from reconciler.plan.restore_placement import (
    RestorePlacement,
    is_production,
    plan_restored_services,
)
from reconciler.plan.serving import select_unhealthy_routing
from reconciler.plan.stop_first import is_leftover, list_leftover_replicas
from reconciler.plan.stored_reasons import read_failure_kind
from reconciler.plan.volumes import (
    is_volume_restored_for_running_deploy,
    is_volume_used_by_rolling_back_deploy,
)
from reconciler.plan.watch.revert_plan import awaits_reverted_containers
from reconciler.plan.watch.standbys import list_standbys, make_standby_stop
from reconciler.plan.worker_failures import was_excused_since_start
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.containment import contain

log = structlog.get_logger()

POLL_INTERVAL_S = 0.5
DEBOUNCE_S = 0.02
"""Reports arrive in bursts and each pass compares all records, so run one pass per burst."""
IDLE_TO_WORK_RATIO = 3
"""Sleep this many times as long as a pass took, so that passes over thousands do not delay deploys.
"""
STALL_THRESHOLD_S = 5.0
"""A leader that was paused for this long cannot conclude that a node is unresponsive."""

RUNTIME_FAULT_GRACE_S = 2.0
"""How long containerd must be down before that is recorded. A normal restart takes less."""
MAX_FAULT_CHARS = 300


def _ready_nodes(state: State) -> set[str]:
    return {node.name for node in state.nodes.values() if node.status == "ready"}


def _vacant_slots(
    ready: set[str], spec: ServiceSpec, occupied: Mapping[int, str]
) -> list[tuple[int, set[str]]]:
    """Return the numbers of a service's missing replicas (vacant slots), each with the nodes on
    which it may be placed. `ready` names the nodes that are ready.
    """
    if not spec.per_node:
        return [(slot, ready) for slot in range(spec.replicas) if slot not in occupied]
    numbers = (slot for slot in count() if slot not in occupied)
    return [(next(numbers), {node}) for node in sorted(ready - set(occupied.values()))]


class AllocHealingController(msgspec.Struct):
    """The leader's loop that restarts and replaces failed allocations, and marks nodes down or
    ready.
    """

    ledger: Ledger
    agents: AgentPool
    new_id: Callable[[str], str]
    _restart_at: dict[str, float] = msgspec.field(default_factory=dict)
    _unhealthy_since: dict[str, float] = msgspec.field(default_factory=dict)
    _restart_baseline: dict[str, int] = msgspec.field(default_factory=dict)
    """Per allocation, the restarts before its current series of failures. A new leader starts a
    new series."""
    _limit_recorder: ResourceLimitEventRecorder = msgspec.field(
        default_factory=ResourceLimitEventRecorder
    )
    _evictor: ReplicaEvictor = msgspec.field(default_factory=ReplicaEvictor)
    _needed: NeededReplicaTracker = msgspec.field(default_factory=NeededReplicaTracker)
    _fault_since: dict[str, float] = msgspec.field(default_factory=dict)
    _nodes_checked_at: float = float("inf")
    _last_pass: tuple[State, int] | None = None
    _worklist: HealingWorklist = msgspec.field(default_factory=HealingWorklist)

    async def run(self) -> None:
        while True:
            next_report = self.agents.event_for_next_report
            started_at = self.ledger.clock.monotonic()
            try:
                await self._reconcile()
            except ProposalRejectedError as rejection:
                log.info("command_refused", reason=rejection.what)
            except MillError as error:
                log.warning("heal_waits", reason=error.what)
            elapsed_s = self.ledger.clock.monotonic() - started_at
            if await completes_within(POLL_INTERVAL_S, next_report.wait()):
                await asyncio.sleep(
                    max(
                        DEBOUNCE_S,
                        min(IDLE_TO_WORK_RATIO * elapsed_s, POLL_INTERVAL_S),
                        delay_between_loop_iterations_s(self.ledger.state),
                    )
                )

    async def _reconcile(self) -> None:
        await self._reconcile_nodes()
        now = self.ledger.clock.monotonic()
        if self._last_pass is not None and not self._restart_at:
            state, report_count = self._last_pass
            if (
                state is self.ledger.state
                and report_count == self.agents.report_count
                and not self._worklist.is_resync_due(now)
            ):
                return  # nothing has changed since the last pass
        self._last_pass = self.ledger.state, self.agents.report_count
        worklist = self._worklist
        worklist.add_changes(self.ledger.state, self.agents, now)
        allocs = self.ledger.state.allocations if worklist.allocs else ()
        for alloc_id in list(filter(worklist.allocs.__contains__, allocs)):
            # Look it up again: an earlier command in this loop may have changed or stopped it.
            alloc = self.ledger.state.allocations.get(alloc_id)
            if (
                alloc
                and alloc.live
                and alloc.status not in ENDED_STATUSES
                and alloc.status != "stopping"
            ):
                with contain("allocation", alloc_id):
                    try:
                        await self._reconcile_alloc(alloc)
                    except ProposalRejectedError as rejection:
                        log.info("command_refused", alloc=alloc_id, reason=rejection.what)
                    else:
                        worklist.remove_alloc_if_healthy(alloc)
            else:
                worklist.allocs.discard(alloc_id)
        await self._fill_vacant_slots()
        await self._stop_temporary_replacements()
        self._prune_tracking()

    def _prune_tracking(self) -> None:
        """Drop the tracking data of allocations that are no longer live."""
        allocs = self.ledger.state.allocations
        self._restart_at = {
            k: v for k, v in self._restart_at.items() if k in allocs and allocs[k].live
        }
        self._unhealthy_since = {
            k: v for k, v in self._unhealthy_since.items() if k in allocs and allocs[k].live
        }
        self._restart_baseline = {
            k: v for k, v in self._restart_baseline.items() if k in allocs and allocs[k].live
        }
        self._evictor.prune(self.ledger.state)
        self._needed.prune(self.ledger.state)
        self._limit_recorder.prune(lambda alloc: alloc in allocs and allocs[alloc].live)

    # -- nodes -----------------------------------------------------------------------------

    async def _reconcile_nodes(self) -> None:
        now = self.ledger.clock.monotonic()
        if now - self._nodes_checked_at > STALL_THRESHOLD_S:
            # This process was paused, so the nodes' recent heartbeats have not been read yet.
            for connection in self.agents.all_connections():
                connection.seen_at = max(connection.seen_at, now)
        self._nodes_checked_at = now
        timeout_s = self.agents.timings.node_down_timeout_s
        for node in list(self.ledger.state.nodes.values()):
            with contain("node", node.name):
                agent = self.agents.get(node.name)
                if agent is None:
                    continue
                unresponsive_s = now - agent.seen_at
                version_fault = (
                    f"it {describe_too_old_version(agent.version)}" if agent.is_rejected else ""
                )
                if node.status != "down" and unresponsive_s > timeout_s:
                    reason = version_fault or f"no heartbeat for {unresponsive_s:.0f} s"
                    await self.ledger.propose_command(
                        build_down_command(self.ledger.state, self.agents, node.name, reason)
                    )
                    self.agents.wake_report_waiters()  # stop waiting for reports from this node
                elif node.status == "down" and agent.connected and unresponsive_s < timeout_s:
                    await self.ledger.propose_command(build_ready_command(self.ledger.state, agent))
                elif node.status == "down":
                    if update := build_witness_update(self.ledger.state, self.agents, node):
                        await self.ledger.propose_command(update)
                elif agent.connected:
                    error = agent.heartbeat.runtime_error or self._describe_lag(agent)
                    await self._record_runtime_fault(node, error, now)
                elif version_fault and not node.fault:
                    # It cannot be marked as down before the lease of its singletons has expired.
                    await self.ledger.propose_command(
                        c.SetNodeStatus(node.name, "ready", version_fault, version_fault)
                    )

    def _describe_lag(self, agent: AgentConnection) -> str:
        """Return why a node lags too much for new containers, or "".

        If all nodes lag, none is excluded: the cause lies elsewhere, and fixing it may need a
        deploy.
        """
        if agent.lag is None or all(
            other.lag for other in self.agents.all_connections() if other.connected
        ):
            return ""
        return agent.lag.description

    async def _record_runtime_fault(self, node: Node, error: str, now: float) -> None:
        """Record a lasting containerd outage or lag, which blocks placement on the node, or its
        end.
        """
        if bool(error) == bool(node.fault):
            self._fault_since.pop(node.name, None)
        elif (
            not error or now - self._fault_since.setdefault(node.name, now) > RUNTIME_FAULT_GRACE_S
        ):
            reason = error[:MAX_FAULT_CHARS] or "it can start containers again"
            with contextlib.suppress(MillError):  # the next pass tries again
                await self.ledger.propose_command(
                    c.SetNodeStatus(node.name, "ready", reason, error[:MAX_FAULT_CHARS])
                )

    # -- allocations -----------------------------------------------------------------------

    async def _reconcile_alloc(self, alloc: Allocation) -> None:
        agent = self.agents.get_if_connected(alloc.node)
        if agent is None:
            return
        report = agent.allocs.get(alloc.id)
        if report is not None and report.local_restarts > alloc.local_restarts:
            await record_local_restarts(self.ledger, alloc, report)
            if self.ledger.state.allocations.get(alloc.id) is not alloc:
                self.agents.wake_report_waiters()
                return  # the next pass sees the new record
        if eviction := self._evictor.find_eviction(self.ledger, self.agents, alloc, report):
            await self.ledger.propose_command(eviction)
            self._worklist.services.add(alloc.service)
            return
        current = alloc_condition_from_report(alloc, report)
        routing = select_unhealthy_routing(
            self.ledger.state,
            alloc,
            None if current == "unheard" else report,
            has_served=has_served_since_start(alloc),
        )
        now_ms = self.ledger.clock.wall_ms()
        if self._needed.is_needed(self.ledger.state, self.agents, alloc, report, now_ms):
            routing = "busy"
        if alloc.status == "running" and current != "well" and routing != alloc.unhealthy_routing:
            await self._set_status(alloc, "running", routing=routing)
            self.agents.wake_report_waiters()
            return  # the next pass sees the new record
        if current == "unheard":
            self._send_start(alloc, agent)
            if alloc.status == "healthy":
                reason = agent.describe_missing_container(alloc.id)
                await self._set_status(alloc, "running", reason)
            return
        assert report is not None, "it was heard of"
        await self._limit_recorder.record(self.ledger, alloc, report)
        if is_planned_exit(alloc, report):
            self._restart_baseline[alloc.id] = alloc.restarts + 1
            await self._restart(alloc, agent, PLANNED_EXIT_REASON, report)
        elif alloc.status == "healthy" and current in ("sick", "ended"):
            # Remove it from the routes first, unless it is busy.
            reason = self._failure_reason(alloc, report)
            await self._set_status(alloc, "running", reason, routing or None, cause=report)
        elif (
            alloc.status == "healthy"
            and current in ("coming", "up")
            and report.local_restart_reason
        ):
            # Its node has replaced the container that was healthy.
            kind = report.local_restart_kind or read_failure_kind(report.local_restart_reason)
            await self._set_status(alloc, "starting", report.local_restart_reason, kind=kind)
        elif current == "coming" and report.detail and alloc.status in ("running", "healthy"):
            await self._set_status(alloc, "starting", report.detail)
        elif current == "ended" or (
            current == "sick"
            and alloc.status == "running"
            and self._needs_restart(alloc, report)
            and (alloc.is_restarting_after_planned_exit or self._can_restart_safely(alloc))
        ):
            if self._is_backoff_over(alloc):
                await self._restart(alloc, agent, self._failure_reason(alloc, report), report)
        else:
            await self._advance_status(alloc, current)

    def _failure_reason(self, alloc: Allocation, report: AllocReport) -> str:
        return describe_alloc_failure(report, self.ledger.state.spec_of_alloc(alloc))

    async def _advance_status(self, alloc: Allocation, current: AllocCondition) -> None:
        """Advance the allocation's status as far as its condition allows, one log entry
        per step.
        """
        while (next_status := next_alloc_status(alloc.status, current)) is not None:
            if next_status == "healthy":
                self._restart_at.pop(alloc.id, None)
                self._unhealthy_since.pop(alloc.id, None)
            await self._set_status(alloc, next_status)
            alloc = self.ledger.state.allocations[alloc.id]

    def _send_start(self, alloc: Allocation, agent: AgentConnection) -> None:
        agent.send_start_request_once(
            alloc.id,
            alloc.restarts,
            lambda: alloc_start_request(self.ledger.state, alloc, self.ledger.raft_term),
        )

    async def _set_status(
        self,
        alloc: Allocation,
        status: AllocStatus,
        reason: str = "",
        routing: UnhealthyRouting | None = None,
        *,
        cause: AllocReport | None = None,
        kind: FailureKind = "other",
    ) -> None:
        kind = classify_alloc_failure(cause) if cause else kind
        await self.ledger.propose_command(
            c.SetAllocStatus(
                alloc=alloc.id,
                status=status,
                was=alloc.status,
                reason=reason,
                is_failure=kind in PROGRAM_FAILURES,
                failure_kind=kind if reason else None,
                unhealthy_routing=routing,
                was_oom_killed=bool(cause and cause.oom),
                probe_timed_out=bool(cause and cause.probe_timed_out),
            )
        )

    def _needs_restart(self, alloc: Allocation, report: AllocReport) -> bool:
        now = self.ledger.clock.monotonic()
        return needs_restart(
            self.ledger.state,
            alloc,
            report,
            has_served=has_served_since_start(alloc),
            unhealthy_s=now - self._unhealthy_since.setdefault(alloc.id, now),
            now_ms=self.ledger.clock.wall_ms(),
        )

    def _can_restart_safely(self, alloc: Allocation) -> bool:
        return can_restart_unhealthy_replica(self.ledger.state, alloc)

    def _is_backoff_over(self, alloc: Allocation) -> bool:
        """Return whether a failed allocation may start again. The first call starts the wait."""
        now = self.ledger.clock.monotonic()
        now_ms = self.ledger.clock.wall_ms()
        if was_excused_since_start(self.ledger.state, alloc):
            # With its old backoff, a broken worker could not fail three times in the new period.
            self._restart_baseline[alloc.id] = alloc.restarts + 1
            return True
        if alloc.id not in self._restart_baseline or was_stable(alloc, now_ms):
            self._restart_baseline[alloc.id] = alloc.restarts
        wait_s = restart_delay_s(
            self.agents.timings.restart_backoff_s, alloc, now_ms, self._restart_baseline[alloc.id]
        )
        return now >= self._restart_at.setdefault(alloc.id, now + wait_s)

    async def _restart(
        self, alloc: Allocation, agent: AgentConnection, reason: str, report: AllocReport
    ) -> None:
        self._restart_at.pop(alloc.id, None)
        self._unhealthy_since.pop(alloc.id, None)
        kind = "other" if reason == PLANNED_EXIT_REASON else classify_alloc_failure(report)
        await self.ledger.propose_command(
            c.SetAllocStatus(
                alloc=alloc.id,
                status="starting",
                was=alloc.status,
                reason=reason,
                exit_code=report.exit_code,
                restarts=alloc.restarts + 1,
                was_oom_killed=report.oom,
                probe_timed_out=report.probe_timed_out,
                failure_kind=kind,
                # If the container had served, its failure was counted when it left the routes.
                is_failure=kind in PROGRAM_FAILURES and not has_served_since_start(alloc),
                failed_starts=count_failed_starts(
                    self.ledger.state, alloc, reason, report.since_start_s
                ),
            )
        )
        log.info(
            "alloc_restarted",
            alloc=alloc.id,
            service=alloc.service,
            node=alloc.node,
            restarts=alloc.restarts + 1,
            reason=reason,
        )
        self._send_start(self.ledger.state.allocations[alloc.id], agent)

    # -- vacant slots ----------------------------------------------------------------------

    async def _fill_vacant_slots(self) -> None:
        """Schedule replacements for the replicas whose allocations were lost with their node."""
        state = self.ledger.state
        names = self._worklist.services
        occupied_by_service: dict[str, dict[int, str]] = {}
        for alloc in find_active_allocs_of_services(state.allocations, names):
            if alloc.live:
                occupied_by_service.setdefault(alloc.service, {})[alloc.slot] = alloc.node
        restores = RestorePlacement()
        with contain("section", "restore placement"):
            restores = plan_restored_services(state) if names else restores
        production = {name for name in names if is_production(state.live_spec(name))}
        for name in (*sorted(production), *sorted(names - production)):
            with contain("service", name):
                if not await self._fill_slots_of_service(
                    name, occupied_by_service.get(name, {}), restores
                ):
                    return

    async def _fill_slots_of_service(
        self, name: str, occupied: Mapping[int, str], restores: RestorePlacement
    ) -> bool:
        """Fill a service's vacant slots. Return False if the pass must end, because capacity is
        being freed.
        """
        state = self.ledger.state
        ready = _ready_nodes(state)
        spec = state.live_spec(name)
        revision = state.live_revision(name)
        if spec is None or revision is None:
            self._worklist.services.discard(name)
            return True  # a command earlier in this pass may have removed it
        vacant = _vacant_slots(ready, spec, occupied)
        if not vacant:
            self._worklist.services.discard(name)
        if not vacant or is_image_awaiting_restore(state, revision.digest):
            return True
        # Give free capacity first to the slots in which no replica serves.
        covered = {alloc.slot for alloc in list_leftover_replicas(state, name)}
        for slot, allowed in sorted(vacant, key=lambda vacancy: vacancy[0] in covered):
            if (
                healing_blocked_reason(state, name, slot)
                or awaits_reverted_containers(state, name)
                or is_volume_used_by_rolling_back_deploy(state, spec)
                or is_volume_restored_for_running_deploy(state, spec)
            ):
                continue
            requirements = name, spec.cpu_milli, spec.memory_bytes, revision.digest, allowed
            # Nothing else starts on a draining node, so the service's room there is still free.
            node = find_draining_node_to_return_to(state, name) or find_node_for_replica_or_none(
                state,
                *requirements,
                also_reserved=restores.reserved_against(spec),
                suspects=self.agents.list_last_choices(spec, revision.digest),
            )
            if node is None:
                node_without_standbys = (
                    find_node_for_replica_or_none(state, *requirements, count_standbys=False)
                    if state.oldest_watched_deploy_id
                    else None
                )
                for deploy in state.deploys_in_post_deploy_watch() if node_without_standbys else ():
                    for standby in list_standbys(state, deploy):
                        if standby.node == node_without_standbys:
                            await self.ledger.propose_command(make_standby_stop(standby))
                            return False
                if slot in covered and await self._stop_leftover_in_the_way(name):
                    return True
                continue
            await self.ledger.propose_command(
                c.ScheduleAlloc(
                    alloc=self.new_id(name),
                    service=name,
                    node=node,
                    slot=slot,
                    revision=revision.number,
                    records_stage=True,
                )
            )
            state = self.ledger.state
        return True

    async def _stop_leftover_in_the_way(self, service: str) -> bool:
        alloc = find_leftover_in_the_way(self.ledger.state, self.agents, service)
        if alloc is not None:
            await self._set_status(alloc, "stopping")
        return alloc is not None

    async def _stop_temporary_replacements(self) -> None:
        """Stop the new-version allocations that kept serving traffic while a failed deploy rolled
        back.

        They are stopped once the old allocations serve again, or if they fail.
        """
        active = find_active_allocs(self.ledger.state.allocations)
        for alloc in filter(attrgetter("is_routed_early"), active):
            if alloc.live or alloc.standby:
                continue  # it has the mark only because it restarted just after its deploy's switch
            with contain("replacement", alloc.id):
                agent = self.agents.get_if_connected(alloc.node)
                report = self.agents.get_report(alloc)
                is_unhealthy = self.agents.get_condition(alloc) in ("sick", "ended")
                if agent is not None and is_leftover(self.ledger.state, alloc):
                    # Stop a leftover that a reboot has removed, to free its reservation. Keep a
                    # busy leftover, which carries the load of a replica that mill has stopped.
                    is_unhealthy = report is None or (is_unhealthy and not report.is_busy)
                if is_uncommitted_alloc_needed_for_traffic(
                    self.ledger.state, alloc, is_unhealthy=is_unhealthy
                ):
                    continue
                with contextlib.suppress(ProposalRejectedError):
                    await self.ledger.propose_command(
                        c.SetAllocStatus(alloc=alloc.id, status="stopping", was=alloc.status)
                    )
