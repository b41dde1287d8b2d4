"""Handlers that plan and start the rollback of a service with its data."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.calls.deploys import RollbackServiceWithData
from reconciler.api.calls.plans import PlanRollbackWithData
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext, deploy_idempotency_key
from reconciler.api.server.handlers.deploys.stream import start_and_respond
from reconciler.api.server.request_bodies import validate_pause_reason
from reconciler.api.types.plans import RollbackWithDataPlanResponse
from reconciler.api.types.upgrades import RestoredVolumeRow, UpgradeChoiceRow
from reconciler.errors import Unprocessable
from reconciler.executor.leader.admission.change_requests import DataRollbackRequest
from reconciler.executor.leader.admission.data_rollbacks import plan_request
from reconciler.executor.leader.admission.predeploy_builds import ProgressCallback
from reconciler.fsm.state import State
from reconciler.plan.data.data_rollback import list_restorable_upgrades


def _find_running_rollback(state: State, service: str, upgrade: str) -> str:
    """Return the id of the deploy that is undoing this upgrade, or ""."""
    deploy = state.running_deploy_for_workload(service)
    if deploy is None or deploy.outcome != "running" or deploy.data_rollback is None:
        return ""
    is_same = (deploy.data_rollback.service, deploy.data_rollback.upgrade) == (service, upgrade)
    return deploy.id if is_same else ""


def _choose_target(revision: int | None, upgrade: str) -> int | str | None:
    if upgrade and revision is not None:
        raise Unprocessable(
            "cannot roll back with data: both `to` and `upgrade` choose the backups",
            hint="send only one of them",
        )
    return upgrade or revision


async def plan_rollback_with_data(
    ctx: RequestContext, call: PlanRollbackWithData
) -> RollbackWithDataPlanResponse:
    """Return the backups and the changes of a rollback with data, without starting it."""
    state = await ctx.read_cluster_state()
    origin = ctx.build_deploy_trigger("rollback")
    target = _choose_target(call.to, call.upgrade)
    request = DataRollbackRequest(call.name, target, origin, strategy="recreate")
    plan = plan_request(request, state)
    names = [*call.volume, *(volume.backup.volume for volume in plan.volumes)]
    request = replace(request, volumes=names)
    admitted = await ctx.server_dependencies.deploys.admission.admit_dry_run(state, request)
    return RollbackWithDataPlanResponse(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        summary=admitted.start.origin.subject,
        upgrade=plan.upgrade.deploy,
        volumes=tuple(
            RestoredVolumeRow(
                name=volume.backup.volume,
                backup=volume.backup.snapshot,
                at=responses.format_rfc3339(volume.backup.at_ms),
                services=volume.services,
                clients=volume.clients,
                must_be_named=volume.is_foreign,
            )
            for volume in plan.volumes
        ),
        choices=tuple(
            UpgradeChoiceRow(
                upgrade=record.deploy,
                at=responses.format_rfc3339(min(backup.at_ms for backup in record.backups)),
                image=record.old_image,
                may_be_migrated=record.is_data_suspect,
            )
            for record in list_restorable_upgrades(state, call.name)
        ),
        running=_find_running_rollback(state, call.name, plan.upgrade.deploy),
        **msgspec.structs.asdict(admitted.view),
    )


async def roll_back_with_data(ctx: RequestContext, call: RollbackServiceWithData) -> Response:
    """Start a rollback with data, or follow the one that is already undoing the same upgrade."""
    body = call.body
    request = DataRollbackRequest(
        call.name,
        _choose_target(body.to, body.upgrade or ""),
        ctx.build_deploy_trigger("rollback"),
        deploy_idempotency_key(ctx),
        volumes=body.volumes,
        reason=validate_pause_reason(body.reason),
        expected_upgrade=body.expected_upgrade,
        strategy="recreate",
    )

    async def start(on_progress: ProgressCallback) -> str:
        state = await ctx.read_cluster_state()
        running = _find_running_rollback(state, call.name, body.expected_upgrade)
        return running or await ctx.server_dependencies.deploys.start(request, on_progress)

    return await start_and_respond(ctx, call, start)


CALLS = bind(
    PlanRollbackWithData.handled_by(plan_rollback_with_data),
    RollbackServiceWithData.handled_by(roll_back_with_data),
)
