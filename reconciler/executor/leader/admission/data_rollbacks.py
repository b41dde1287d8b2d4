"""Read the request for a rollback with data, and check that it names what it replaces."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.executor.leader.admission.change_requests import DataRollbackRequest
from reconciler.executor.leader.admission.rollback_access import with_kept_rules
from reconciler.executor.leader.admission.rollbacks import (
    build_hold,
    format_hold_notice,
    require_live_service,
)
from reconciler.executor.leader.admission.stage_types import DeployIntent
from reconciler.fsm.state import State
from reconciler.plan.access.kept_rules import (
    advise_on_restoring,
    format_restore_commands,
    keep_access_rules,
)
from reconciler.plan.data.data_rollback import DataRollbackPlan, plan_data_rollback
from reconciler.plan.releases.running_deploys import can_cancel, describe_activity


def plan_request(request: DataRollbackRequest, state: State) -> DataRollbackPlan:
    """Choose the upgrade to undo. Raises Conflict if that is unclear, or not the expected one."""
    name = request.name
    require_live_service(state, name)
    running = state.running_deploy_for_workload(name)
    if running is not None and can_cancel(running) and running.data_rollback is None:
        raise Conflict(
            f"cannot roll back {name} with its data while deploy {running.id} is "
            f"{describe_activity(state, running)}; nothing was changed",
            hint=f"wait for that deploy, or stop it with: mill cancel {running.id}",
        )
    plan = plan_data_rollback(state, name, request.to)
    if request.expected_upgrade not in ("", plan.upgrade.deploy):
        raise Conflict(
            f"cannot roll back {name} with its data: it was upgraded again, by "
            f"{plan.upgrade.deploy}; nothing was changed",
            hint="run the command again to review the newer backups",
        )
    return plan


def read_data_rollback(request: DataRollbackRequest, state: State) -> DeployIntent:
    """Return the versions and backups to go back to. Raises a MillError (4xx) to refuse."""
    name = request.name
    plan = plan_request(request, state)
    subject = f"{name} back to {plan.upgrade.old_image}, with its data"
    origin = replace(request.origin, subject=subject)
    if plan.rollback is None:
        return DeployIntent(origin, services=plan.services)
    if unknown := sorted({*request.volumes} - {*plan.rollback.volumes}):
        raise Unprocessable(
            f"cannot roll back {name} with volume {unknown[0]}: the upgrade did not back it up",
            hint=f"name only these volumes: {', '.join(plan.rollback.volumes)}",
        )
    foreign = [volume for volume in plan.volumes if volume.is_foreign]
    for volume in foreign:
        if volume.backup.volume not in request.volumes:
            options = " ".join(f"--volume {item.backup.volume}" for item in foreign)
            options += f" --to {request.to}" if request.to else ""
            raise Conflict(
                f"cannot roll back {name} with its data: volume {volume.backup.volume} belongs to "
                f"{', '.join(volume.services)}, and all data in it would go back, also that of "
                "other apps",
                hint=f"to restore it too, run: mill rollback {name} --with-data {options}",
            )
    source = state.services[name].owner
    is_held = source in state.sources
    notices = [format_hold_notice(state.sources[source], advises_revert=True)] if is_held else []
    targets = [desired.spec for desired in plan.services]
    kept = keep_access_rules(state, targets)
    warnings = (*plan.warnings, *notices, *kept.warnings)
    if commands := format_restore_commands(state, (s for s in targets if s.name in kept.specs)):
        warnings += (advise_on_restoring(commands),)
    return DeployIntent(
        origin,
        services=with_kept_rules(state, plan.services, kept),
        tasks=plan.tasks,
        hold=build_hold(state, source, origin, request.reason) if is_held else None,
        warnings=warnings,
        data_rollback=plan.rollback,
    ).with_routine_warnings(notices)
