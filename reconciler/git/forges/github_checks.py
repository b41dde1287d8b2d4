"""Read a commit's statuses, check runs, workflow runs and jobs from GitHub.

Actions are read as workflow runs, not as check runs: only runs name their event and branch, and
fine-grained tokens cannot read check runs.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Sequence
from pathlib import PurePosixPath
from urllib.parse import quote

import msgspec

from reconciler.git.forges.check_matching import (
    CheckOutcome,
    CheckReport,
    FollowedRef,
    ReportedCheck,
    UnlistedJobs,
    decide_outcome,
    keep_best_ranked,
    list_calling_jobs,
    list_job_names,
    parse_outcome,
)
from reconciler.git.forges.forge_api import ForgeApi, ForgeRequestError
from reconciler.git.forges.workflow_files import (
    JobDefinition,
    find_unlisted_jobs,
    parse_job_definitions,
)

MAX_WORKFLOWS_WITH_JOBS = 50
"""Reading the jobs costs one request per workflow."""
MAX_UNCOUNTED_WORKFLOWS = 5
"""Their jobs only improve a message, so they get few requests."""
_EVENTS_READ_IN_FULL = ("push", "merge_group", "workflow_dispatch")


class _Status(msgspec.Struct):
    id: int = 0
    context: str = ""
    state: str = ""


class _Result(msgspec.Struct):
    """A job, or the common fields of runs. A rerun keeps the run's id and resets its status."""

    id: int = 0
    name: str | None = None
    status: str | None = None
    conclusion: str | None = None
    run_attempt: int = 0

    @property
    def outcome(self) -> CheckOutcome:
        if self.status in ("waiting", "action_required"):  # for the reviewer of an environment
            return "manual"
        return parse_outcome(self.conclusion) if self.status == "completed" else "pending"


class _App(msgspec.Struct):
    id: int = 0
    slug: str = ""


class _CheckRun(_Result):
    app: _App | None = None


class _Run(_Result):
    path: str = ""
    event: str = "push"
    head_branch: str | None = None
    workflow_id: int = 0

    @property
    def file_name(self) -> str:
        return PurePosixPath(self.path.partition("@")[0]).name

    @property
    def workflow(self) -> str:
        return self.path.partition("@")[0] or self.name or ""

    @property
    def label(self) -> str:
        return self.file_name or self.name or ""


class _Workflow(msgspec.Struct):
    id: int = 0
    name: str = ""


class _File(msgspec.Struct):
    content: str = ""


async def read_github_checks(
    api: ForgeApi, commit: str, ref: FollowedRef, required: Sequence[str]
) -> CheckReport:
    """Return the results that may concern the `required` names, or all if none is required."""
    report = CheckReport(await _read_external_checks(api, commit), [])

    def is_incomplete() -> bool:
        counted = [check for check in report.checks if check.rank is not None]
        return not required or not all(any(c.matches(name) for c in counted) for name in required)

    try:
        runs = await _read_runs(api, commit)
    except ForgeRequestError as error:
        if not error.is_absent:
            raise
        if report.checks and not (required and is_incomplete()):
            return report  # a project without Actions needs no access to them
        raise ForgeRequestError(
            f'{error}; for workflow runs, the token needs the permission "Actions: read"'
        ) from None
    counted = _select_runs(runs, ref)
    ranked = (*counted, *((None, run) for run in runs))
    report.checks.extend(
        ReportedCheck((run.name or "", run.file_name), run.outcome, rank, workflow=run.label)
        for rank, run in ranked
    )
    titles: dict[int, str] = {}
    if is_incomplete() and any(run.workflow_id for run in runs):
        # With `run-name`, a run does not carry the name of its workflow.
        workflows = await api.read_optional_list("actions/workflows", _Workflow, "workflows")
        titles = {workflow.id: workflow.name for workflow in workflows or ()}
        report.checks.extend(
            ReportedCheck((titles[run.workflow_id],), run.outcome, rank, workflow=run.label)
            for rank, run in ranked
            if run.workflow_id in titles
        )
    # A run that has not passed may have a job with the name of a passed workflow or status.
    needs_all_jobs = is_incomplete()
    with_jobs = [(rank, run) for rank, run in counted if needs_all_jobs or run.outcome != "passed"]
    if len(with_jobs) > MAX_WORKFLOWS_WITH_JOBS:
        raise ForgeRequestError(
            f"the commit has more than {MAX_WORKFLOWS_WITH_JOBS} workflows; require workflows "
            "instead of jobs"
        )
    for rank, run in with_jobs:
        await _read_jobs(
            api, commit, run, rank, titles.get(run.workflow_id, run.name or ""), report
        )
    # A required workflow may have passed by skipping a job that failed on an earlier commit.
    for rank, run in counted:
        names = (run.file_name, run.name or "", titles.get(run.workflow_id, ""))
        if (rank, run) not in with_jobs and not set(names).isdisjoint(required):
            path = f"actions/runs/{run.id}/jobs"
            jobs = await api.read_optional_list(path, _Result, "jobs", filter="latest")
            report.checks.extend(_build_job_check(job, rank, names, run) for job in jobs or ())
    # The other runs cannot open the gate, but they tell why a job has no result.
    others = {run.workflow: run for run in runs if ref.rank_run(run.event, run.head_branch) is None}
    for run in list(others.values())[:MAX_UNCOUNTED_WORKFLOWS]:
        if all(decide_outcome(name, report)[0] != "missing" for name in required):
            break
        jobs = await api.read_optional_list(f"actions/runs/{run.id}/jobs", _Result, "jobs")
        scopes = (run.file_name, titles.get(run.workflow_id, run.name or ""))
        report.checks.extend(_build_job_check(job, None, scopes, run) for job in jobs or ())
    was_pushed = any(run.event == "push" and run.head_branch == ref.name for run in runs)
    return report._replace(lists_workflows=True, was_pushed_to_ref=was_pushed)


