"""Find a workflow's file, and the jobs in it that a run at GitHub has yet to list. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from reconciler.git.forges.check_matching import list_calling_jobs, list_job_names

MAX_WORKFLOW_BYTES = 64 * 1024
"""Parsing this much takes a fraction of a second."""
WORKFLOW_DIRECTORIES = (".github/workflows", ".gitea/workflows", ".forgejo/workflows")
_EXPRESSION_START = "${{"


class JobDefinition(NamedTuple):
    """A job in a workflow file. Its `name` may contain expressions.

    `is_staggered`: its jobs do not all appear at once, as with `max-parallel`.
    """

    name: str
    is_reusable: bool = False
    has_matrix: bool = False
    is_staggered: bool = False

    @property
    def is_literal(self) -> bool:
        """Whether the name has no expression."""
        return _EXPRESSION_START not in self.name

    def may_create(self, job: str) -> bool:
        """Return True if a listed job may come from this definition."""
        if not self.is_literal:
            return job.startswith(self.name.partition(_EXPRESSION_START)[0].rstrip())
        suffix = (r"( \(.*)?" if self.has_matrix else "") + ("( / .*)?" if self.is_reusable else "")
        return re.fullmatch(re.escape(self.name) + suffix, job) is not None

    def may_match(self, required: str) -> bool:
        """Return True if a required name may refer to a job of this definition."""
        prefix = self.name.partition(_EXPRESSION_START)[0].rstrip()
        return (
            self.is_reusable
            or (" / " in self.name and (self.has_matrix or not self.is_literal))
            or self.may_create(required)
            or required in (*list_job_names(prefix), *list_calling_jobs(prefix))
        )


def may_have_workflow(paths: Sequence[str], forge_kind: str, workflow: str) -> bool:
    """Return False only if a workflow's file is known, and is not among a commit's `paths`."""
    if forge_kind == "gitlab" or not workflow.endswith((".yml", ".yaml")):
        return True
    if forge_kind == "github":
        return f".github/workflows/{workflow}" in paths
    return any(path.endswith(f"/{workflow}") for path in paths)  # a run names no directory


@lru_cache(maxsize=32)
def parse_job_definitions(content: bytes) -> tuple[JobDefinition, ...] | None:
    """Return the jobs of a workflow file, or None if the file is not understood."""
    import yaml  # few clusters need it, and a failed poll is retried

    if len(content) > MAX_WORKFLOW_BYTES:
        return None
    try:
        document = yaml.load(content, yaml.BaseLoader)  # noqa: S506  # it builds only strings
    except yaml.YAMLError, RecursionError:
        return None
    jobs = document.get("jobs") if isinstance(document, dict) else None
    if not isinstance(jobs, dict) or not jobs:
        return None
    definitions: list[JobDefinition] = []
    for job_id, job in jobs.items():
        if not isinstance(job, dict) or "<<" in job or not isinstance(job.get("name", ""), str):
            return None
        strategy = job.get("strategy", {})
        is_reusable = "uses" in job
        is_staggered = is_reusable or not isinstance(strategy, dict) or "max-parallel" in strategy
        name = job.get("name", "").strip() or job_id
        definitions.append(JobDefinition(name, is_reusable, bool(strategy), is_staggered))
    return tuple(definitions)


def find_unlisted_jobs(
    definitions: Sequence[JobDefinition], listed: Sequence[str]
) -> list[JobDefinition] | None:
    """Return the definitions that may still add jobs to a run, or None if the listed jobs do not
    fit the file. A job that two definitions could have created proves neither.
    """
    origins = [
        [index for index, definition in enumerate(definitions) if definition.may_create(job)]
        for job in listed
    ]
    if not all(origins):
        return None
    return [
        definition
        for index, definition in enumerate(definitions)
        if definition.is_staggered or [index] not in origins
    ]
