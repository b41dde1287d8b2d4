"""Find the hotfixes that a commit would undo, and warn of its effect on the others.

A build may still show that the commit keeps a hotfix, or produces the hotfix's image. So the deploy
stores the comparison, and `review_built_deploy` decides again after the builds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from reconciler.executor.leader.admission.hotfix_comparison import HotfixComparer, HotfixEvidence
from reconciler.executor.leader.admission.stage_types import AdmissionDependencies, PlannedDeploy
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import MissingHotfix, Source
from reconciler.plan.diff import UNLESS_SAME_IMAGE, ServiceDiff
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.releases.hotfix_changes import is_resolution_pending
from reconciler.plan.releases.hotfix_outcome import HotfixOutcome, decide_hotfix_outcome
from reconciler.plan.releases.hotfixes import (
    MAX_CHANGES_IN_ADVICE,
    RunningHotfix,
    find_running_hotfix,
    join_with_limit,
)
from reconciler.plan.releases.next_step import find_branch_head
from reconciler.plan.releases.same_code import classify_manual_difference
from reconciler.plan.releases.sync_requests import identify_manual_changes
from reconciler.plan.tasks import TaskDiff

NO_DISCARD_WARNING = "an approval does not discard a hotfix"


def spare_later_changes(request: DeployRequest, state: State) -> DeployRequest:
    """Keep a queued `--discard-hotfix` from discarding hotfixes that are newer than the request."""
    if request.discarded_changes is None:
        return request
    changes = identify_manual_changes(state, request.origin.source)
    names = tuple(name for key, name in changes.items() if key in request.discarded_changes)
    if len(names) == len(changes):
        return request
    return replace(request, discard_hotfix=False, discards=names)


async def add_resolved_hotfixes(
    request: DeployRequest, state: State, dependencies: AdmissionDependencies
) -> DeployRequest:
    """Make a commit end the hotfixes that it resolves, even if it does not change their workloads.

    Raises MillError if the commit cannot be read.
    """
    source = state.sources.get(request.origin.source)
    if source is None or request.origin.kind != "git" or not request.origin.commit:
        return request
    comparer = HotfixComparer(dependencies, state, source, request.origin.commit)
    pending = [
        hotfix
        for hotfix in comparer.hotfixes
        if is_resolution_pending(state, hotfix) and not _is_discarded(request, hotfix.workload)
    ]
    results = await comparer.compare_manifests(pending)
    names = tuple(item.hotfix.workload for item in results if item.facts.is_resolved)
    return replace(request, resolved=names)


async def compare_with_hotfixes(
    planned: PlannedDeploy,
    request: DeployRequest,
    dependencies: AdmissionDependencies,
    looked_up: Collection[str],
) -> PlannedDeploy:
    """Return a commit's deploy with the hotfixes whose changes it lacks.

    Raises MillError if the comparison needs the repository, and cannot read it.
    """
    state = planned.state
    diffs = _list_diffs_of_hotfixes(planned, request)
    if not diffs or not request.origin.commit:
        return planned
    source = state.sources[request.origin.source]
    comparer = HotfixComparer(dependencies, state, source, request.origin.commit)
    results: dict[HotfixOutcome, list[HotfixEvidence]] = defaultdict(list)
    for hotfix, diff in diffs:
        evidence = await comparer.compare(
            hotfix, diff.spec, diff.digest, is_looked_up=hotfix.workload in looked_up
        )
        facts = replace(
            evidence.facts,
            has_changes=evidence.facts.has_changes or diff.action == "unchanged",
            unchanged_digest=diff.keeps_hotfix_if_digest,
        )
        outcome = decide_hotfix_outcome(facts, diff.digest)
        if evidence.failure and outcome in ("hold", "build") and dependencies.repositories:
            raise evidence.failure
        results[outcome].append(replace(evidence, facts=facts))
    holding = results["hold"] + results["build"]
    is_head = bool(holding) and await _is_head(request, source, dependencies)
    held = _list_missing(comparer, holding, is_head=is_head)
    replaced = _list_missing(comparer, results["replace"], is_head=False)
    missing = (*held, *replaced)
    planned = replace(planned, missing_hotfixes=missing, may_build_hotfix=not results["hold"])
    if held and request.is_untrusted:
        return planned
    if request.is_untrusted:
        texts = [_describe_ending(item) for item in results["end"] if not item.differences]
        planned = add_warnings(planned, texts)
    texts = [_describe_ending(item) for item in results["end"] if item.differences]
    texts += map(_describe_replacement, results["replace"])
    return add_warnings(planned, texts, needs_review=True)


def _is_discarded(request: DeployRequest, name: str) -> bool:
    return request.discard_hotfix or name in request.discards


def _list_diffs_of_hotfixes(
    planned: PlannedDeploy, request: DeployRequest
) -> list[tuple[RunningHotfix, ServiceDiff | TaskDiff]]:
    """Return the recorded hotfixes that a commit would end, although no user has discarded them."""
    diffs: dict[str, ServiceDiff | TaskDiff] = {diff.service: diff for diff in planned.plan.diffs}
    diffs |= {diff.task: diff for diff in planned.plan.task_diffs}
    return [
        (hotfix, diff)
        for name, diff in diffs.items()
        if not diff.diverged and not _is_discarded(request, name)
        if (hotfix := find_running_hotfix(planned.state, name)) and hotfix.record
        # If the hotfix was only a rebuild of the committed files, another rebuild loses nothing.
        if not (
            request.origin.no_cache
            and diff.spec
            and not diff.digest
            and classify_manual_difference(planned.state, name) == "none"
        )
    ]


async def _is_head(
    request: DeployRequest, source: Source, dependencies: AdmissionDependencies
) -> bool:
    """Return True if the request's commit is the head of the source's branch."""
    commit = request.origin.commit
    if not request.is_untrusted:
        return find_branch_head(replace(source, head=commit)) == commit
    if commit == find_branch_head(source):
        return True
    repositories = dependencies.repositories
    return repositories is not None and await repositories.find_head(source) == commit


def _list_missing(
    comparer: HotfixComparer, results: Sequence[HotfixEvidence], *, is_head: bool
) -> list[MissingHotfix]:
    missing = []
    for hotfix in dict.fromkeys(item.hotfix.deploy.id for item in results):
        group = [item for item in results if item.hotfix.deploy.id == hotfix]
        comparison = comparer.summarize(group, is_head=is_head)
        missing += [
            MissingHotfix(
                workload=item.hotfix.workload,
                hotfix=hotfix,
                unless_digest=item.facts.fixed_digest,
                is_held=item.facts.is_protected or item.facts.is_removed,
                comparison=comparison,
            )
            for item in group
        ]
    return missing


def _describe_ending(evidence: HotfixEvidence) -> str:
    text = f"this commit ends the hotfix of {evidence.hotfix.workload}"
    names = join_with_limit(evidence.differences, MAX_CHANGES_IN_ADVICE)
    return f"{text}, but differs from it in: {names}" if names else text


def _describe_replacement(evidence: HotfixEvidence) -> str:
    author = evidence.hotfix.deploy.origin.author
    by = f" by {author}" if author else ""
    condition = UNLESS_SAME_IMAGE if evidence.facts.unchanged_digest else ""
    return f"this commit replaces the hotfix of {evidence.hotfix.workload}{by}{condition}"


def add_warnings(
    planned: PlannedDeploy, texts: Sequence[str], *, needs_review: bool = False
) -> PlannedDeploy:
    """Put warnings before a plan's others. With `needs_review`, they are its hotfix warnings."""
    plan = planned.plan
    added = merge_warnings(texts, {*planned.state.services, *planned.state.tasks})
    view = replace(plan.view, warnings=(*added, *plan.view.warnings))
    if needs_review and added:
        view = replace(view, hotfix_warnings=added)
    return replace(planned, plan=replace(plan, warnings=(*added, *plan.warnings), view=view))
