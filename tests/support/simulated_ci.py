"""A CI system that runs the workflows of one commit, and the API of each forge on top of it.

`SimulatedCi` knows every job, including those that a forge does not list yet. Each `serve_…`
function shows only what that forge's API would.
"""

from __future__ import annotations

import base64
import itertools
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

COMMIT = "a" * 40
ENDED = ("success", "failure", "skipped")
Row = dict[str, Any]


@dataclass(frozen=True)
class JobSpec:
    """A job in a workflow. `calls` are the jobs of a reusable workflow; `is_off` skips it."""

    name: str
    needs: tuple[str, ...] = ()
    matrix: tuple[str, ...] = ()
    calls: tuple[str, ...] = ()
    is_off: bool = False


@dataclass(frozen=True)
class Workflow:
    """A workflow. At GitLab the first is the pipeline, and each other one is a child pipeline."""

    file: str
    title: str
    jobs: tuple[JobSpec, ...]
    has_run_name: bool = False


@dataclass
class Job:
    """One job of a run: one value of its matrix, or one job of its reusable workflow."""

    spec: JobSpec
    value: str
    inner: str
    id: int
    state: str = "blocked"

    @property
    def actions_name(self) -> str:
        value = f" ({self.value})" if self.value else ""
        return self.spec.name + value + (f" / {self.inner}" if self.inner else "")


@dataclass
class Run:
    """A run of a workflow. All runs of one `trigger` were started by the same event."""

    id: int
    trigger: int
    workflow: Workflow
    event: str
    ref: str
    jobs: list[Job]
    attempt: int = 1

    @property
    def state(self) -> str:
        states = {job.state for job in self.jobs}
        if not states <= set(ENDED):
            return "running"
        return next(state for state in ("failure", "success", "skipped") if state in states)


@dataclass
class SimulatedCi:
    """The runs of one commit. `flavour` is the forge, and for Gitea and Forgejo also its age."""

    flavour: str
    workflows: list[Workflow]
    may_read_files: bool = True
    runs: list[Run] = field(default_factory=list)
    statuses: list[Row] = field(default_factory=list)
    ids: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def start(self, event: str, ref: str) -> list[Run]:
        """Start all workflows for an event."""
        trigger = next(self.ids)
        for workflow in self.workflows:
            jobs = [
                Job(spec, value, inner, next(self.ids))
                for spec in workflow.jobs
                for value in spec.matrix or ("",)
                for inner in spec.calls or ("",)
            ]
            self.runs.append(Run(next(self.ids), trigger, workflow, event, ref, jobs))
        self._schedule()
        return self.runs[-len(self.workflows) :]

    def list_running_jobs(self) -> list[Job]:
        return [job for run in self.runs for job in run.jobs if job.state == "running"]

    def finish(self, job: Job, state: str) -> None:
        job.state = state
        self._schedule()

    def rerun(self, run: Run, *, only_failed: bool) -> None:
        """Repeat the jobs of a finished run, or only those that did not succeed."""
        run.attempt += 1
        for job in run.jobs:
            if job.state != "success" or not only_failed:
                job.state, job.id = "blocked", next(self.ids)
        self._report_statuses()
        self._schedule()

    def find_parent(self, run: Run) -> Run:
        return next(other for other in self.runs if other.trigger == run.trigger)

    def has_started(self, run: Run) -> bool:
        """Return False for a child pipeline whose trigger job awaits its parent's last job."""
        parent = self.find_parent(run)
        return (
            self.flavour != "gitlab"
            or run is parent
            or parent.jobs[-1].state == "success"
            or any(job.state != "blocked" for job in run.jobs)
        )

    def is_ruled_out(self, run: Run) -> bool:
        """Return True if a condition, and not a failure, has skipped a child pipeline's trigger."""
        states = [job.state for job in self.find_parent(run).jobs]
        return not self.has_started(run) and states[-1] == "skipped" and "failure" not in states

    def _schedule(self) -> None:
        for run in filter(self.has_started, self.runs):
            for job in run.jobs:  # a job follows those that it needs
                needed = {other.state for other in run.jobs if other.spec.name in job.spec.needs}
                if job.state == "blocked" and needed <= set(ENDED):
                    is_skipped = job.spec.is_off or needed - {"success"}
                    job.state = "skipped" if is_skipped else "running"
        self._report_statuses()

    def _report_statuses(self) -> None:
        """Add statuses as Gitea does: for pushes and pull requests, and only if the state differs
        from the newest status of that name, whichever run that came from.
        """
        for run in self.runs:
            for job in run.jobs if run.event in ("push", "pull_request") else ():
                if any(row["change"] == (job.id, job.state) for row in self.statuses):
                    continue
                if job.state == "blocked" and self.flavour == "gitea" and run.attempt == 1:
                    continue  # the newest versions report a job only once its needs have ended
                state = job.state if job.state in ENDED else "pending"
                if state == "skipped" and self.flavour == "old-gitea":
                    state = "success"
                context = f"{run.workflow.title} / {job.actions_name} ({run.event})".strip()
                earlier = [row["status"] for row in self.statuses if row["context"] == context]
                self.statuses.append(
                    {
                        "id": len(self.statuses) + 1,
                        "context": context,
                        "status": state,
                        "description": "Has been skipped" if job.state == "skipped" else "",
                        "target_url": f"/team/app/actions/runs/{run.id + 100}/jobs/0",
                        "change": (job.id, job.state),
                        "is_stored": earlier[-1:] != [state],
                    }
                )

    def serve(self, path: str, query: dict[str, str]) -> tuple[str, list[Row]] | Row | None:
        """Return a list with the key that wraps it, an object, or None for 404."""
        serve = {"github": _serve_github, "gitlab": _serve_gitlab}.get(self.flavour, _serve_gitea)
        return serve(self, path, query)

    def find_run(self, path: str) -> Run:
        number = re.search(r"/(?:runs|pipelines)/(\d+)/", path)
        assert number is not None, path
        return next(run for run in self.runs if run.id == int(number[1]))


