"""Explain a deploy in which the old and the new version did not fit into memory together."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.memory_priority import runs_two_versions
from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.commands import WarnDeploy
from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.images_by_commit import list_later_stages
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, DeployFailure
from reconciler.plan.releases.migrations import describe_killed_version


def add_advice_on_full_node(
    state: State, agents: AgentPool, deploy: Deploy, failure: DeployFailure
) -> DeployFailure:
    """Add advice to use `recreate` if the node ran out of memory while old containers ran."""
    alloc = state.allocations.get(failure.alloc)
    report = agents.get_report(alloc) if alloc else None
    if alloc is None or report is None or not report.was_node_full:
        return failure
    live = {old.service for old in state.active_allocs_on_node(alloc.node) if old.live}
    names = [c.service for c in deploy.changes if c.service in live and runs_two_versions(c)]
    if not names:
        return failure
    command = "mill deploy --strategy recreate"
    if (spec := state.spec_of_alloc(alloc)) and spec.environment:
        command += f" --environment {spec.environment.name}"
    if deploy.origin.kind == "git":
        advice = f'commit strategy = "recreate" in {", ".join(names)}'
        source = deploy.origin.source
        # After a hotfix, the commit would still not have passed this stage.
        if source not in state.preview_sources and not list_later_stages(state, source):
            advice += (
                ", or deploy it as a hotfix, which a revert in git does not undo, by running this "
                f"in the directory of the commit's manifests: {command}"
            )
    elif deploy.origin.kind == "manual":
        advice = f"run this with the same arguments: {command}"
    else:
        advice = "repeat the command with --strategy recreate"
    reason = (
        f"{failure.reason}; the old and the new version do not fit together. To stop the old one "
        f"first, which causes downtime, {advice}"
    )
    return replace(failure, reason=reason)


def make_killed_version_warnings(
    state: State, agents: AgentPool, deploy: Deploy
) -> Iterator[WarnDeploy]:
    """Yield a warning for each service whose previous version ran out of memory in the deploy."""
    killed_ids = {
        event.data.subject
        for event in state.events_after(deploy_number(deploy.id))
        if isinstance(event.data, ClusterEventData) and event.data.kind == "oom_killed"
    }

    def was_killed(alloc: Allocation) -> bool:
        report = agents.get_report(alloc)  # the kill may not be recorded yet
        is_reported = report is not None and (report.oom or report.oom_kills > alloc.oom_kills)
        return is_reported or alloc.id in killed_ids or alloc.oom_killed_ms >= deploy.started_ms

    for change in deploy.changes:
        name = change.service
        if not runs_two_versions(change) or name in deploy.killed_services:
            continue
        allocs = find_allocs_of_service(state.allocations, name)
        if any(was_killed(alloc) for alloc in allocs if alloc.revision == change.from_revision):
            yield WarnDeploy(deploy.id, describe_killed_version(name), killed_service=name)
