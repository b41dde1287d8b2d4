"""Name the migrations and jobs whose effects remain after a rollback or a failed deploy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.apply_allocations import is_live_and_serving
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.plan.releases.history import has_taken_effect, list_deploys_of_source
from reconciler.plan.releases.roll_forwards import describe_exceptions_to_rollback
from reconciler.plan.stored_reasons import has_recorded_migration

MAX_LISTED_DEPLOYS = 5
_CAVEAT = "but may have changed nothing"
"""A migration runs with every new image, and mill cannot see whether it had work to do."""


def describe_migration(task: str, deploys: list[Deploy], caveat: str = _CAVEAT) -> str:
    return f"the migration {task} ran for {_name_deploys(deploys)} and is not undone, {caveat}"


def describe_worker_run(worker: str, deploys: list[Deploy]) -> str:
    return f"{worker} ran the version of {_name_deploys(deploys)}, and may have taken jobs"


def describe_killed_version(service: str) -> str:
    return f"the previous version of {service} was killed during the deploy: out of memory"


def _name_deploys(deploys: list[Deploy]) -> str:
    names = list(dict.fromkeys(deploy.origin.commit[:7] or deploy.id for deploy in deploys))
    more = len(names) - MAX_LISTED_DEPLOYS
    return ", ".join(names[-MAX_LISTED_DEPLOYS:]) + (f" and {more} more" if more > 0 else "")


def list_migrations_run_by(deploy: Deploy) -> list[str]:
    """Return the tasks that a deploy has run. This outlives the records of the runs."""
    planned = [change.task for change in deploy.tasks if change.run]
    if has_taken_effect(deploy):
        return planned
    return [task for task in planned if has_recorded_migration(deploy, task)]


def list_migration_warnings(undone: Iterable[Deploy], caveat: str = _CAVEAT) -> list[str]:
    """Return a warning for each task that these deploys ran."""
    deploys_by_task: dict[str, list[Deploy]] = {}
    for deploy in undone:
        for task in list_migrations_run_by(deploy):
            deploys_by_task.setdefault(task, []).append(deploy)
    return [describe_migration(*item, caveat) for item in sorted(deploys_by_task.items())]


def list_unreleased_migration_deploys(state: State, source: str) -> list[Deploy]:
    """Return a source's failed deploys that ran a migration since its last successful commit."""
    return list(filter(list_migrations_run_by, list_unreleased_deploys(state, source)))


def list_unreleased_deploys(state: State, source: str) -> list[Deploy]:
    """Return a source's deploys since its last successful commit that are not in effect."""
    failed: list[Deploy] = []
    for deploy in reversed(list_deploys_of_source(state, source)):
        if has_taken_effect(deploy) and not deploy.is_reverted:
            if deploy.origin.kind == "git":
                break
        else:
            failed.append(deploy)
    return failed[::-1]


def describe_impact_of_failed_deploys(state: State, failed: Sequence[Deploy]) -> str:
    """Return an alarm's impact for deploys that were rolled back."""
    warnings = list_migration_warnings(failed)
    for worker in sorted({name for deploy in failed for name in deploy.workers_run}):
        deploys = [deploy for deploy in failed if worker in deploy.workers_run]
        spec = state.live_spec(worker)
        if spec and spec.port is not None:
            warnings.append(f"any changes by {worker} for {_name_deploys(deploys)} remain")
        else:
            warnings.append(describe_worker_run(worker, deploys))
    killed = sorted({name for deploy in failed for name in deploy.killed_services})
    warnings = [*map(describe_killed_version, killed), *warnings]
    rollbacks = (state.deploys.get(deploy.reverted_by, deploy) for deploy in failed)
    if exceptions := describe_exceptions_to_rollback(state, rollbacks):
        return "; ".join((exceptions, *warnings))
    outages = [text for deploy in failed for text in _describe_outages(state, deploy)]
    warnings = [*dict.fromkeys(outages), *warnings]
    if {deploy.origin.kind for deploy in failed} == {"rollback"}:
        return "; ".join(("the version that should be rolled back is still running", *warnings))
    if killed or outages:
        return "; ".join(warnings)
    if warnings:
        return "; ".join(("the previous version is still running", *warnings))
    if failed and failed[-1].is_reverted:
        return "the previous version is running again"
    return "none: the previous version is still running"


def _describe_outages(state: State, deploy: Deploy) -> Iterator[str]:
    """Name the services of a failed deploy that have no replica, or may have had none."""
    for change in deploy.changes:
        name = change.service
        allocs = list(find_allocs_of_service(state.allocations, name))
        live = [alloc for alloc in allocs if alloc.live]
        if change.action == "update" and live and not any(map(is_live_and_serving, allocs)):
            yield f"{name} has no healthy replica"
        elif name in dict(deploy.vacated) and not any(_has_outlasted(a, deploy) for a in allocs):
            verb = "was" if change.strategy == "recreate" else "may have been"
            yield f"{name} {verb} down during the deploy, and runs its previous version again"


def _has_outlasted(alloc: Allocation, deploy: Deploy) -> bool:
    """Return True if a replica has served from before a deploy until now."""
    return is_live_and_serving(alloc) and alloc.healthy_ms <= deploy.started_ms
