"""A fake forge that accepts commit statuses, and lists checks like GitHub, GitLab and Gitea."""

from __future__ import annotations

import json
import re
import threading
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from tests.support.simulated_ci import SimulatedCi

_RUN_STATE_RANKS = {"pending": 0, "success": 2, "skipped": 3}
"""A run has the state of its job with the lowest rank. Failures have rank 1."""


class FakeForge(ThreadingHTTPServer):
    """An HTTP server that records commit statuses.

    `statuses`: the commit, state and context of each; `descriptions` has their texts.
    `failures_remaining`: how many more requests fail.
    `renamed`: a repository's old and new name; the old one is redirected, as Gitea does.
    `redirect_origin`: the server that the redirect points to.
    `token`: the only token that may set statuses, or "" for any.
    `kind`: the forge whose format the lists have; `page_size` is the most that it returns at once.
    `workflow_runs`, `jobs`: runs or pipelines by commit, and their jobs by id.
    `pipeline_file`: a GitLab project's `ci_config_path`.
    `read_error`: the status and headers of every GET whose path contains `read_error_path`.
    `ci`: if set, the source of all lists. `resources`: other responses, by the end of their path.
    `reads`: the path of each GET; `not_modified` counts those whose ETag matched.
    `posts`: the body of each accepted status.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.statuses: list[tuple[str, str, str]] = []
        self.descriptions: list[str] = []
        self.failures_remaining = 0
        self.failure_status = 500
        self.renamed = ("", "")
        self.redirect_origin = ""
        self.token = ""
        self.kind = "github"
        self.page_size = 100
        self.pipeline_file = ""
        self.checks: list[tuple[str, str, str]] = []
        self.workflow_runs: dict[str, list[dict[str, object]]] = {}
        self.jobs: dict[int, list[dict[str, object]]] = {}
        self.job_statuses: dict[str, list[dict[str, object]]] = {}
        self.read_error: tuple[int, dict[str, str]] | None = None
        self.read_error_path = ""
        self.read_error_message = "denied"
        self.ci: SimulatedCi | None = None
        self.resources: dict[str, object] = {}
        self.reads: list[str] = []
        self.not_modified = 0
        self.posts: list[dict[str, str]] = []

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    def report_check(self, commit: str, name: str, state: str) -> None:
        """Add a status, as a CI system does. Earlier ones of the same name stay in the list."""
        self.checks.append((commit, state, name))

    def report_workflow(self, commit: str, name: str, job: str, state: str) -> None:
        """Add the run of a workflow with one job, for a push to main."""
        self.report_jobs(commit, name, {job: state})

    def report_jobs(self, commit: str, name: str, jobs: Mapping[str, str]) -> None:
        """Add the run of a workflow, for a push to main. `jobs` has the state of each job.

        A path filter has ruled out a `filtered` job, and a `waiting` one needs other jobs first.
        """
        number = len(self.jobs) + 1
        if self.kind == "gitlab":
            self._report_pipeline(commit, number, jobs)
            return
        with_status = [job for job, state in jobs.items() if state != "waiting"]
        aliases = {"filtered": "skipped", "waiting": "pending"}
        jobs = {job: aliases.get(state, state) for job, state in jobs.items()}
        link = f"/actions/runs/{number}"

        def describe(state: str) -> dict[str, object]:
            if state == "pending":
                return {"id": number, "status": "in_progress"}
            return {"id": number, "status": "completed", "conclusion": state}

        result = describe(min(jobs.values(), key=lambda state: _RUN_STATE_RANKS.get(state, 1)))
        self.jobs[number] = [describe(state) | {"name": job} for job, state in jobs.items()]
        path = (
            f"{name}.yml@refs/heads/main"
            if self.kind == "gitea"
            else f".github/workflows/{name}.yml"
        )
        run = {"name": name, "path": path, "event": "push", "head_branch": "main", "html_url": link}
        self.workflow_runs.setdefault(commit, []).append(result | run)
        if self.kind == "gitea":
            self.job_statuses.setdefault(commit, []).extend(
                {
                    "id": number,
                    "context": f"{name} / {job} (push)",
                    "status": state,
                    "target_url": link,
                }
                for job, state in jobs.items()
                if job in with_status
            )

    def _report_pipeline(self, commit: str, number: int, jobs: Mapping[str, str]) -> None:
        """Add a pipeline as GitLab does. An `allowed` job has failed with `allow_failure`."""
        states = {"failure": "failed", "allowed": "failed", "waiting": "created"}
        self.jobs[number] = [
            {"id": number, "name": job, "status": states.get(state, state), "ref": "main"}
            | {"pipeline_id": number, "allow_failure": state == "allowed"}
            for job, state in jobs.items()
            if state != "filtered"
        ]
        self.job_statuses.setdefault(commit, []).extend(self.jobs[number])
        pipeline = {"id": number, "ref": "main", "sha": commit, "source": "push"}
        self.workflow_runs.setdefault(commit, []).append(pipeline | {"status": "running"})

    def list_statuses(self, commit: str) -> list[dict[str, object]]:
        """Return a commit's statuses. GitLab lists the oldest first, and the others the newest."""
        name_key = "name" if self.kind == "gitlab" else "context"
        state_key = "state" if self.kind == "github" else "status"
        rows: list[dict[str, object]] = [
            {"id": number, name_key: name, state_key: state, "description": None}
            for number, (sha, state, name) in enumerate((*self.checks, *self.statuses), 1)
            if sha == commit
        ]
        rows += self.job_statuses.get(commit, [])
        return rows if self.kind == "gitlab" else rows[::-1]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        forge = self.server
        assert isinstance(forge, FakeForge)
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        old_name, new_name = forge.renamed
        if old_name and f"/repos/{old_name}/" in self.path:
            self.send_response(301)
            new = self.path.replace(f"/repos/{old_name}/", f"/repos/{new_name}/")
            self.send_header("Location", forge.redirect_origin + new)
        elif forge.token and self.headers["Authorization"] != f"token {forge.token}":
            self._respond(403, b'{"message":"token does not have the scope"}')
            return
        elif forge.failures_remaining:
            forge.failures_remaining -= 1
            self.send_response(forge.failure_status)
        else:
            forge.descriptions.append(body["description"])
            forge.posts.append(body)
            name = body["name" if "/projects/" in self.path else "context"]
            forge.statuses.append((self.path.rpartition("/")[2], body["state"], name))
            pipeline_id = int(body.get("pipeline_id", len(forge.posts)))
            self._respond(201, json.dumps({"pipeline_id": pipeline_id}).encode())
            return
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_GET(self) -> None:
        """List a commit's statuses or workflow runs, or the jobs of a run."""
        forge, url = self.server, urlsplit(self.path)
        assert isinstance(forge, FakeForge)
        forge.reads.append(self.path)
        query = {key: values[0] for key, values in parse_qs(url.query).items()}
        token = self.headers["PRIVATE-TOKEN"] or self.headers.get("Authorization", "")[6:]
        if forge.read_error and forge.read_error_path in url.path:
            body = json.dumps({"message": forge.read_error_message}).encode()
            self._respond(forge.read_error[0], body, forge.read_error[1])
        elif forge.token and token != forge.token:
            self._respond(401, b'{"message":"Bad credentials"}')
        elif forge.ci is not None:
            resource = forge.ci.serve(url.path, query)
            if isinstance(resource, tuple):
                self._respond_with_page(forge, resource[1], query, resource[0])
            else:
                self._respond(200 if resource else 404, json.dumps(resource).encode())
        elif ends := [end for end in forge.resources if url.path.endswith(end)]:
            self._respond(200, json.dumps(forge.resources[ends[0]]).encode())
        elif match := re.search(r"/commits/(\w+)/statuses$", url.path):
            self._respond_with_page(forge, forge.list_statuses(match[1]), query)
        elif match := re.search(r"/actions/runs/(\d+)/jobs$", url.path):
            self._respond_with_page(forge, forge.jobs.get(int(match[1]), []), query, "jobs")
        elif url.path.endswith("/pipelines"):
            self._respond_with_page(forge, forge.workflow_runs.get(query["sha"], []), query)
        elif re.search(r"/projects/[^/]+$", url.path):
            self._respond(200, json.dumps({"ci_config_path": forge.pipeline_file}).encode())
        elif url.path.endswith("/actions/runs"):
            runs = forge.workflow_runs.get(query["head_sha"], [])
            runs = [run for run in runs if query.get("event") in (None, run.get("event", "push"))]
            self._respond_with_page(forge, runs, query, "workflow_runs")
        else:
            self._respond(200, b"[]")

    def _respond_with_page(
        self, forge: FakeForge, rows: list[dict[str, object]], query: dict[str, str], key: str = ""
    ) -> None:
        size_key = "limit" if forge.kind == "gitea" else "per_page"
        size, page = min(int(query.get(size_key, 30)), forge.page_size), int(query.get("page", 1))
        items = rows[(page - 1) * size : page * size]
        link = {"Link": f'<{forge.url}/?page={page + 1}>; rel="next"'}
        body = json.dumps({"total_count": len(rows), key: items} if key else items).encode()
        etag = {"ETag": f'"{zlib.crc32(body)}"'} if forge.kind == "github" else {}
        if etag and self.headers["If-None-Match"] == etag["ETag"]:
            forge.not_modified += 1
            self._respond(304, b"", etag)
        else:
            self._respond(200, body, etag | (link if len(rows) > page * size else {}))

    def _respond(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running_forge() -> Iterator[FakeForge]:
    """Yield a fake forge that listens on a free loopback port."""
    server = FakeForge()
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()
