"""Decide which CI runs count for a source, and what they mean for a required name. Pure.

A commit can have runs for many events and refs. Each run that counts has a rank, and a name takes
its result from the best rank at which it appears, so a nightly run never replaces that of the push.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal, NamedTuple

import msgspec

CheckOutcome = Literal["passed", "failed", "skipped", "pending", "manual", "elsewhere", "missing"]
"""`manual` waits for a person at the forge. `elsewhere` ran only for another ref or event."""

UNRANKED = -1
"""The rank of a result that names no ref, such as a status of an external CI. It always counts."""
PUSH_RANK, MERGE_QUEUE_RANK, BRANCH_OF_TAG_RANK, MANUAL_RANK, SCHEDULE_RANK = range(5)
_RANK_BY_EVENT = {
    **dict.fromkeys(("push", "external"), PUSH_RANK),
    **dict.fromkeys(("workflow_dispatch", "repository_dispatch", "dynamic"), MANUAL_RANK),
    **dict.fromkeys(("release", "web", "api", "trigger", "pipeline"), MANUAL_RANK),
    "schedule": SCHEDULE_RANK,
}
"""The events that test the commit itself. A pull request tests a merge, and a comment or a
`workflow_run` is listed under the head of the default branch, whichever commit it tests."""
_OUTCOMES: dict[str, CheckOutcome] = {
    "success": "passed",
    **dict.fromkeys(("skipped", "neutral"), "skipped"),
    **dict.fromkeys(("manual", "action_required"), "manual"),
    **dict.fromkeys(("failure", "failed", "error", "warning", "canceled", "cancelled"), "failed"),
    **dict.fromkeys(("timed_out", "startup_failure", "stale"), "failed"),
}
_WORST_FIRST: tuple[CheckOutcome, ...] = ("failed", "manual", "pending", "skipped", "passed")


class FollowedRef(NamedTuple):
    """The short name of the branch or tag whose runs count."""

    name: str
    is_tag: bool = False

    def rank_run(self, event: str, ref: str | None) -> int | None:
        """Return the rank of a run, or None if it does not count. `ref` is None if unknown."""
        if ref is None or ref == self.name:
            return _RANK_BY_EVENT.get(event)
        if event == "merge_group" and ref.rpartition("/")[0] == f"gh-readonly-queue/{self.name}":
            return MERGE_QUEUE_RANK
        # Many projects test branches only, and tag a commit that has passed there.
        is_push = _RANK_BY_EVENT.get(event) == PUSH_RANK and not ref.startswith("refs/")
        return BRANCH_OF_TAG_RANK if self.is_tag and is_push else None


class ReportedCheck(msgspec.Struct, frozen=True):
    """The result of a status, a workflow or a job.

    - `names`: the names by which a gate may refer to it; the first is shown to users.
    - `rank`: None if it ran for another ref or event.
    - `groups`: names that mean several jobs, of which some may be skipped by a condition.
    - `scopes`: for a job, the names of its workflow or trigger job, as in `ci.yml/test`.
    - `workflow`: its workflow's file name or, if that is unknown, its name. GitLab has only one.
    - `is_optional`: the forge lets it fail.
    """

    names: tuple[str, ...]
    outcome: CheckOutcome
    rank: int | None = UNRANKED
    is_job: bool = False
    groups: tuple[str, ...] = ()
    scopes: tuple[str, ...] = ()
    workflow: str = ""
    is_optional: bool = False

    def matches(self, name: str) -> bool:
        """Return True if a required name refers to this check, with or without a scope."""
        return self.matches_in(name, (*self.names, *self.groups))

    def matches_in(self, name: str, names: Collection[str]) -> bool:
        """Return True if `name` is one of `names`, with or without a scope of this check."""
        return name in names or any(rest in names for rest in _strip_scopes(name, self.scopes))


class UnlistedJobs(NamedTuple):
    """A workflow or child pipeline that may have jobs which the forge does not list (yet).

    `reason` completes "check NAME …". With `only_scoped`, it concerns only names that appear in a
    child pipeline. `may_match` tells whether a name may refer to one of the jobs.
    """

    scopes: tuple[str, ...]
    rank: int
    outcome: CheckOutcome
    reason: str
    only_scoped: bool = False
    may_match: Callable[[str], bool] = lambda _: True
    workflow: str = ""


class CheckReport(NamedTuple):
    """Everything that a forge says about a commit. `lists_workflows`: no workflow is omitted."""

    checks: list[ReportedCheck]
    unlisted: list[UnlistedJobs]
    lists_workflows: bool = False
    was_pushed_to_ref: bool = False
    """A listed run shows that the commit was the head of a push to the followed branch or tag."""
    runs: frozenset[str] | None = None
    """Identifies the runs, if the forge creates those of one push one after another."""
    pipeline_file: str = ""
    """At GitLab, the file that defines the pipeline. Its runs omit the jobs that a filter skips."""


def parse_outcome(state: str | None) -> CheckOutcome:
    """Return the outcome for a forge's state. An unknown state counts as pending."""
    return _OUTCOMES.get(state or "", "pending")


