"""Find the commits that have passed a source, for the gate `--after` of another source."""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.fsm.successfully_deployed_commits import (
    SuccessfullyDeployedCommits,
    find_successfully_deployed_commits,
    find_unmasked_commits,
    list_workloads_with_hotfix,
)
from reconciler.plan.releases.history import (
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)


def find_promotable_commits(state: State, name: str, now_ms: int) -> SuccessfullyDeployedCommits:
    """Return the commits that a source has run without a hotfix, and for their whole watch."""
    deployed = find_unmasked_commits(state, name, now_ms)
    unwatched = find_commits_with_interrupted_watch(state, name) if deployed.commits else {}
    return deployed._replace(commits=tuple(c for c in deployed.commits if c not in unwatched))


def find_masking_hotfixes(state: State, source: Source, now_ms: int) -> list[str]:
    """Return the workloads whose hotfix keeps a source's running commit from being promoted."""
    is_masked = (
        source.applied in find_successfully_deployed_commits(state, source.name, now_ms).commits
        and source.applied not in find_unmasked_commits(state, source.name, now_ms).commits
    )
    return list_workloads_with_hotfix(state, source.name) if is_masked else []


def find_commits_with_interrupted_watch(state: State, source: str) -> dict[str, list[str]]:
    """Map each commit to those of its services whose watch ended early, if it has any.

    Another deploy of such a service, such as a restart, gives it a new watch. The list is empty
    if a watch merely has yet to end.
    """
    interrupted: set[str] = set()
    still_watched: set[str] = set()
    commit, passed, waiting = "", set(), {}
    for deploy in filter(has_taken_effect, list_deploys_of_source(state, source)):
        if deploy.reverted_by or deploy.reverts:
            continue
        for change in deploy.changes:
            name = change.service
            if change.owner != source or change.action == "unchanged":
                continue
            if change.action == "update" and any(slot.keep for slot in change.slots):
                continue
            is_watched = change.action == "update" and change.watch_ms
            if is_watched and deploy.watch_until_ms:
                still_watched.add(name)
            interrupted.discard(name)
            if is_watched and deploy.watch_ended_early:
                interrupted.add(name)
        if is_commit_deploy(deploy, source):
            commit = deploy.origin.commit
        if interrupted or still_watched:
            waiting[commit] = sorted(interrupted)
        else:
            passed.add(commit)
    return {commit: names for commit, names in waiting.items() if commit not in passed}
