"""Wait for the rollback of a deploy that failed before its switch, and record the outcome."""

from __future__ import annotations

import asyncio
from functools import partial

import msgspec
from msgspec.structs import replace

from reconciler.executor.leader.deploy.route_check import RouteCheck
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.executor.leader.deploy.stage_warnings import (
    warn_about_killed_versions,
    warn_about_lasting_effects,
    warn_about_services_left_down,
)
from reconciler.executor.leader.deploy.start_activity import StartActivity
from reconciler.executor.leader.lifecycle.roll_forwards import (
    ROLL_FORWARD_POLL_INTERVAL_S,
    describe_failed_start,
)
from reconciler.fsm import commands as c
from reconciler.fsm.apply_allocations import stopped_replicas_awaiting_replacement
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES
from reconciler.plan.alloc_stops import get_stop_timeout_ms
from reconciler.plan.releases.roll_forwards import (
    find_service_failed_after_stop,
    list_pending_roll_forwards,
)

ROLLBACK_TIMEOUT_S = 60.0
"""A rollback that makes no progress for this long ends as `rollback_failed`."""


class RollbackStage(msgspec.Struct, frozen=True):
    """The last stage of a deploy that has failed or was cancelled."""

    ctx: DeployContext

    async def run(self) -> None:
        """Wait until the rollback is complete, then record its outcome.

        The retire loop stops the new allocations, and healing restores the old ones.
        """
        await warn_about_lasting_effects(self.ctx)
        failure = self.ctx.current_deploy_record.failure

        def count_remaining(state: State) -> int:
            awaited = stopped_replicas_awaiting_replacement(state, self.ctx.current_deploy_record)
            return (
                sum(
                    a.status not in ENDED_STATUSES
                    for a in state.allocs_of_deploy(self.ctx.deploy_id)
                )
                + (len(awaited) or self._is_old_version_loading_data(state))
                + sum(
                    not run.has_ended and run.deploy == self.ctx.deploy_id
                    for run in state.runs.values()
                )
            )

        def has_progressed(before: int, state: State) -> bool:
            return count_remaining(state) < before

        try:
            while (before := count_remaining(self.ctx.ledger.state)) > 0:
                # Allocations may stop one by one, so each step of progress resets the timeout.
                vacated = dict(self.ctx.current_deploy_record.vacated)
                specs = filter(None, map(self.ctx.ledger.state.live_spec, vacated))
                activity = StartActivity(self.ctx, specs)
                async with asyncio.timeout(ROLLBACK_TIMEOUT_S + self._rollback_allowance_s()):
                    while not await self.ctx.ledger.wait_until_or_timeout(
                        ROLL_FORWARD_POLL_INTERVAL_S, partial(has_progressed, before)
                    ):
                        if self._is_stopping_containers():
                            continue
                        activity.record_wait(ROLL_FORWARD_POLL_INTERVAL_S)
                        if activity.has_idle_timeout_expired or self._is_roll_forward_due():
                            await self._end_failed_rollback()
                            return
        except TimeoutError:
            await self._end_failed_rollback()
        else:
            if route_failure := await self._check_restored_route():
                await self._end_failed_rollback(route_failure)
                return
            await warn_about_killed_versions(self.ctx)
            await self.ctx.try_propose_command(
                c.EndRollback(
                    self.ctx.deploy_id,
                    "cancelled" if failure is not None and failure.cancelled else "rolled_back",
                )
            )

    async def _check_restored_route(self) -> str:
        """Return how a restored version fails the request that has failed the deploy, or ""."""
        deploy = self.ctx.current_deploy_record
        change = deploy.find_service_change(find_service_failed_after_stop(deploy))
        return await RouteCheck(self.ctx, change, ()).describe_restored_failure() if change else ""

    def _list_services_to_roll_forward(
        self, state: State, route_failure: str = ""
    ) -> tuple[str, ...]:
        """Return the services that will roll forward if their old version does not work."""
        deploy = replace(self.ctx.current_deploy_record, restored_route_failure=route_failure)
        pending = list_pending_roll_forwards(state, deploy, self.ctx.ledger.clock.wall_ms())
        return tuple(item.spec.name for item in pending)

    def _is_old_version_loading_data(self, state: State) -> bool:
        """Return True if a restored replica is healthy, but may still exit because of its data."""
        return any(
            alloc.live and alloc.status == "healthy"
            for name in self._list_services_to_roll_forward(state)
            for alloc in state.active_allocs_of_service(name)
        )

    def _is_roll_forward_due(self) -> bool:
        """Return True if a service needs its new version back."""
        state = self.ctx.ledger.state
        names = self._list_services_to_roll_forward(state)
        return any(describe_failed_start(state, self.ctx.agents, name) for name in names)

    def _is_stopping_containers(self) -> bool:
        state = self.ctx.ledger.state
        deploy_id = self.ctx.deploy_id
        if any(alloc.status == "stopping" for alloc in state.allocs_of_deploy(deploy_id)):
            return True
        return not all(run.has_ended for run in state.runs.values() if run.deploy == deploy_id)

    async def _end_failed_rollback(self, route_failure: str = "") -> None:
        """End the deploy. Keep the specs for rolling forward, and advise on services left down."""
        await warn_about_killed_versions(self.ctx)
        pending = self._list_services_to_roll_forward(self.ctx.ledger.state, route_failure)
        await warn_about_services_left_down(self.ctx, rolling_forward=pending)
        await self.ctx.try_propose_command(
            c.EndRollback(self.ctx.deploy_id, "rollback_failed", pending, route_failure)
        )

    def _rollback_allowance_s(self) -> float:
        """Return the extra seconds that a rollback may take to stop the new containers and start
        the old ones.

        This is the longest stop timeout of the new containers plus the longest health deadline of
        the old ones.
        """
        state = self.ctx.ledger.state
        restored_specs = [
            state.live_spec(service) for service, _ in self.ctx.current_deploy_record.vacated
        ]
        healthy_ms = max((spec.health.deadline_ms for spec in restored_specs if spec), default=0)
        allocs = state.allocs_of_deploy(self.ctx.deploy_id)
        stop_ms = max((get_stop_timeout_ms(state, alloc) for alloc in allocs), default=0)
        return (healthy_ms + stop_ms) / 1000