def list_job_names(job: str) -> tuple[str, ...]:
    """Return the names of an Actions job: in full, without its matrix values as in `test (3.12)`,
    and without the job that calls its reusable workflow, as in `ci / test`.
    """
    inner = job.rpartition(" / ")[2]
    plain = inner.partition(" (")[0]
    return tuple(dict.fromkeys((job, job.removesuffix(inner) + plain, inner, plain)))


def list_calling_jobs(job: str) -> tuple[str, ...]:
    """Return the names of the job that calls the reusable workflow of `job`, if there is one."""
    caller, separator, _ = job.partition(" / ")
    return (caller, caller.partition(" (")[0]) if separator else ()


def keep_best_ranked[RunT](
    runs: Iterable[tuple[int | None, RunT]], workflow_of: Callable[[RunT], str]
) -> list[tuple[int, RunT]]:
    """Return the runs that have the best rank among those of their workflow."""
    counted = [(rank, run) for rank, run in runs if rank is not None]
    best: dict[str, int] = {}
    for rank, run in counted:
        best[workflow_of(run)] = min(rank, best.get(workflow_of(run), rank))
    return [(rank, run) for rank, run in counted if rank == best[workflow_of(run)]]


def decide_outcome(name: str, report: CheckReport) -> tuple[CheckOutcome, str]:
    """Return the outcome of a required name, and a reason if an unlisted job is the cause."""
    matches = [check for check in report.checks if check.matches(name)]
    unlisted = [
        jobs
        for jobs in report.unlisted
        if any(map(jobs.may_match, (name, *_strip_scopes(name, jobs.scopes))))
    ]
    ranks = {check.rank for check in matches if check.rank is not None}
    if not ranks:
        for jobs in unlisted:
            if jobs.outcome in ("pending", "manual"):
                return jobs.outcome, ""
        return "elsewhere" if matches else "missing", ""
    best_rank = min(ranks - {UNRANKED}, default=UNRANKED)
    matches = [check for check in matches if check.rank in (UNRANKED, best_rank)]
    outcome = _combine_outcomes(name, matches)
    if outcome != "passed" or not all(check.is_job for check in matches):
        return outcome, ""
    is_scoped = not any(name in (*check.names, *check.groups) for check in matches)
    for jobs in unlisted:
        if (
            jobs.rank <= best_rank
            and (not is_scoped or _strip_scopes(name, jobs.scopes))
            and (not jobs.only_scoped or any(check.scopes for check in matches))
        ):
            return jobs.outcome, jobs.reason
    return outcome, ""


def _combine_outcomes(name: str, matches: Sequence[ReportedCheck]) -> CheckOutcome:
    """Return the worst outcome, except that a workflow passes although some jobs were skipped."""
    has_workflow = any(not check.is_job and check.rank != UNRANKED for check in matches)
    outcomes = {
        check.outcome
        for check in matches
        if check.outcome != "skipped"
        or (not (has_workflow and check.is_job) and check.matches_in(name, check.names))
    }
    return next((outcome for outcome in _WORST_FIRST if outcome in outcomes), "skipped")


def decide_workflow_outcomes(
    names: Sequence[str], report: CheckReport, later: CheckReport
) -> dict[str, CheckOutcome]:
    """Map each workflow of an earlier commit to the outcome of its required checks.

    `later` is the report of the commit to deploy, which shows whether a name means a job.
    """
    job_names = [
        name
        for name in names
        if all(
            check.is_job and name in check.names for check in later.checks if check.matches(name)
        )
    ]
    by_workflow: dict[str, list[ReportedCheck]] = {}
    for check in report.checks:
        if check.workflow and check.rank is not None:
            by_workflow.setdefault(check.workflow, []).append(check)
    outcomes: dict[str, CheckOutcome] = {}
    for workflow, checks in by_workflow.items():
        unlisted = [jobs for jobs in report.unlisted if jobs.workflow == workflow]
        required = {decide_outcome(name, CheckReport(checks, []))[0] for name in names}
        required.update(jobs.outcome for jobs in unlisted if any(map(jobs.may_match, job_names)))
        worst = next((outcome for outcome in _WORST_FIRST if outcome in required), None)
        if worst is None:
            # The jobs were not read because the workflow passed, or none of them is required.
            if {check.outcome for check in checks} - {"skipped"} == {"passed"}:
                outcomes[workflow] = "passed"
        elif worst == "passed" or any(c.rank not in (MANUAL_RANK, SCHEDULE_RANK) for c in checks):
            outcomes[workflow] = worst  # a manual or nightly run closes no gate
    return outcomes


def list_reported_names(report: CheckReport) -> tuple[str, ...]:
    """Return the names that a gate could require: those of workflows and statuses, then jobs."""
    counted = [check for check in report.checks if check.rank is not None]
    names = (
        *sorted(check.names[0] for check in counted if not check.is_job),
        *sorted(check.groups[0] for check in counted if check.groups),
        *sorted(check.names[0] for check in counted if check.is_job),
    )
    return tuple(name for name in dict.fromkeys(names) if name)


def _strip_scopes(name: str, scopes: Iterable[str]) -> list[str]:
    return [
        name.removeprefix(prefix)
        for scope in scopes
        for prefix in (f"{scope}/", f"{scope} / ")
        if scope and name.startswith(prefix)
    ]
