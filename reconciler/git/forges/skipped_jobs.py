"""Find the jobs of an earlier commit that all later runs of their workflow have skipped. Pure.

With a filter on a job, a later run passes although it has not tested the code on which that job
failed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from glob import escape
from typing import NamedTuple

from reconciler.git.forges.check_matching import CheckOutcome, CheckReport, ReportedCheck

_EXPRESSION_RE = re.compile(r"\$\{\{[^{}]*\}\}")


class _LaterRun(NamedTuple):
    """The names of a run's jobs. `skipped` has patterns: see `_build_name_patterns`."""

    has_passed: bool
    started: frozenset[str]
    skipped: tuple[str, ...]


class SkippedJobTracker:
    """Remembers the runs of each workflow, while its caller goes from newer to older commits."""

    def __init__(self) -> None:
        self._runs: dict[str, list[_LaterRun]] = {}

    def add(self, report: CheckReport, outcomes: Mapping[str, CheckOutcome]) -> None:
        """Record a commit's runs. `outcomes` are those of each workflow's required checks."""
        for workflow, outcome in outcomes.items():
            jobs = [job for job in _iter_jobs(report) if job.workflow == workflow]
            started = frozenset(_name_job(job, report) for job in jobs if _has_started(job))
            skipped = tuple(
                pattern
                for job in jobs
                if not _has_started(job)
                for pattern in _build_name_patterns(_name_job(job, report))
            )
            run = _LaterRun(outcome == "passed", started, skipped)
            self._runs.setdefault(workflow, []).append(run)

    def list_last_results(
        self, report: CheckReport, *, is_absence_a_skip: bool = False
    ) -> list[ReportedCheck]:
        """Return the jobs that an earlier commit has run, and the recorded runs have skipped."""
        return [
            job
            for job in _iter_jobs(report)
            if _has_started(job)
            and self._is_skipped_since(job.workflow, _name_job(job, report), is_absence_a_skip)
        ]

    def _is_skipped_since(self, workflow: str, job: str, is_absence_a_skip: bool) -> bool:
        is_skipped = False
        for run in self._runs.get(workflow, ()):
            if job in run.started:
                return False
            if is_absence_a_skip or any(fnmatchcase(job, pattern) for pattern in run.skipped):
                is_skipped = True
            elif run.has_passed:  # a run that ended early may only have failed to list the job
                return False
        return is_skipped


def _has_started(job: ReportedCheck) -> bool:
    return job.outcome not in ("skipped", "manual")


def _name_job(job: ReportedCheck, report: CheckReport) -> str:
    """Return a job's name within its workflow. Two child pipelines may have jobs of one name."""
    scopes = dict.fromkeys(job.scopes) if report.pipeline_file else {}
    return " / ".join((*scopes, job.names[0]))


def _iter_jobs(report: CheckReport) -> Iterator[ReportedCheck]:
    return (check for check in report.checks if check.is_job and check.rank is not None)


def _build_name_patterns(skipped: str) -> tuple[str, ...]:
    """Return patterns for the names that a skipped job has if it runs.

    A forge expands neither the matrix, the expressions nor the reusable workflow of a skipped job.
    """
    name = "*".join(map(escape, _EXPRESSION_RE.split(skipped)))
    return name, f"{name} (*)", f"{name} / *", f"{name} (*) / *"
