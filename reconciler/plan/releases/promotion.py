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
from reconciler.plan.releases.watch_results import find_watches_of_commits


def find_promotable_commits(state: State, name: str, now_ms: int) -> SuccessfullyDeployedCommits:
    """Return the commits that a source has run without a hotfix, and for their whole watch."""
    deployed = find_unmasked_commits(state, name, now_ms)
    watches = find_watches_of_commits(state, name) if deployed.commits else {}
    unwatched = {commit for commit, watch in watches.items() if watch.result != "passed"}
    return deployed._replace(commits=tuple(c for c in deployed.commits if c not in unwatched))


def find_masking_hotfixes(state: State, source: Source, now_ms: int) -> list[str]:
    """Return the workloads whose hotfix keeps a source's running commit from being promoted."""
    is_masked = (
        source.applied in find_successfully_deployed_commits(state, source.name, now_ms).commits
        and source.applied not in find_unmasked_commits(state, source.name, now_ms).commits
    )
    return list_workloads_with_hotfix(state, source.name) if is_masked else []