def _build_job_check(
    job: _Result, rank: int | None, scopes: tuple[str, ...], run: _Run
) -> ReportedCheck:
    names = list_job_names(job.name or "")
    groups = list_calling_jobs(job.name or "")
    return ReportedCheck(names, job.outcome, rank, True, groups, scopes, run.label)


async def _read_external_checks(api: ForgeApi, commit: str) -> list[ReportedCheck]:
    """Return the newest status of each name, and the check runs of apps other than Actions."""
    statuses = await api.read_list(f"commits/{commit}/statuses", _Status)
    states = {status.context: status.state for status in sorted(statuses, key=lambda s: s.id)}
    check_runs = await api.read_optional_list(
        f"commits/{commit}/check-runs", _CheckRun, "check_runs"
    )
    outcomes = {
        (run.app.id, run.name or ""): run.outcome
        for run in sorted(check_runs or (), key=lambda run: run.id)
        if run.app and run.app.slug != "github-actions"
    }
    return [
        *(ReportedCheck((name,), parse_outcome(state)) for name, state in states.items()),
        *(ReportedCheck((name,), outcome) for (_, name), outcome in outcomes.items()),
    ]


async def _read_runs(api: ForgeApi, commit: str) -> list[_Run]:
    runs, has_more = await api.read_page(
        "actions/runs", _Run, "workflow_runs", 1, {"head_sha": commit}
    )
    # A search ends after 1,000 runs, which a frequent schedule reaches within days.
    for event in _EVENTS_READ_IN_FULL if has_more else ():
        runs += await api.read_list(
            "actions/runs", _Run, "workflow_runs", head_sha=commit, event=event
        )
    return runs


def _select_runs(runs: Sequence[_Run], ref: FollowedRef) -> list[tuple[int, _Run]]:
    """Return the runs that count: for each workflow and ref, the newest of the best rank."""
    ranked = ((ref.rank_run(run.event, run.head_branch), run) for run in runs)
    best = sorted(keep_best_ranked(ranked, lambda run: run.workflow), key=lambda pair: pair[1].id)
    return list({(run.workflow, run.head_branch): (rank, run) for rank, run in best}.values())


async def _read_jobs(
    api: ForgeApi, commit: str, run: _Run, rank: int, title: str, report: CheckReport
) -> None:
    """Add the jobs of a run to `report`. A job with `needs` is listed only once it can start."""
    jobs = await api.read_list(f"actions/runs/{run.id}/jobs", _Result, "jobs", filter="latest")
    scopes = (run.file_name, title)
    label = run.file_name or title
    report.checks.extend(_build_job_check(job, rank, scopes, run) for job in jobs)
    was_restarted = any(job.run_attempt > run.run_attempt > 0 for job in jobs)
    if run.status != "completed" or was_restarted:
        reason = f"is pending until {label} ends, which may add a job of that name"
        unlisted = UnlistedJobs(scopes, rank, "pending", reason)
    elif not jobs and run.outcome in ("failed", "manual"):
        # An invalid workflow file fails like this on every commit, so it only rules out other runs.
        from_rank = rank + 1 if run.conclusion == "failure" else rank
        reason = f"may also be a job of {label}, which did not start"
        unlisted = UnlistedJobs(scopes, from_rank, run.outcome, reason)
    else:
        return
    definitions = await _read_job_definitions(api, commit, run)
    awaited = definitions and find_unlisted_jobs(definitions, [job.name or "" for job in jobs])
    if awaited is not None:
        unlisted = unlisted._replace(may_match=lambda name: any(d.may_match(name) for d in awaited))
        report.checks.extend(
            ReportedCheck(
                list_job_names(job.name),
                "pending",
                rank,
                is_job=True,
                scopes=scopes,
                workflow=run.label,
            )
            for job in awaited
            if job.is_literal and unlisted.outcome == "pending"
        )
    if unlisted.rank == rank:  # so that an invalid workflow file blocks no later commit
        unlisted = unlisted._replace(workflow=run.label)
    report.unlisted.append(unlisted)


async def _read_job_definitions(
    api: ForgeApi, commit: str, run: _Run
) -> tuple[JobDefinition, ...] | None:
    """Return the jobs in a run's workflow file, or None if the token may not read it."""
    if not run.workflow.startswith(".github/workflows/"):
        return None
    path = f"/contents/.github/workflows/{quote(run.file_name)}?ref={commit}"
    file = await api.read_optional_object(path, _File)
    try:
        content = base64.b64decode(file.content if file else "")
    except ValueError:
        return None
    return await asyncio.to_thread(parse_job_definitions, content) if content else None
