"""Complete the plan of a commit with what an approver must know about releases."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.plan_json import PlanView, RolledBackPlan
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.next_commit import is_retried_by_resume
from reconciler.plan.releases.next_step import describe_hold
from reconciler.plan.releases.rolled_back import RolledBackPart


def list_rollbacks_replaced_by_next_commit(source: Source) -> tuple[str, ...]:
    """Return the rolled-back services that the source deploys from git again once it is resumed."""
    return source.hold.services if source.hold else source.resumed


def is_commit_on_source_branch(state: State, source: Source, commit: str) -> bool:
    """Return True if a commit is the one that the source would deploy next.

    Only the plan of such a commit may use the source's key. For any other, even the answer
    "unchanged" would confirm a guessed value.
    """
    if source.name in state.preview_sources or commit != source.head:
        return False
    verdict = source.gate_progress.verdict
    # The head is also recorded if its signature was rejected.
    return not source.require_signed or (verdict is not None and verdict.commit == commit)


def add_release_to_plan(
    view: PlanView, state: State, source: Source, parts: Sequence[RolledBackPart], commit: str
) -> PlanView:
    """Name the release that the plan starts from, a hold, and the parts rolled back before."""
    live = find_release_history(state, source.name).live
    if is_retried_by_resume(source, commit) or (source.hold and not view.ends_hold):
        parts = [replace(part, needs_retry=False) for part in parts]  # a resume counts as --retry
    texts = (describe_rolled_back_part(part, source.name) for part in parts)
    warnings = list(merge_warnings(texts, {part.name for part in parts if part.kind == "workload"}))
    if source.hold is not None:
        outcome = (
            "this commit describes what runs, so its deploy ends the hold"
            if view.ends_hold
            else "a commit that changes what was rolled back is deployed only after the source is "
            "resumed"
        )
        warnings.append(f"source {source.name} is {describe_hold(source)}; {outcome}")
    return replace(
        view,
        release=live.id if live else UNSET,
        warnings=(*warnings, *view.warnings),
        rolled_back=tuple(
            RolledBackPlan(part.name, part.kind, part.deploy.id, part.reason, part.needs_retry)
            for part in parts
        )
        or UNSET,
    )


def describe_rolled_back_part(part: RolledBackPart, source: str) -> str:
    """Return the warning for a part of a plan that was rolled back before."""
    if part.needs_retry:
        return f"{part.description}; {source} does not deploy this commit unless a user retries it"
    return f"{part.description}; this commit deploys it again"
