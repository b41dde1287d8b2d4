"""Start the old version of services with `standby = false`, before a watch rolls them back.

The new containers are standbys of the watched deploy, so they stop with its watch. Each step
follows from the state and the agents' reports, so a new leader continues the start.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import (
    alloc_condition_from_report,
    describe_alloc_failure,
    next_alloc_status,
)
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.executor.leader.deploy.staged_call_wait import wait_for_staged_calls
from reconciler.executor.requests import DEFAULT_PULL_BUDGET_MS
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Allocation, Deploy, ServiceChange
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.revert_preparation import (
    list_down_services,
    list_failed_starts,
    list_started_standbys,
    place_standbys,
    without_stopping_allocs,
)
from reconciler.plan.watches import make_standby_stop

POLL_INTERVAL_S = 1.0
MAX_WAIT_FOR_ROOM_MS = 30_000
"""How long the start waits for the capacity of the replaced containers, if they are stopping."""


class StandbyStarter(msgspec.Struct, frozen=True):
    """Starts the old containers that a pending revert switches to."""

    ledger: Ledger
    agents: AgentPool
    new_id: Callable[[str], str]

    async def advance(
        self, deploy: Deploy, changes: Sequence[ServiceChange], running: Collection[str] = ()
    ) -> bool:
        """Take the next step in starting the replicas of `changes`, or wait for a change.

        Returns True if the revert should switch now: all are healthy, or there is no room for them.
        A service that is down does not wait for the old versions of those that still serve,
        which includes the `running`.
        """
        assert deploy.pending_revert is not None
        state = self.ledger.state
        next_report = self.agents.event_for_next_report
        suspects = set(self.agents.list_silent_nodes())
        for change in changes:
            suspects |= self.agents.list_last_choices(state.specs[change.spec_hash], change.digest)
            suspects |= {alloc.node for alloc in list_failed_starts(state, deploy, change)}
        placements = place_standbys(state, deploy, changes, suspects)
        if placements is None:
            waited_ms = self.ledger.clock.wall_ms() - deploy.pending_revert.since_ms
            freed = without_stopping_allocs(state, changes)
            if waited_ms > MAX_WAIT_FOR_ROOM_MS or place_standbys(freed, deploy, changes) is None:
                return True
        for change, slot, node in placements or ():
            await self.ledger.propose_command(
                c.ScheduleAlloc(
                    alloc=self.new_id(change.service),
                    service=change.service,
                    node=node,
                    slot=slot,
                    standby_for=deploy.id,
                    secrets=change.secrets,
                )
            )
        started = [(change, list_started_standbys(state, deploy, change)) for change in changes]
        unready = {c.service for c, allocs in started if all(a.status != "healthy" for a in allocs)}
        awaited = {
            change.service
            for change, allocs in started
            for alloc in allocs
            if not await self._advance_alloc(alloc, change, unready)
        }
        if down := {c.service for c in changes} & {*list_down_services(state, deploy, running)}:
            awaited &= down
        if placements == [] and not awaited:
            return True
        await self.agents.wait_for_change(state, next_report, POLL_INTERVAL_S)
        return False

    async def _advance_alloc(
        self, alloc: Allocation, change: ServiceChange, unready: set[str]
    ) -> bool:
        """Start a standby, unless it depends on an `unready` service, or record its progress.
        Return True if it can take traffic.
        """
        state = self.ledger.state
        if alloc.standby_secrets != change.secrets:  # a user has applied a new value meanwhile
            await self.ledger.propose_command(make_standby_stop(alloc))
            return False
        agent = self.agents.get_if_connected(alloc.node)
        if agent is None:
            return False  # the node reconnects, or the allocation is lost and placed again
        report = agent.allocs.get(alloc.id)
        condition = alloc_condition_from_report(alloc, report)
        if condition == "well" and alloc.status == "healthy":
            return True
        spec = state.specs[change.spec_hash]
        deadline_ms = alloc.scheduled_ms + DEFAULT_PULL_BUDGET_MS + spec.health.deadline_ms
        reason = ""
        if report is not None and condition in ("sick", "ended"):
            reason = describe_alloc_failure(report, spec)
        elif condition != "well" and self.ledger.clock.wall_ms() > deadline_ms:
            reason = "did not become healthy in time"
        elif condition in ("unheard", "coming") and (fault := state.nodes[alloc.node].fault):
            reason = f"could not be started: {fault}"
        if status := "failed" if reason else next_alloc_status(alloc.status, condition):
            await self.ledger.propose_command(
                c.SetAllocStatus(alloc=alloc.id, status=status, was=alloc.status, reason=reason)
            )
        elif condition == "unheard" and unready.isdisjoint(spec.depends_on):
            await wait_for_staged_calls(state, self.agents, alloc)
            term = self.ledger.raft_term
            agent.send_start_request_once(
                alloc.id, alloc.restarts, lambda: alloc_start_request(state, alloc, term)
            )
        return False
