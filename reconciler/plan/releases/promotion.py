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
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.watch_results import find_watches_of_commits


def find_promotable_commits(state: State, name: str, now_ms: int) -> SuccessfullyDeployedCommits:
    """Return the commits that a source has run without a hotfix, and for their whole watch."""
    deployed = find_unmasked_commits(state, name, now_ms)
    watches = find_watches_of_commits(state, name) if deployed.commits else {}
    unwatched = {commit for commit, watch in watches.items() if watch.result != "passed"}
    unwatched.update(c for c in deployed.commits if _list_masked_services(state, name, c))
    return deployed._replace(commits=tuple(c for c in deployed.commits if c not in unwatched))


def find_masking_hotfixes(state: State, source: Source, now_ms: int) -> list[str]:
    """Return the workloads whose hotfix keeps a source's running commit from being promoted."""
    name = source.name
    commit = source.applied
    if commit not in find_successfully_deployed_commits(state, name, now_ms).commits:
        return []
    if commit not in find_unmasked_commits(state, name, now_ms).commits:
        return list_workloads_with_hotfix(state, name)
    if commit in find_promotable_commits(state, name, now_ms).commits:
        return []
    # No watch can count while a hotfix runs, so a restart would not help yet.
    hotfixed = find_release_history(state, name).hotfixed
    return [item for item in list_workloads_with_hotfix(state, name) if item in hotfixed]


def list_services_to_watch_again(state: State, source: Source, now_ms: int) -> list[str]:
    """Return the services whose watch has passed beside a hotfix, if nothing else keeps a source's
    running commit from being promoted.
    """
    watch = find_watches_of_commits(state, source.name).get(source.applied)
    deployed = find_unmasked_commits(state, source.name, now_ms).commits
    if watch is None or watch.result != "passed" or source.applied not in deployed:
        return []
    return _list_masked_services(state, source.name, source.applied)


def _list_masked_services(state: State, source: str, commit: str) -> list[str]:
    """Return the services that were watched beside a hotfix.

    A service without its own `watch` is omitted, because its restart would repeat nothing.
    """
    masked = find_release_history(state, source).masked_watches.get(commit)
    specs = {name: state.live_spec(name) for name in masked.services} if masked else {}
    return [name for name, spec in specs.items() if spec is None or spec.watch_ms]
