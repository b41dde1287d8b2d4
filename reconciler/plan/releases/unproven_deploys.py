"""Find the deploys whose versions have run, but have never passed their watch. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain, pairwise

from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.plan.releases.watch_scope import (
    can_inherit,
    find_covered_change,
    has_passed_early,
    is_replacement,
)

MAX_FALLBACK_REVISIONS = 4


def iter_unproven_deploys(state: State, service: str, before: str = "") -> Iterator[Deploy]:
    """Yield the deploys of a service since its last version that passed a watch or had none.

    The newest comes first. With `before`, go back from the version that this deploy replaced.
    """
    undone_from = deploy_number(before) if before else math.inf
    for deploy in sorted(state.deploys.values(), key=deploy_order, reverse=True):
        change = deploy.find_service_change(service)
        if change is None or not deploy.committed or deploy_order(deploy) >= undone_from:
            continue
        if deploy.is_revert:
            undone_from = deploy_number(deploy.reverts)
        elif deploy.is_reverted or not is_replacement(change):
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


def list_fallback_revisions(state: State, service: str) -> tuple[int, ...]:
    """Return the revisions to which a service's unproven versions would go back, the newest first.

    Deploys that have handed their watches on to each other go back together.
    """
    numbers: list[int] = []
    for deploy, earlier in pairwise(chain(iter_unproven_deploys(state, service), [None])):
        if deploy is None or (change := deploy.find_service_change(service)) is None:
            break
        if earlier is None or not _has_bequeathed(state, earlier, deploy):
            numbers.append(change.from_revision)
        if earlier and change.fallback_revisions:  # so a long chain need not be walked again
            numbers += change.fallback_revisions
            break
    return tuple(numbers[:MAX_FALLBACK_REVISIONS])


def _has_bequeathed(state: State, earlier: Deploy, later: Deploy) -> bool:
    """Return True if a deploy's watch has passed to `later`, directly or through other heirs."""
    while deploy_order(earlier) < deploy_order(later):
        heir = state.deploys.get(earlier.handover.heir) if earlier.handover else None
        if heir is None or heir is earlier or not can_inherit(heir, earlier):
            return False
        earlier = heir
    return earlier is later


def _lacks_pass(state: State, deploy: Deploy, service: str) -> bool:
    """Return True if a watch has not passed, and its deploy still records what it has replaced.

    A user's rollback does not count: the version before it is known to be bad.
    """
    if deploy.origin.kind not in ("git", "manual") or has_passed_early(state, deploy, service):
        return False
    is_open = deploy.watch_until_ms or (deploy.watch_ended_early and deploy.replaced_versions)
    return bool(is_open and find_covered_change(state, deploy, service))
