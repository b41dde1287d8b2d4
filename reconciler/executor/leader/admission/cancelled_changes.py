"""Keep a new variable from making an unrelated commit look like the fix of a cancelled one."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.admission.hotfix_commits import ComparedCommit
from reconciler.executor.leader.admission.stage_types import AdmissionDependencies, PlannedDeploy
from reconciler.fsm.state_records import Source
from reconciler.plan.releases.cancellations import list_cancelled_commits
from reconciler.plan.releases.rolled_back import RolledBackPart, list_rolled_back_parts
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.releases.sync_requests import SyncOptions


async def list_parts_hidden_by_variables(
    planned: PlannedDeploy, source: Source, commit: str, dependencies: AdmissionDependencies
) -> list[RolledBackPart]:
    """Return the cancelled changes that a commit repeats, apart from the source's new variables.

    Raises Unavailable if the repository cannot be read.
    """
    state = planned.state
    if commit in ("", find_live_commit(state, source)):
        return []
    variables = dict(source.variables)
    candidate = ComparedCommit(dependencies, state, source, commit, variables)
    parts = []
    for cancelled in list_cancelled_commits(state, source.name):
        if cancelled.inputs is None or dict(cancelled.inputs.variables) == variables:
            continue
        earlier = ComparedCommit(dependencies, state, source, cancelled.origin.commit, variables)
        try:
            old = await earlier.read_workloads()
            new = await candidate.read_workloads()
        except Unavailable:
            raise
        except MillError:  # the cancelled commit is gone, or is invalid with these variables
            continue
        same = {name for name, spec in new.items() if old.get(name) == spec}
        services = {item.service: item for item in cancelled.changes if item.service in same}
        tasks = {item.task: item for item in cancelled.tasks if item.task in same}
        plan = replace(
            planned.plan,
            changes=tuple(services.get(item.service, item) for item in planned.plan.changes),
            tasks=tuple(tasks.get(item.task, item) for item in planned.plan.tasks),
        )
        repeated = list_rolled_back_parts(state, source.name, plan, commit, SyncOptions())
        parts += [part for part in repeated if part.deploy.id == cancelled.id]
    return parts
