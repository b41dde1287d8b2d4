"""Find the deploys whose versions have run, but have never passed their watch. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator

from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.plan.releases.watch_scope import (
    find_covered_change,
    has_passed_early,
    is_replacement,
)


def iter_unproven_deploys(state: State, service: str, before: str = "") -> Iterator[Deploy]:
    """Yield the deploys of a service since its last version that passed a watch or had none.

    The newest comes first. With `before`, go back from the version that this deploy replaced.
    """
    if not any(d.replaced_versions or d.watch_until_ms for d in state.deploys.values()):
        return
    undone_from = deploy_number(before) if before else math.inf
    deploys = (deploy for deploy in state.deploys.values() if deploy.find_service_change(service))
    for deploy in sorted(deploys, key=deploy_order, reverse=True):
        change = deploy.find_service_change(service)
        if change is None or not deploy.committed or deploy_order(deploy) >= undone_from:
            continue
        if deploy.reverts:
            undone_from = deploy_number(deploy.reverts)
        elif deploy.reverted_by or not is_replacement(change):
            continue
        elif deploy.origin.kind in ("restart", "scale"):  # the version stays the same
            if change.watch_ms and deploy.watch_result == "passed":
                return
        elif _lacks_pass(state, deploy, service):
            yield deploy
        else:
            return


def find_unproven_predecessor(state: State, deploy: Deploy, service: str) -> Deploy | None:
    """Return the deploy of the version that `deploy` has replaced, if that version is unproven."""
    return next(iter_unproven_deploys(state, service, deploy.id), None)


def list_last_proven_revisions(state: State, service: str) -> list[int]:
    """Return the number of the revision to which a service's unproven versions would go back."""
    changes = [d.find_service_change(service) for d in iter_unproven_deploys(state, service)]
    return [change.from_revision for change in changes[-1:] if change]


def _lacks_pass(state: State, deploy: Deploy, service: str) -> bool:
    """Return True if a watch has not passed, and its deploy still records what it has replaced.

    A user's rollback does not count: the version before it is known to be bad.
    """
    if deploy.origin.kind not in ("git", "manual") or has_passed_early(state, deploy, service):
        return False
    is_open = deploy.watch_until_ms or (deploy.watch_ended_early and deploy.replaced_versions)
    return bool(is_open and find_covered_change(state, deploy, service))
