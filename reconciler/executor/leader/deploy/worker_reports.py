"""Warn about the workers and apps that a failed deploy has started, or has not reached."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.fsm.commands import WarnDeploy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.fsm.upgrade_records import MANIFEST_ORIGINS
from reconciler.plan.data.start_order import find_migrating_apps
from reconciler.plan.data.upgraded_data_advice import describe_lasting_changes
from reconciler.plan.releases.migrations import describe_worker_run
from reconciler.plan.worker_order import describe_waiting_worker, pair_workers_with_routed_services


def make_worker_warnings(state: State, agents: AgentPool, deploy: Deploy) -> Iterator[WarnDeploy]:
    """Yield a warning for each migrating app and each worker that a failed deploy has run, and for
    each worker that was still waiting.
    """
    if not deploy.pulls_done:
        return
    failed = deploy.failure.service if deploy.failure else ""
    # A service that has failed only its page was healthy without its workers.
    was_healthy = deploy.failure is not None and deploy.failure.is_route_failure

    def has_run(name: str) -> bool:
        allocs = state.allocs_of_deploy(deploy.id, name)
        return name in deploy.workers_run or any(_may_have_run(agents, alloc) for alloc in allocs)

    if deploy.origin.kind in MANIFEST_ORIGINS:
        for app, databases in find_migrating_apps(state, deploy.changes, state.specs).items():
            if has_run(app):
                text = describe_lasting_changes(state, app, databases)
                yield WarnDeploy(deploy.id, text, worker_run=app)
    for worker, routed in pair_workers_with_routed_services(deploy.changes, state.specs).items():
        if has_run(worker):
            text = describe_worker_run(worker, [deploy])
            yield WarnDeploy(deploy.id, text, worker_run=worker)
        elif worker != failed:
            change = deploy.find_service_change(worker)
            is_cycle = change and failed in state.specs[change.spec_hash].depends_on
            needed_by = failed if failed in routed and not (is_cycle or was_healthy) else ""
            yield WarnDeploy(deploy.id, describe_waiting_worker(worker, needed_by))


def _may_have_run(agents: AgentPool, alloc: Allocation) -> bool:
    """Return True if a container was started. The log lacks a start that has only just happened."""
    agent = agents.get_if_connected(alloc.node)
    if agent is None:
        return bool(alloc.started_ms)
    report = agent.allocs.get(alloc.id)
    if report is not None and report.phase == "error" and not alloc.restarts:
        return False
    return bool(alloc.started_ms) or agent.may_have_started(alloc.id)
