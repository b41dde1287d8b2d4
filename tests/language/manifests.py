"""Test helpers for reading manifest text and inspecting the result."""

from __future__ import annotations

from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import ServiceSpec, TaskSpec

SAMPLE_MANIFEST = """service "web" {
  image = "registry.example.com/web:v1"
  port = 3000; replicas = 2; cpu = 0.5; memory = "512M"
  health { path = "/health"; interval = "5s" }
  route "app.example.com" { path = "/" }
}

service "api" {
  image = "registry.example.com/api:v1"
  port = 8080; cpu = 1; memory = "1G"
  env { DATABASE_URL = "${secret(db.url)}" }
  health { path = "/healthz"; interval = "10s" }
}
"""


def read_texts(*texts: str, **variables: str) -> ManifestReadResult:
    """Read the given texts as a manifest with the files a.mill, b.mill and so on."""
    files = {f"{chr(97 + index)}.mill": text.encode() for index, text in enumerate(texts)}
    return read_manifest(files, variables)


def read_valid_service(body: str = "", head: str = 'image = "a"') -> ServiceSpec:
    """Read a service with the given body, assert that it is valid, and return its spec."""
    result = read_texts(f'service "s" {{\n{head}\n{body}\n}}')
    assert result.problems == ()
    return result.manifest.services[0]


def read_valid_task(body: str = "") -> TaskSpec:
    """Read a task with the given body, assert that it is valid, and return its spec."""
    result = read_texts(f'task "t" {{\nimage = "a"\n{body}\n}}')
    assert result.problems == ()
    return result.manifest.tasks[0]


def read_single_problem(*texts: str, **variables: str) -> Problem:
    """Read a manifest, assert that it has exactly one problem, and return that problem."""
    result = read_texts(*texts, **variables)
    assert len(result.problems) == 1, result.problems
    return result.problems[0]


def service_body_problem(body: str, head: str = 'image = "a"') -> Problem:
    """Return the only problem of a service with the given body, which starts at line 3."""
    return read_single_problem(f'service "s" {{\n{head}\n{body}\n}}')


def problem_position(problem: Problem) -> tuple[str, int, int]:
    return problem.file, problem.line, problem.column
