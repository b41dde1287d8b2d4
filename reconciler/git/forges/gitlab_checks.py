"""Read a commit's jobs and external statuses from GitLab, including those of child pipelines."""

from __future__ import annotations

import re

import msgspec
from msgspec.structs import replace

from reconciler.git.forges.check_matching import (
    SCHEDULE_RANK,
    CheckReport,
    FollowedRef,
    ReportedCheck,
    UnlistedJobs,
    parse_outcome,
)
from reconciler.git.forges.commit_status_reporter import OWN_STATUS_PREFIX
from reconciler.git.forges.forge_api import ForgeApi, ForgeRequestError

PIPELINE_FILE = ".gitlab-ci.yml"
MAX_CHILD_PIPELINES = 50
"""Each one costs two requests."""
_PARALLEL_SUFFIX_RE = re.compile(r"( \d+/\d+|: \[.*\])$")
"""Parallel jobs are named `test 1/3` or `test: [3.12]`."""


class _Project(msgspec.Struct):
    ci_config_path: str | None = None


class _Pipeline(msgspec.Struct):
    id: int = 0
    project_id: int | None = None
    ref: str | None = None
    sha: str = ""
    source: str | None = None
    status: str = ""


class _Job(msgspec.Struct):
    """A job, a trigger job (which the API calls a bridge) or an external status."""

    id: int = 0
    name: str = ""
    status: str = ""
    ref: str | None = None
    pipeline_id: int | None = None
    allow_failure: bool | None = None
    downstream_pipeline: _Pipeline | None = None

    @property
    def names(self) -> tuple[str, ...]:
        return self.name, _PARALLEL_SUFFIX_RE.sub("", self.name)

    def to_check(self, state: str, rank: int | None, workflow: str, *scopes: str) -> ReportedCheck:
        return ReportedCheck(
            self.names,
            parse_outcome(state),
            rank,
            is_job=True,
            scopes=scopes,
            workflow=workflow,
            is_optional=bool(self.allow_failure),
        )


async def read_gitlab_checks(api: ForgeApi, commit: str, ref: FollowedRef) -> CheckReport:
    """Return the results of a commit's pipelines."""
    # Statuses first, so that the pipeline of each is in the list that is read next.
    statuses = await api.read_list(f"repository/commits/{commit}/statuses", _Job)
    statuses = [job for job in statuses if not job.name.startswith(OWN_STATUS_PREFIX)]
    listed = await api.read_optional_list("pipelines", _Pipeline, sha=commit) or []
    pipelines = {
        job.pipeline_id: _Pipeline(job.pipeline_id, ref=job.ref)
        for job in statuses
        if job.pipeline_id
    } | {pipeline.id: pipeline for pipeline in listed}
    ranks = {
        number: ref.rank_run(pipeline.source or "push", pipeline.ref)
        for number, pipeline in pipelines.items()
    }
    report = CheckReport([], [])
    newest: dict[tuple[str, int | None, str | None], _Job] = {}
    for job in sorted(statuses, key=lambda job: (job.pipeline_id or 0, job.id)):
        rank = ranks[job.pipeline_id] if job.pipeline_id else ref.rank_run("push", job.ref)
        if rank is not None and listed and not job.pipeline_id:
            rank += SCHEDULE_RANK + 1  # older versions name no pipeline; see `needs_jobs`
        newest[job.name, rank, job.ref] = job
    for (_, rank, _), job in newest.items():
        is_external = not job.pipeline_id or pipelines[job.pipeline_id].source == "external"
        report.checks.append(job.to_check(job.status, rank, "" if is_external else PIPELINE_FILE))
    counted = {
        (rank, pipeline.ref): pipeline
        for number, pipeline in sorted(pipelines.items())
        if (rank := ranks[number]) is not None and pipeline.source != "external"
    }
    for (rank, _), pipeline in counted.items():
        jobs = [job for job in statuses if job.pipeline_id == pipeline.id]
        await _PipelineReader(api, commit, rank, report).read(pipeline, jobs, ())
    if not counted:
        return report
    # The failure of a nightly or manual pipeline closes no gate beside that of the push.
    best_rank = min(rank for rank, _ in counted)
    checks = [
        check
        if check.rank == best_rank or check.outcome == "passed"
        else replace(check, workflow="")
        for check in report.checks
    ]
    unlisted = [
        jobs._replace(workflow=PIPELINE_FILE)
        if jobs.rank == best_rank and not jobs.only_scoped
        else jobs
        for jobs in report.unlisted
    ]
    project = None
    if any(check.workflow and check.outcome == "failed" for check in checks):
        project = await api.read_optional_object("", _Project)
    return CheckReport(
        checks,
        unlisted,
        lists_workflows=True,
        was_pushed_to_ref=any((item.source, item.ref) == ("push", ref.name) for item in listed),
        pipeline_file=(project and project.ci_config_path) or PIPELINE_FILE,
    )


