"""Roll a service forward to its new version if its old image does not start after a rollback."""

from __future__ import annotations

import asyncio

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.admission.deploy_commands import build_admitted_deploy
from reconciler.executor.leader.admission.stage_types import DeployIntent, PlannedDeploy
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import describe_alloc_failure
from reconciler.executor.leader.deploy.stage_context import run_for_each_deploy
from reconciler.fsm import commands as c
from reconciler.fsm.declared_secrets import current_version_number, state_with_secret_changes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, SecretChange
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.declared_secrets import DeclaredSecretsPlan, add_secrets_to_plan
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService
from reconciler.plan.releases.roll_forwards import (
    PendingRollForward,
    describe_cause_of_roll_forward,
    list_pending_roll_forwards,
    list_rollbacks_that_allow_roll_forwards,
)
from reconciler.plan.spec_commands import build_store_spec_commands

log = structlog.get_logger()

ROLL_FORWARD_POLL_INTERVAL_S = 0.5
"""How often the agents' reports are read. A failed start reaches the log only after its backoff."""


class RollForwardController(msgspec.Struct):
    """The leader's loop that follows each rollback until its services with data are up again."""

    ledger: Ledger
    agents: AgentPool

    async def run(self) -> None:
        select = list_rollbacks_that_allow_roll_forwards
        await run_for_each_deploy(self.ledger, select, self._follow_rollback)

    async def _follow_rollback(self, deploy_id: str) -> None:
        while rollback := (state := self.ledger.state).deploys.get(deploy_id):
            pending = list_pending_roll_forwards(state, rollback, self.ledger.clock.wall_ms())
            if not pending:
                return
            for item in pending:
                if self.ledger.state is state:  # otherwise the item may be outdated
                    await self._roll_forward_if_due(state, item)
            await asyncio.sleep(ROLL_FORWARD_POLL_INTERVAL_S)

    async def _roll_forward_if_due(self, state: State, pending: PendingRollForward) -> None:
        name = pending.spec.name
        cause = pending.route_failure or describe_failed_start(state, self.agents, name)
        if not cause or state.running_deploy_for_workload(name):
            return
        try:
            commands = _build_roll_forward_commands(state, pending, cause)
            await asyncio.gather(*map(self.ledger.propose_command, commands))
        except ProposalRejectedError as rejection:
            log.info("command_refused", reason=rejection.what)
        except MillError as error:
            prefix = f"{name} cannot return to its new version: "
            if not any(text.startswith(prefix) for text in pending.rollback.warnings):
                warning = c.WarnDeploy(pending.rollback.id, prefix + error.what, keep=True)
                await self.ledger.propose_command(warning)


def describe_failed_start(state: State, agents: AgentPool, service: str) -> str:
    """Return why a service's live version does not start, or "" if that is not yet evident.

    One exit is no evidence. Nor is a start during a node's fault, or before the services in
    `depends_on` were healthy.
    """
    spec = state.live_spec(service)
    ready_ms = 0
    for needed in filter(None, map(state.live_spec, spec.depends_on if spec else ())):
        allocs = state.active_allocs_of_service(needed.name)
        times_ms = [a.healthy_ms for a in allocs if a.live and a.status == "healthy"]
        if not times_ms and state.desired_replicas(needed):
            return ""
        ready_ms = max(ready_ms, min(times_ms, default=0))
    for alloc in state.active_allocs_of_service(service):
        agent = agents.get_if_connected(alloc.node)
        report = agent.allocs.get(alloc.id) if agent and not agent.fault else None
        if report is None or report.node_fault or not alloc.live or alloc.started_ms < ready_ms:
            continue
        condition = agents.get_condition(alloc)
        is_overdue = condition == "sick" and not report.is_busy
        if is_overdue or (condition == "ended" and alloc.restarts):
            return f"{alloc.id} on {alloc.node} {describe_alloc_failure(report, spec)}"
    return ""


def _build_roll_forward_commands(
    state: State, pending: PendingRollForward, cause: str
) -> list[c.AnyCommand]:
    """Return the commands of a roll forward. Raises MillError if the version no longer fits.

    The failed deploy was authorized for this version, so admission is not repeated.
    """
    spec = pending.spec
    new = pending.change
    secrets = DeclaredSecretsPlan(_list_missing_secret_values(state, pending))
    planned_state = state_with_secret_changes(state, secrets.changes)
    plan = make_deploy_plan(
        [DesiredService(spec, new.digest, new.secrets)], planned_state, is_rollback=True
    )
    warning = f"{describe_cause_of_roll_forward(pending.rollback, spec.name)} ({cause})"
    plan = add_secrets_to_plan(replace(plan, warnings=(warning,)), secrets, planned_state)
    origin = DeployTrigger(
        kind="watch",
        source=pending.rollback.origin.source,
        subject=f"{spec.name} returns to its new version after {pending.rollback.id}",
    )
    admitted = build_admitted_deploy(
        PlannedDeploy(DeployIntent(origin), planned_state, plan), state
    )
    # It is no hotfix, which the next commit would keep.
    change = replace(
        admitted.start.changes[0],
        owner=new.owner,
        diverged=new.diverged,
        source_spec_hash=new.source_spec_hash,
    )
    start = replace(admitted.start, changes=(change,), key=pending.key)
    return [*build_store_spec_commands(change.spec_hash, spec), start]


def _list_missing_secret_values(
    state: State, pending: PendingRollForward
) -> tuple[SecretChange, ...]:
    """Return the new version's secret values that only the failed deploy's record holds."""
    pins = {(pin.name, pin.version) for pin in pending.change.secrets}
    for name, secret in state.secrets.items():
        pins -= {(name, stored.version) for stored in secret.versions}
    return tuple(
        replace(change, previous_version=current_version_number(state, change.name))
        for change in pending.rollback.secrets
        if (change.name, change.version) in pins
    )
