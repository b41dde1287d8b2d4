"""Look up the deploys of a source's commits, including those that made no release."""

from __future__ import annotations

from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Service, ServiceChange, TaskChange
from reconciler.plan.releases.history import list_deploys_of_source


def find_last_git_deploy(state: State, source: str, commit: str | None = None) -> Deploy | None:
    """Return a source's newest deploy from git, or the newest one of `commit`, however it ended."""
    return next(
        (
            deploy
            for deploy in reversed(list_deploys_of_source(state, source))
            if commit is None or deploy.origin.commit == commit
            if (deploy.origin.kind, deploy.origin.source) == ("git", source)
        ),
        None,
    )


def list_removed_services(state: State, source: str | None = None) -> list[Service]:
    """Return the services that commits have removed and a rollback may restore, as they were."""
    return [
        service
        for deploy in state.deploys.values()
        if source in (None, deploy.origin.source)
        for service in deploy.removed
    ]


def list_released_changes(state: State) -> list[ServiceChange | TaskChange]:
    """Return the changes of all commits that have switched and were not reverted, oldest first."""
    changes: list[ServiceChange | TaskChange] = []
    for deploy in sorted(state.deploys.values(), key=deploy_order):
        if deploy.origin.kind == "git" and deploy.committed and not deploy.is_reverted:
            changes += (*deploy.changes, *deploy.tasks)
    return changes
