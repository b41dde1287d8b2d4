"""Stop retired allocations after draining their requests, and watch deploys after their switch.

Retirement is level-triggered: the state says which allocations are `stopping`, and the agents
report which containers exist. Containers that the state does not know, or records as finished, are
removed too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import starmap

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.alloc_status import (
    alloc_condition_from_report,
    describe_alloc_failure,
)
from reconciler.executor.leader.container_start_request import RUN_STOP_TIMEOUT_MS
from reconciler.executor.leader.deploy.stage_context import run_for_each_deploy
from reconciler.executor.leader.lifecycle.container_fault_events import record_container_incident
from reconciler.executor.leader.lifecycle.error_rate_monitor import (
    DeployErrorRateMonitor,
    QueryNode,
    error_rate_limits_for_deploy,
)
from reconciler.executor.leader.lifecycle.loop_throttling import delay_between_loop_iterations_s
from reconciler.executor.rpc.messages import StopRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, Deploy, DeployFailure
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.rollout_strategy import (
    find_alloc_failed_after_deploy,
    old_allocs_kept_for_revert,
    plan_deploy_revert,
)

log = structlog.get_logger()

STOP_RESEND_INTERVAL_S = 5.0
"""How often a stop request is resent while it has no effect."""
MAX_CONCURRENT_PROPOSALS = 256
"""How many stopped containers are recorded at once. Their entries share a Raft commit."""


class OldAllocShutdownController(msgspec.Struct):
    """The leader's loop that stops retired allocations and task runs, once their in-flight requests
    have finished.

    `_drain_deadlines` maps each to the deadline for its in-flight requests, and the log index at
    which it left the routes.
    """

    ledger: Ledger
    agents: AgentPool
    _drain_deadlines: dict[str, tuple[float, int]] = msgspec.field(default_factory=dict)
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
        state = self.ledger.state
        stopping = [
            holder for holder in state.active_allocs_and_runs() if holder.status == "stopping"
        ]
        now = self.ledger.clock.monotonic()
        self._drain_deadlines = {
            holder.id: self._drain_deadlines.get(holder.id)
            or (now + _drain_timeout_ms(state, holder) / 1000, state.index)
            for holder in stopping
        }
        if stopping:
            await self._retire(sorted(stopping, key=lambda holder: holder.id))
        for agent in self.agents.all_connections():
            if agent.connected:
                self._stop_orphans(agent)
        tracked = set(self._drain_deadlines).union(
            *(agent.allocs for agent in self.agents.all_connections())
        )
        self._sent_stops = {k: v for k, v in self._sent_stops.items() if k in tracked}
        return 0.1 if stopping else 1.0

    async def _retire(self, stopping: list[AllocOrRun]) -> None:
        """Stop the containers whose requests have finished, and record those that are gone.

        A container is drained once every connected edge has removed it and has no request in flight
        to it.
        """
        now = self.ledger.clock.monotonic()
        connected = [agent for agent in self.agents.all_connections() if agent.connected]
        served_index = min((agent.edge_index for agent in connected), default=0)
        busy_addresses = set[str]().union(*(agent.heartbeat.busy for agent in connected))
        removed: list[tuple[AllocOrRun, AgentConnection]] = []
        for holder in stopping:
            until, index = self._drain_deadlines[holder.id]
            agent = self.agents.get_if_connected(holder.node)
            if agent is None:
                continue  # an unreachable node becomes `down`, and its allocations `lost`
            if holder.id in agent.removed_allocs:
                removed.append((holder, agent))
            elif (
                not (isinstance(holder, Allocation) and holder.routed)
                or (served_index >= index and holder.address not in busy_addresses)
                or now >= until
            ):
                self._send_stop(holder.id, agent)
        for first in range(0, len(removed), MAX_CONCURRENT_PROPOSALS):
            batch = removed[first : first + MAX_CONCURRENT_PROPOSALS]
            results = await asyncio.gather(
                *starmap(self._record_removal, batch), return_exceptions=True
            )
            for result in results:
                if result is not None:
                    raise result

    async def _record_removal(self, holder: AllocOrRun, agent: AgentConnection) -> None:
        agent.removed_allocs.discard(holder.id)
        if holder.id in agent.killed_allocs and isinstance(holder, Allocation):
            await record_container_incident(
                self.ledger, c.RecordIncident(holder.id, holder.restarts, "stop_killed")
            )
        agent.killed_allocs.discard(holder.id)
        await self._mark_stopped(holder)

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
        agent.send(StopRequest(term=self.ledger.raft_term, alloc=alloc))

    async def _mark_stopped(self, alloc: AllocOrRun) -> None:
        self._sent_stops.pop(alloc.id, None)
        try:
            await self.ledger.propose_command(
                c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping")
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
        for alloc_id in agent.allocs:
            alloc = state.find_alloc_or_run(alloc_id)
            if alloc is None or alloc.status in ENDED_STATUSES or alloc.node != agent.node:
                self._send_stop(alloc_id, agent)


def _drain_timeout_ms(state: State, holder: AllocOrRun) -> int:
    """Return how long in-flight requests may take before the container is stopped: its own stop
    timeout.

    This is read when the allocation starts stopping. A removed service's specs are kept only until
    the next deploy finishes, so a later leader uses the default.
    """
    if not isinstance(holder, Allocation):
        return 0
    spec = state.spec_of_alloc(holder)
    if spec is not None:
        return spec.stop_timeout_ms
    return max(
        (
            stored.stop_timeout_ms
            for stored in state.specs.values()
            if (stored.name, stored.image) == (holder.service, holder.image)
        ),
        default=RUN_STOP_TIMEOUT_MS,
    )


# The post-deploy watch: it either expires or reverts the deploy.
#
# The replaced allocations keep running as standbys, outside the routes. The log records which
# deploy is watched and until when, so a new leader can resume the watch.


REJECTION_RETRY_DELAY_S = 0.05
"""The delay after a rejected command, so that the conflicting entry can be applied first."""


class PostDeployWatchController(msgspec.Struct):
    """The leader's loop that monitors each deploy during its post-deploy watch period, and reverts
    it if the new version fails.

    Each deploy has an asyncio task of its own. `query_node` fetches response counts; it is None in
    a rehearsal (simulated deploy), which has no traffic.
    """

    ledger: Ledger
    agents: AgentPool
    query_node: QueryNode | None = None

    async def run(self) -> None:
        await run_for_each_deploy(
            self.ledger, State.deploys_in_post_deploy_watch, self._watch_until_finished
        )

    async def _watch_until_finished(self, deploy_id: str) -> None:
        errors: DeployErrorRateMonitor | None = None
        while (deploy := self._find_watched_deploy(self.ledger.state, deploy_id)) is not None:
            if (
                errors is None
                and self.query_node
                and error_rate_limits_for_deploy(self.ledger.state, deploy)
            ):
                errors = DeployErrorRateMonitor(self.ledger, self.query_node, deploy)
            try:
                await self._watch_once(deploy, errors)
            except ProposalRejectedError as rejection:
                log.info("command_refused", reason=rejection.what)
                await asyncio.sleep(REJECTION_RETRY_DELAY_S)
            except MillError as error:
                log.warning("watch_stumbled", deploy=deploy_id, reason=error.what)
                await asyncio.sleep(self.agents.timings.retry_delay_s)

    def _find_watched_deploy(self, state: State, deploy_id: str) -> Deploy | None:
        return next(
            (deploy for deploy in state.deploys_in_post_deploy_watch() if deploy.id == deploy_id),
            None,
        )

    async def _watch_once(self, deploy: Deploy, errors: DeployErrorRateMonitor | None) -> None:
        remaining_ms = min(
            deploy.watch_until_ms - self.ledger.clock.wall_ms(),
            max(change.watch_ms for change in deploy.changes),
        )

        def needs_action(state: State) -> bool:
            return (
                self._find_watched_deploy(state, deploy.id) is None
                or find_alloc_failed_after_deploy(state, deploy) is not None
                or _has_draining_standby(state, deploy)
            )

        outcome = await self._wait(max(0, remaining_ms) / 1000, needs_action, errors)
        if outcome is False:
            await self._end_watch(deploy, "the watch period has elapsed", errors)
            return
        state = self.ledger.state
        if self._find_watched_deploy(state, deploy.id) is None:
            return
        failed_alloc = find_alloc_failed_after_deploy(state, deploy)
        if failed_alloc is not None:
            await self._revert(deploy, failed_alloc, errors)
        elif isinstance(outcome, DeployFailure):
            await self._revert(deploy, outcome, errors)
        else:
            await self._end_watch(deploy, "a node with old containers is draining", errors)

    async def _wait(
        self,
        timeout_s: float,
        condition: Callable[[State], bool],
        errors: DeployErrorRateMonitor | None,
    ) -> bool | DeployFailure:
        """Wait until `condition` is true of the state, the timeout passes, or the deploy's HTTP
        error rate exceeds its limit.

        Returns True, False or the deploy failure, respectively.
        """
        if errors is None:
            return await self.ledger.wait_until_or_timeout(timeout_s, condition)
        changed = asyncio.create_task(self.ledger.wait_until_or_timeout(timeout_s, condition))
        failed = asyncio.create_task(errors.wait_for_failure())
        try:
            await asyncio.wait((changed, failed), return_when=asyncio.FIRST_COMPLETED)
            return failed.result() if failed.done() else changed.result()
        finally:
            changed.cancel()
            failed.cancel()
            await asyncio.gather(changed, failed, return_exceptions=True)

    async def _end_watch(
        self, deploy: Deploy, reason: str, errors: DeployErrorRateMonitor | None
    ) -> None:
        await self.ledger.propose_command(
            c.EndDeployWatch(deploy.id, reason, errors.requests_seen if errors else None)
        )

    async def _revert(
        self,
        deploy: Deploy,
        cause: Allocation | DeployFailure,
        errors: DeployErrorRateMonitor | None,
    ) -> None:
        state = self.ledger.state
        healthy_ids = [
            alloc.id
            for alloc in old_allocs_kept_for_revert(state, deploy)
            if self._is_healthy(alloc)
        ]
        if not healthy_ids:
            await self._end_watch(deploy, "no old container is still running", errors)
            return
        if not state.deploys[
            deploy.id
        ].is_finished:  # it is only waiting for the old allocations to stop
            if not state.deploys[deploy.id].routed:
                await self.ledger.propose_command(c.ConfirmDeployRoutes(deploy.id))
            await self.ledger.propose_command(c.FinishDeploy(deploy.id))
            state = self.ledger.state
        failure = (
            cause
            if isinstance(cause, DeployFailure)
            else self._describe_alloc_failure(state, cause)
        )
        index = await self.ledger.propose_command(
            c.RevertDeploy(
                deploy.id, plan_deploy_revert(state, state.deploys[deploy.id], healthy_ids), failure
            )
        )
        log.warning(
            "deploy_taken_back",
            deploy=deploy.id,
            by=f"d-{index}",
            reason=failure.reason,
            service=failure.service,
            alloc=failure.alloc,
            node=failure.node,
        )

    def _is_healthy(self, alloc: Allocation) -> bool:
        """Return True if the agent reports the allocation as healthy, or is not connected."""
        agent = self.agents.get_if_connected(alloc.node)
        return (
            agent is None
            or alloc_condition_from_report(alloc, agent.allocs.get(alloc.id)) == "well"
        )

    def _describe_alloc_failure(self, state: State, failed_alloc: Allocation) -> DeployFailure:
        agent = self.agents.get(failed_alloc.node)
        report = agent.allocs.get(failed_alloc.id) if agent is not None else None
        reason = failed_alloc.reason or (
            describe_alloc_failure(report) if report else "failed after the traffic switch"
        )
        spec = state.live_spec(failed_alloc.service)
        replicas = [a for a in state.active_allocs_of_service(failed_alloc.service) if a.live]
        healthy_count = sum(replica.status == "healthy" for replica in replicas)
        desired = state.desired_replicas(spec) if spec else 0
        return DeployFailure(
            reason=f"{failed_alloc.id} on {failed_alloc.node} {reason}; {healthy_count} of "
            f"{desired} replicas remained healthy "
            "after the switch",
            service=failed_alloc.service,
            alloc=failed_alloc.id,
            node=failed_alloc.node,
            logs=report.tail if report else (),
        )


def _has_draining_standby(state: State, deploy: Deploy) -> bool:
    return any(
        state.nodes[alloc.node].draining
        for alloc in old_allocs_kept_for_revert(state, deploy)
        if alloc.node in state.nodes
    )
