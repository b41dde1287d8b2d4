"""Keep a later commit from deploying the changes of a commit that a user has cancelled.

A cancel does not say which change was wrong. A commit that alters any of them is therefore a new
release, and only a commit that repeats all of them needs a retry.
"""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure
from reconciler.plan.releases.history import (
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.releases.versions import ChangeSet, get_version, list_changes

CANCELLED_BY_USER = DeployFailure(reason="cancelled", cancelled=True)
"""The failure that `mill cancel` records. If mill cancels a deploy, it gives another reason."""


def list_cancelled_commits(state: State, source: str) -> list[Deploy]:
    """Return the deploys of new commits that users have cancelled since a commit last went live.

    Redeploys of the live commit, such as the discard of a hotfix, are ignored.
    """
    cancelled: list[Deploy] = []
    live = ""
    for deploy in list_deploys_of_source(state, source):
        is_in_effect = has_taken_effect(deploy) and not deploy.reverted_by
        if is_in_effect and deploy.hold and deploy.hold.commit:
            live = deploy.hold.commit  # the target of a rollback
        if not is_commit_deploy(deploy, source) or deploy.origin.commit == live:
            continue
        if deploy.failure == CANCELLED_BY_USER:
            cancelled.append(deploy)
        elif is_in_effect:
            live = deploy.origin.commit
            cancelled.clear()
    return cancelled


def list_repeated_workloads(state: State, cancelled: Deploy, plan: ChangeSet) -> list[str] | None:
    """Return the workloads that `plan` would change in the same way as a cancelled deploy.

    Returns None if `plan` differs from that deploy in any workload that the deploy changed.
    """
    planned = list_changes(plan)
    names = []
    for name, old in list_changes(cancelled).items():
        if old.action == "unchanged":
            continue
        new = planned.get(name)
        if new is None or (old.action == "remove") != (new.action == "remove"):
            return None
        if new.action == "remove":
            names.append(name)
            continue
        version = get_version(state, new)
        if old.digest and new.digest:
            is_same = version.has_same_settings(get_version(state, old))
        else:  # an image is not built yet, so only the inputs of the builds can be compared
            is_same = old.spec_hash == new.spec_hash
        if not is_same:
            return None
        running = state.live_revision(name) or state.tasks.get(name)
        if running is None or not version.has_same_settings(get_version(state, running)):
            names.append(name)
    return names
