"""Arrange sources into pipelines: the stages that a repository's commits pass through. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from reconciler.fsm.environment_names import PRODUCTION_NAMES
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.plan.releases.next_step import (
    NextStep,
    find_branch_head,
    find_next_step_for_source,
    is_head_rolled_back,
)
from reconciler.plan.releases.obstacles import awaits_only_approval
from reconciler.plan.releases.status import find_source_status

_ADVICE_BY_STATUS = {
    "failing": "fix the error and push",
    "unreachable": "check the repository URL and credentials",
    "held": "review the reason, then confirm or revert",
}


def group_into_pipelines(state: State) -> list[list[Source]]:
    """Return the stages of each pipeline in order. Previews are no stages.

    A pipeline ends in a source that no other waits for, and follows its gates `after` backwards. An
    environment that nothing waits for goes first in the pipeline of its repository's production.
    """
    sources = {
        n: source for n, source in sorted(state.sources.items()) if n not in state.preview_sources
    }
    awaited = {source.gates.after for source in sources.values() if source.gates}
    pipelines: list[list[Source]] = []
    for last in sorted(sources.values(), key=lambda s: s.environment not in PRODUCTION_NAMES):
        if last.name in awaited:
            continue
        stages = [last]
        while (gates := stages[0].gates) and sources.get(gates.after, last) not in stages:
            stages.insert(0, sources[gates.after])
        siblings = [other for other in pipelines if other[-1].url == last.url]
        if last.environment in PRODUCTION_NAMES or not siblings:
            pipelines.append(stages)
            continue
        joined = min(siblings, key=lambda other: other[-1].path != last.path)
        earlier = [joined.index(stage) + 1 for stage in stages if stage in joined]
        position = min(max(earlier, default=0), len(joined) - 1)
        joined[position:position] = [stage for stage in stages if stage not in joined]
    return sorted(pipelines, key=lambda stages: stages[-1].name)


def find_pipeline_head(source: Source, stages: Sequence[Source]) -> tuple[str, bool]:
    """Return the newest commit that a stage follows, and whether a poll keeps it current.

    A suspended source is not polled, but another stage may follow the same branch.
    """
    for other in (source, *stages):
        is_same = (other.url, other.branch, other.tags) == (source.url, source.branch, source.tags)
        is_polled = not other.is_suspended and other.status != "unreachable"
        if is_same and is_polled and other.head:
            return find_branch_head(other), True
    return find_branch_head(source), False


def is_commit_rolled_back(state: State, source: Source, commit: str) -> bool:
    """Return True if deploying `commit` would bring back what a source's hold keeps out."""
    return source.hold is not None and is_head_rolled_back(state, replace(source, head=commit))


def find_next_step_for_stage(state: State, source: Source) -> NextStep | None:
    """Return the one thing that a user should do so that a stage reaches its head, or None."""
    name = source.name
    status = find_source_status(state, source).status
    show = f"mill git show {name}"
    if source.is_suspended:
        return NextStep(status, "resume the source when it is safe to deploy again", show)
    if status != "unreachable" and (step := find_next_step_for_source(state, source)):
        return step
    if status in _ADVICE_BY_STATUS:
        return NextStep(status, _ADVICE_BY_STATUS[status], show)
    if not awaits_only_approval(state, source):
        return None
    commit = source.head[:7]
    return NextStep(
        status, f"review and approve {commit}", f"mill plan --source {name} --commit {commit}"
    )
