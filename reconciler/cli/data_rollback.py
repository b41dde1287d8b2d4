"""Show what `mill rollback --with-data` would replace, and ask before it does."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.api.calls.deploys import RollbackServiceWithData
from reconciler.api.calls.plans import PlanRollbackWithData
from reconciler.api.types.plans import RollbackWithDataPlanResponse
from reconciler.api.types.upgrades import RollbackWithDataRequest
from reconciler.cli.api_requests import send_call
from reconciler.cli.confirmation import can_ask, confirm_plan, show_plan
from reconciler.cli.output import format_age, format_plan, print_result, sanitize_line
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict


def confirm_rollback_with_data(
    settings: CliSettings,
    service: str,
    request: RollbackWithDataRequest,
    *,
    dry_run: bool,
    yes: bool,
) -> RollbackServiceWithData | None:
    """Show the plan, and return the call that carries it out, or None if there is nothing to do.

    Raises Conflict unless the user confirms the plan.
    """
    call = PlanRollbackWithData(service, request.to, request.volumes, request.upgrade or "")
    plan, raw = send_call(settings, call)
    lines = [sanitize_line(line) for line in _format_data_plan(plan)]
    if plan.volumes:
        lines += format_plan(plan)
    if dry_run or not (plan.volumes or plan.services or plan.running):
        print_result(settings, raw, lambda: lines)
        return None
    unnamed = [v for v in plan.volumes if v.must_be_named and v.name not in request.volumes]
    needs_answer = plan.volumes and not yes
    if needs_answer and not unnamed and can_ask(settings):
        confirm_plan(lines, sanitize_line(f"Roll back {service}, and lose those writes?"))
    elif not settings.json:
        show_plan(lines)
    target = request.upgrade or request.to
    options = [f"--to {target}"] if target else []
    options += [f"--volume {volume.name}" for volume in plan.volumes if volume.must_be_named]
    command = " ".join(("mill rollback", service, "--with-data", *options))
    if unnamed:
        raise Conflict(
            f"volume {unnamed[0].name} belongs to {', '.join(unnamed[0].services)}, and all data "
            "in it would go back, also that of other apps: nothing was changed",
            hint=f"to restore it too, run: {command}",
        )
    if needs_answer and not can_ask(settings):
        raise Conflict(
            "a rollback with data needs a confirmation: nothing was changed",
            hint=f"to go ahead without a terminal, run: {command} --yes",
        )
    body = replace(request, expected_upgrade=plan.upgrade)
    return RollbackServiceWithData(service, body, wait=True)


def _format_data_plan(plan: RollbackWithDataPlanResponse) -> Iterator[str]:
    if not plan.volumes:
        yield f"  already done: {plan.summary}; nothing is restored again"
        yield from (f"  restarts {item.name}, which is not healthy" for item in plan.services)
        yield from _format_choices(plan)
        return
    yield f"  {plan.summary}"
    for volume in plan.volumes:
        clients = f", and through that by {', '.join(volume.clients)}" if volume.clients else ""
        yield (
            f"  volume {volume.name} returns to backup {volume.backup}, made "
            f"{format_age(volume.at)} ago; used by {', '.join(volume.services) or 'no service'}"
            f"{clients}"
        )
    names = [*(item.name for item in plan.services), *(item.name for item in plan.tasks)]
    yield f"  stops and rolls back: {', '.join(names)}"
    yield "  all later writes are lost; the replaced data stays on its node as an older copy"
    yield from _format_choices(plan)


def _format_choices(plan: RollbackWithDataPlanResponse) -> Iterator[str]:
    chosen = plan.upgrade if plan.volumes else ""
    if all(choice.upgrade == chosen for choice in plan.choices):
        return
    yield "  backups that you can choose:"
    for choice in plan.choices:
        line = f"    --to {choice.upgrade}: made {format_age(choice.at)} ago, with {choice.image}"
        if choice.may_be_migrated:
            line += "; an earlier attempt may have migrated its data"
        yield f"{line} (chosen)" if choice.upgrade == chosen else line