def _conclude(state: str) -> Row:
    if state in ENDED:
        return {"status": "completed", "conclusion": state}
    return {"status": "in_progress" if state == "running" else "queued", "conclusion": None}


def _serve_github(
    ci: SimulatedCi, path: str, query: dict[str, str]
) -> tuple[str, list[Row]] | Row | None:
    if path.endswith("/statuses"):
        return "", []
    if path.endswith("/actions/workflows"):
        return "workflows", [{"id": i, "name": w.title} for i, w in enumerate(ci.workflows, 1)]
    if path.endswith("/actions/runs"):
        return "workflow_runs", [
            {
                "id": run.id,
                "name": "Push by ada" if run.workflow.has_run_name else run.workflow.title,
                "path": f".github/workflows/{run.workflow.file}",
                "workflow_id": ci.workflows.index(run.workflow) + 1,
                "event": run.event,
                "head_branch": run.ref,
                "run_attempt": run.attempt,
            }
            | _conclude(run.state)
            for run in reversed(ci.runs)
            if query.get("event", run.event) == run.event
        ]
    if path.endswith("/jobs"):
        run = ci.find_run(path)
        # A job is listed once its needs have ended. A skipped one is not expanded.
        names = {
            job.spec.name if job.state == "skipped" else job.actions_name: job
            for job in run.jobs
            if job.state != "blocked"
        }
        return "jobs", [
            {"id": job.id, "name": name, "run_attempt": run.attempt} | _conclude(job.state)
            for name, job in names.items()
        ]
    if "/contents/" in path and ci.may_read_files:
        workflow = next(w for w in ci.workflows if path.endswith(f"/{w.file}"))
        jobs = {
            f"job{number}": {"name": spec.name}
            | ({"strategy": {"matrix": {"value": spec.matrix}}} if spec.matrix else {})
            | ({"uses": "./.github/workflows/shared.yml"} if spec.calls else {})
            for number, spec in enumerate(workflow.jobs)
        }
        return {"content": base64.encodebytes(json.dumps({"jobs": jobs}).encode()).decode()}
    return None