class _PipelineReader:
    """Adds the trigger jobs and child pipelines of one pipeline to a report."""

    def __init__(self, api: ForgeApi, commit: str, rank: int, report: CheckReport) -> None:
        self._api = api
        self._commit = commit
        self._rank = rank
        self._report = report
        self._child_count = 0

    async def read(self, pipeline: _Pipeline, jobs: list[_Job], scopes: tuple[str, ...]) -> None:
        """Read a pipeline. `jobs` are those that the commit's statuses have listed already."""
        path = f"pipelines/{pipeline.id}"
        needs_jobs = not jobs
        if needs_jobs:
            jobs = await self._api.read_list(f"{path}/jobs", _Job)
            for job in jobs:
                self._add_result(job, job.status, scopes)
        bridges = await self._read_trigger_jobs(pipeline)
        if not jobs and not bridges and parse_outcome(pipeline.status) in ("pending", "failed"):
            reason = f"may also be a job of pipeline {pipeline.id}, which has not started"
            self._report.unlisted.append(
                UnlistedJobs(scopes, self._rank, parse_outcome(pipeline.status), reason)
            )
        for bridge in bridges:
            self._add_result(bridge, bridge.status, scopes)
            child = bridge.downstream_pipeline
            child_scopes = (*scopes, *bridge.names)
            if child is None:
                self._add_missing_child(bridge, [*jobs, *bridges], child_scopes)
                continue
            # Without `strategy`, a trigger job succeeds as soon as it has created the pipeline.
            self._add_result(bridge, child.status, scopes)
            is_same_project = pipeline.project_id in (None, child.project_id or pipeline.project_id)
            if is_same_project and child.sha in ("", self._commit):
                self._child_count += 1
                if self._child_count > MAX_CHILD_PIPELINES:
                    raise ForgeRequestError(
                        f"the commit has more than {MAX_CHILD_PIPELINES} child pipelines"
                    )
                await self.read(child, [], child_scopes)

    async def _read_trigger_jobs(self, pipeline: _Pipeline) -> list[_Job]:
        """Return a pipeline's trigger jobs. GitLab 19.2 deprecates the first of the two routes."""
        path = f"pipelines/{pipeline.id}"
        jobs = await self._api.read_optional_list(f"{path}/bridges", _Job)
        if jobs is not None:
            return jobs
        if not pipeline.status:  # known only from a status: the forge lists no pipelines at all
            return await self._api.read_optional_list(f"{path}/trigger_jobs", _Job) or []
        return await self._api.read_list(f"{path}/trigger_jobs", _Job)

    def _add_result(self, job: _Job, state: str, scopes: tuple[str, ...]) -> None:
        self._report.checks.append(job.to_check(state, self._rank, PIPELINE_FILE, *scopes))

    def _add_missing_child(self, bridge: _Job, jobs: list[_Job], scopes: tuple[str, ...]) -> None:
        """Record that a trigger job has created no pipeline, unless it was not meant to."""
        outcome = parse_outcome(bridge.status)
        states = {job.status for job in jobs}
        if outcome == "pending":
            # A trigger behind a manual job, such as a later deploy stage, may wait for ever.
            is_blocked = "manual" in states and not any(
                state != "created" and parse_outcome(state) == "pending" for state in states
            )
            reason = f"is pending until {bridge.name} starts, which may add a job of that name"
            unlisted = UnlistedJobs(scopes, self._rank, outcome, reason, only_scoped=is_blocked)
        elif outcome == "failed" or (outcome == "skipped" and states & {"failed", "canceled"}):
            reason = f"may also be a job of {bridge.name}, which did not start"
            unlisted = UnlistedJobs(scopes, self._rank, outcome, reason)
        else:
            return
        self._report.unlisted.append(unlisted)
