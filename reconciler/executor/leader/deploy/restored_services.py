"""Wait until the old version serves, after a rollback with data has made it live."""

from __future__ import annotations

import asyncio
import contextlib

from reconciler.executor.leader.deploy.failure_logs import add_log_lines
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.executor.leader.deploy.start_activity import StartActivity
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure
from reconciler.plan.data.data_rollback import list_unhealthy_services

POLL_INTERVAL_S = 1.0
START_ALLOWANCE_S = 60.0
"""The time for restarts, such as that of an app which started before its database."""


async def wait_for_restored_services(ctx: DeployContext) -> None:
    """End the deploy as failed unless its services, which may start in turn, become healthy."""
    ledger = ctx.ledger
    deploy_id = ctx.deploy_id
    waiting = list_unhealthy_services(ledger.state, deploy_id)
    limit_ms = sum(spec.health.deadline_ms + spec.kill_timeout_ms for spec in waiting)
    activity = StartActivity(ctx, waiting)

    async def wait_while_starting() -> None:
        while not activity.has_idle_timeout_expired and not await ledger.wait_until_or_timeout(
            POLL_INTERVAL_S, lambda state: not list_unhealthy_services(state, deploy_id)
        ):
            activity.record_wait(POLL_INTERVAL_S)

    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(wait_while_starting(), START_ALLOWANCE_S + limit_ms / 1000)
    if unhealthy := list_unhealthy_services(ledger.state, deploy_id):
        name = unhealthy[0].name
        reason = (
            f"the data is restored and the old version is deployed, but {name} is not healthy. See "
            f"why with `mill logs {name}`; repeating the command restarts it, and restores nothing"
        )
        failure = DeployFailure(reason=reason, service=name)
        failure = await add_log_lines(ledger.state, ctx.agents, ctx.current_deploy_record, failure)
        await ctx.try_propose_command(c.FailDataRollback(deploy_id, failure))
