"""Describe maintenance mode, and warn of a maintenance page that would come too late. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import MaintenanceMode
from reconciler.language.spec import Workload
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.tasks import TaskDiff
from reconciler.util.clock import format_rfc3339


def list_maintenance_modes(state: State) -> list[tuple[str, MaintenanceMode]]:
    """Return each service in maintenance mode with that mode, sorted by name."""
    modes = {name: item.maintenance for name, item in state.services.items() if item.maintenance}
    return sorted(modes.items())


def describe_maintenance_mode(service: str, mode: MaintenanceMode) -> str:
    at = format_rfc3339(mode.at_ms)[:16].replace("T", " ")
    return f"{service} is in maintenance mode, which {mode.by} turned on at {at} UTC"


def format_maintenance_warning(service: str, mode: MaintenanceMode) -> str:
    return f"{describe_maintenance_mode(service, mode)}; to end it: mill maintenance off {service}"


def list_maintenance_warnings(state: State, plan: DeployPlan) -> Iterator[str]:
    """Yield a deploy's warnings about maintenance pages.

    A service in maintenance mode is named even if the deploy leaves it alone, provided that both
    have the same owner and environment: its visitors see nothing of that release.
    """
    workloads: list[ServiceDiff | TaskDiff] = [*plan.diffs, *plan.task_diffs]
    scopes = {_get_scope(diff.owner, diff.spec) for diff in workloads if diff.spec}
    planned = {diff.service for diff in plan.diffs}
    for name, mode in list_maintenance_modes(state):
        spec = state.live_spec(name)
        if name in planned or (spec and _get_scope(state.services[name].owner, spec) in scopes):
            yield format_maintenance_warning(name, mode)
    migrations = [
        diff.task
        for diff in plan.task_diffs
        if diff.will_run and diff.spec and diff.spec.run == "before"
    ]
    for diff in plan.diffs if migrations else ():
        if _adds_maintenance_page(diff) and not state.services[diff.service].maintenance:
            yield (
                f"{diff.service} gets its `maintenance` page only at the traffic switch, so "
                f"visitors reach it during {' and '.join(migrations)}; to show a page at once, "
                f"run: mill maintenance on {diff.service}"
            )


def _get_scope(owner: str, spec: Workload) -> tuple[str, str]:
    return owner, spec.environment.name if spec.environment else ""


def _adds_maintenance_page(diff: ServiceDiff) -> bool:
    if diff.old is None or diff.spec is None:
        return False
    closed = {(route.host, route.path) for route in diff.old.routes if route.maintenance}
    return any(r.maintenance and (r.host, r.path) not in closed for r in diff.spec.routes)