def _serve_gitea(ci: SimulatedCi, path: str, _: dict[str, str]) -> tuple[str, list[Row]] | None:
    if path.endswith("/statuses"):
        return "", [row for row in reversed(ci.statuses) if row["is_stored"]]
    if path.endswith("/actions/runs") and ci.flavour != "old-gitea":
        return "workflow_runs", [_describe_gitea_run(ci, run) for run in reversed(ci.runs)]
    if path.endswith("/jobs") and ci.flavour == "gitea":
        jobs = ci.find_run(path).jobs
        return "jobs", [{"name": job.actions_name} | _conclude(job.state) for job in jobs]
    if path.endswith("/jobs") and ci.flavour == "forgejo":
        return "", [
            {"name": job.actions_name, "status": job.state} for job in ci.find_run(path).jobs
        ]
    return None


def _describe_gitea_run(ci: SimulatedCi, run: Run) -> Row:
    row = {
        "id": run.id,
        "html_url": f"https://git.example.com/team/app/actions/runs/{run.id + 100}",
    }
    if ci.flavour == "gitea":
        path = f"{run.workflow.file}@refs/heads/{run.ref}"
        row |= {"path": path, "event": run.event, "head_branch": run.ref, "head_sha": COMMIT}
        return row | _conclude(run.state)
    return row | {
        "workflow_id": run.workflow.file,
        "event": "push" if run.event == "schedule" else run.event,
        "trigger_event": run.event,
        "prettyref": run.ref,
        "commit_sha": COMMIT,
        "status": run.state,
    }


_GITLAB_STATES = {"failure": "failed", "blocked": "created"}
_GITLAB_SOURCES = {"pull_request": "merge_request_event", "workflow_dispatch": "web"}


def _serve_gitlab(ci: SimulatedCi, path: str, _: dict[str, str]) -> tuple[str, list[Row]] | None:
    def describe_pipeline(run: Run) -> Row:
        source = _GITLAB_SOURCES.get(run.event, run.event)
        status = _GITLAB_STATES.get(run.state, run.state)
        return {"id": run.id, "ref": run.ref, "sha": COMMIT, "source": source, "status": status}

    def list_jobs(run: Run) -> list[Row]:
        return [
            {
                "id": job.id,
                "name": job.spec.name + (f": [{job.value}]" if job.value else ""),
                "status": _GITLAB_STATES.get(job.state, job.state),
                "ref": run.ref,
            }
            for job in run.jobs
        ]

    def list_bridges(parent: Run) -> list[Row]:
        """List trigger jobs without `strategy`, which succeed once their pipeline exists."""
        waiting = "skipped" if parent.jobs[-1].state in ENDED else "created"
        return [
            {
                "id": run.id,
                "name": run.workflow.title,
                "ref": run.ref,
                "status": "success" if ci.has_started(run) else waiting,
                "downstream_pipeline": describe_pipeline(run) if ci.has_started(run) else None,
            }
            for run in ci.runs
            if run is not parent and ci.find_parent(run) is parent
        ]

    parents = [run for run in ci.runs if ci.find_parent(run) is run]
    if path.endswith("/statuses"):
        return "", [
            {key: row[key] for key in ("id", "name", "status", "ref")} | {"pipeline_id": run.id}
            for run in parents
            for row in (*list_jobs(run), *list_bridges(run))
        ]
    if path.endswith("/pipelines"):
        return "", [describe_pipeline(run) for run in reversed(parents)]
    if path.endswith("/jobs"):
        return "", list_jobs(ci.find_run(path))
    return ("", list_bridges(ci.find_run(path))) if path.endswith("/bridges") else None
