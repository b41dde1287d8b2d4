"""Start the old version of services, before a watch rolls them back.

The new containers are standbys of the watched deploy, so they stop with its watch. Each step
follows from the state and the agents' reports, so a new leader continues the start.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import describe_alloc_failure, next_alloc_status
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.executor.leader.deploy.staged_call_wait import wait_for_staged_calls
from reconciler.executor.requests import DEFAULT_PULL_BUDGET_MS
from reconciler.fsm.commands import ScheduleAlloc, SetAllocStatus
from reconciler.fsm.state_records import Allocation, Deploy, ServiceChange
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.watch.revert_plan import RevertPlan, list_down_services
from reconciler.plan.watch.standbys import (
    list_failed_starts,
    list_started_standbys,
    make_standby_stop,
)

POLL_INTERVAL_S = 1.0


class StandbyStarter(msgspec.Struct, frozen=True):
    """Starts the old containers that a pending revert switches to."""

    ledger: Ledger
    agents: AgentPool
    new_id: Callable[[str], str]

    def list_suspects(self, deploy: Deploy) -> set[str]:
        """Return the nodes that are the last choice for the old version."""
        state = self.ledger.state
        suspects = set(self.agents.list_silent_nodes())
        for record in deploy.before:
            if old := record.find_revision(record.live):
                suspects |= self.agents.list_last_choices(state.spec_of_revision(old), old.digest)
            suspects |= {alloc.node for alloc in list_failed_starts(state, deploy, record.name)}
        return suspects

    def is_starting(self, deploy: Deploy, plan: RevertPlan, running: Collection[str]) -> bool:
        """Return True if the switch must wait. A service that is down does not wait for the old
        versions of those that still serve, which includes the `running`.
        """
        state = self.ledger.state
        down = list_down_services(state, deploy, running)
        awaited = [change for change in plan.first if change.service in down] or plan.first
        return any(not slot.keep for change in plan.first for slot in change.slots) or not all(
            self._is_ready(alloc, change)
            for change in awaited
            for alloc in list_started_standbys(state, deploy, change.service)
        )

    def _is_ready(self, alloc: Allocation, change: ServiceChange) -> bool:
        is_well = self.agents.get_condition(alloc) == "well" and alloc.status == "healthy"
        return is_well and alloc.standby_secrets == change.secrets

    async def advance(self, deploy: Deploy, plan: RevertPlan) -> None:
        """Take the next step in starting the plan's first replicas, and wait for a change."""
        state = self.ledger.state
        next_report = self.agents.event_for_next_report
        started = [(c, list_started_standbys(state, deploy, c.service)) for c in plan.first]
        unready = {c.service for c, allocs in started if all(a.status != "healthy" for a in allocs)}
        for change, allocs in started:
            vacant = sorted({*range(len(change.slots))} - {alloc.slot for alloc in allocs})
            nodes = [slot.node for slot in change.slots if not (slot.keep or plan.awaits_room)]
            for slot, node in zip(vacant, nodes, strict=False):
                await self.ledger.propose_command(
                    ScheduleAlloc(
                        alloc=self.new_id(change.service),
                        service=change.service,
                        node=node,
                        slot=slot,
                        standby_for=deploy.id,
                        secrets=change.secrets,
                        records_stage=True,
                    )
                )
            for alloc in allocs:
                await self._advance_alloc(alloc, change, unready)
        await self.agents.wait_for_change(state, next_report, POLL_INTERVAL_S)

    async def _advance_alloc(
        self, alloc: Allocation, change: ServiceChange, unready: set[str]
    ) -> None:
        """Start a standby, unless it depends on an `unready` service, or record its progress."""
        state = self.ledger.state
        if alloc.standby_secrets != change.secrets:  # a user has applied a new value meanwhile
            await self.ledger.propose_command(make_standby_stop(alloc))
            return
        agent = self.agents.get_if_connected(alloc.node)
        if agent is None:
            return  # the node reconnects, or the allocation is lost and placed again
        report = agent.allocs.get(alloc.id)
        condition = self.agents.get_condition(alloc)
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
                SetAllocStatus(alloc=alloc.id, status=status, was=alloc.status, reason=reason)
            )
        elif condition == "unheard" and unready.isdisjoint(spec.depends_on):
            await wait_for_staged_calls(state, self.agents, alloc)
            term = self.ledger.raft_term
            agent.send_start_request_once(
                alloc.id, alloc.restarts, lambda: alloc_start_request(state, alloc, term)
            )
