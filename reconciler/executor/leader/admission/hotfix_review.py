"""Say what a hotfix ships or undoes besides its author's edit. Pure.

Only the client can read its checkout, so it reports how that differs from the deployed commits.
The report grants no right, and a hotfix never waits for the source's repository.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from reconciler.errors import Unprocessable, printable
from reconciler.executor.leader.admission.stage_types import ResolvedDeploy, SubmittedManifest
from reconciler.executor.requests import MAX_NAMED_COMMITS, CheckoutComparison, NamedCommit
from reconciler.fsm.node_versions import check_all_nodes_support_format
from reconciler.fsm.service_handover_between_sources import find_workload_owner
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.hotfixes import find_running_hotfix, is_hotfix_held
from reconciler.plan.releases.running import list_differences_from_git
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.tasks import TaskDiff
from reconciler.versioned_structs import DataFormatRequirement

HOTFIX_HOLD_FORMAT = 14
"""The first data format with `HotfixRecord.hold`."""
MAX_DEPLOYED_COMMITS = 50
"""How far back a checkout that has not fetched the live commit is compared."""
_MANUAL_CHANGES = {
    "hotfix": "hotfix",
    "scale": "scaling",
    "rollback": "rollback",
    "unknown": "manual change",
}


def can_record_hotfixes(state: State, owner: str) -> bool:
    """Return True if an owner is a git source with a live commit. A directory has no commits."""
    source = state.sources.get(owner)
    return (
        source is not None
        and not source.url.startswith("dir://")
        and bool(find_live_commit(state, source))
    )


def renew_hotfixes_to_hold(deploy: ResolvedDeploy, manifest: SubmittedManifest) -> ResolvedDeploy:
    """Let `--hold` cover the manifest's running hotfixes too, by recording them again.

    Raises a MillError (4xx) if no source could be held, or if a node would ignore the hold.
    """
    state = deploy.state
    if not manifest.request.hold:
        return deploy
    check_all_nodes_support_format(DataFormatRequirement(HOTFIX_HOLD_FORMAT, "--hold"), state)
    owners = {find_workload_owner(state, name) for name in manifest.stack.workloads}
    if not any(can_record_hotfixes(state, owner) for owner in owners):
        raise Unprocessable(
            "cannot use --hold: the services belong to no git source", hint="omit --hold"
        )
    names = {
        name
        for name in manifest.stack.workloads
        if find_running_hotfix(state, name) and not is_hotfix_held(state, name)
    }
    return replace(
        deploy,
        services=[replace(item, is_renewed=item.spec.name in names) for item in deploy.services],
        tasks=[replace(item, is_renewed=item.spec.name in names) for item in deploy.tasks],
    )


def list_deployed_commits(state: State, source: Source) -> list[NamedCommit]:
    """Return a source's live commit, then those that it deployed before, newest first."""
    if not can_record_hotfixes(state, source.name):
        return []
    live = find_live_commit(state, source)
    subjects: dict[str, str] = {}
    for release in find_release_history(state, source.name).releases.values():
        if release.deploy.origin.kind == "git" and live not in subjects:
            subjects[release.commit] = release.deploy.origin.subject
    subjects.setdefault(live, "")
    return [NamedCommit(*item) for item in reversed(subjects.items())][:MAX_DEPLOYED_COMMITS]


def add_hotfix_warnings(plan: DeployPlan, manifest: SubmittedManifest, state: State) -> DeployPlan:
    """Add the commits that a hotfix adds or lacks, and the manual changes that it replaces."""
    request = manifest.request
    changed = {diff.service for diff in plan.diffs if _changes_version(diff)}
    changed |= {diff.task for diff in plan.task_diffs if _changes_version(diff)}
    if request.origin.kind == "git" or not changed:
        return plan
    owners = {find_workload_owner(state, name) for name in manifest.stack.workloads}
    checkouts = {checkout.source: checkout for checkout in request.checkouts}
    warnings: list[str] = []
    for name in sorted(owners & state.sources.keys()):
        warnings += _describe_checkout(state, state.sources[name], checkouts.get(name))
        warnings += _describe_replaced_changes(state, state.sources[name], changed)
    if not warnings:
        return plan
    warnings += [
        f"this hotfix runs the task {diff.task}, which no rollback undoes"
        for diff in plan.task_diffs
        if diff.will_run
    ]
    merged = merge_warnings(warnings, changed)
    view = replace(plan.view, hotfix_warnings=merged)
    return replace(plan, warnings=(*merged, *plan.warnings), view=view)


def _changes_version(diff: ServiceDiff | TaskDiff) -> bool:
    """Return False for an unchanged workload, also if `--hold` records its hotfix again."""
    return diff.action in ("create", "remove") or (diff.action == "update" and bool(diff.changes))


def _describe_checkout(
    state: State, source: Source, checkout: CheckoutComparison | None
) -> Iterator[str]:
    deployed = list_deployed_commits(state, source)
    if not deployed:
        return
    ids, live = [commit.id for commit in deployed], deployed[0].id[:7]
    unknown = (
        f"cannot tell whether these files are based on {live}, which source {source.name} runs"
    )
    advice = f"to start from the live commit, run: git fetch && git checkout {live}"
    if checkout is None:
        if source.head not in ("", ids[0]):
            yield f"{unknown}, or contain {source.head[:7]}, which it does not run"
        return
    if checkout.base not in ids:
        yield f"{unknown}: the checkout is at {_format_commits([checkout.head], 1)}; {advice}"
        return
    # The client has not fetched these, or they were released while its deploy was queued.
    newer = deployed[: ids.index(checkout.base)]
    if checkout.head.id == ids[0]:
        return
    added = [commit for commit in checkout.added if commit.id not in ids[: len(newer)]]
    if count := checkout.added_count - len(checkout.added) + len(added):
        yield (
            f"this checkout adds {_count_commits(count)} that source {source.name} "
            f"{'may' if newer else 'does'} not run: {_format_commits(added, count)}; {advice}"
        )
    missing = [commit for commit in newer if all(commit.id != own.id for own in checkout.added)]
    if count := len(missing) + checkout.lacking_count:
        lacking = _format_commits([*missing, *checkout.lacking], count)
        yield (
            f"this checkout lacks {'at least ' if newer else ''}{_count_commits(count)} that "
            f"source {source.name} runs: {lacking}; {advice}"
        )


def _count_commits(count: int) -> str:
    return "1 commit" if count == 1 else f"{count} commits"


def _format_commits(commits: Sequence[NamedCommit], count: int) -> str:
    names = [
        f'{commit.id[:7]} "{commit.subject}"'.removesuffix(' ""')
        for commit in commits[:MAX_NAMED_COMMITS]
    ]
    more = f" and {count - len(names)} more" if count > len(names) else ""
    return printable(", ".join(names) + more)


def _describe_replaced_changes(
    state: State, source: Source, changed: Collection[str]
) -> Iterator[str]:
    for difference in list_differences_from_git(state, source):
        if difference.name in changed and (change := _MANUAL_CHANGES.get(difference.kind)):
            origin = f" by {difference.by} ({difference.deploy.id})" if difference.deploy else ""
            yield f"this deploy replaces the {change} of {difference.name}{origin}"
