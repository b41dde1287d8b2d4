"""Read the results of a commit's CI checks from GitHub, GitLab, Gitea or Forgejo.

All of them list commit statuses. GitHub Actions reports check runs instead, which fine-grained
tokens cannot read, so its workflow runs and their jobs are read ("Actions: read").
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Literal, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec

from reconciler.fsm.state_records import Source
from reconciler.git.commit_status_reporter import (
    OWN_STATUS_PREFIX,
    forge_auth_headers,
    forge_repository_url,
    format_forge_error,
)
from reconciler.net.external_http import (
    HttpRequestError,
    InvalidProxyError,
    InvalidUrlError,
    get_with_size_limit,
    rate_limit_delay_s,
)
from reconciler.versioned_structs import DECODE_ERRORS

T = TypeVar("T")
CheckOutcome = Literal["passed", "failed", "skipped", "pending", "missing"]

READ_TIMEOUT_S = 30.0
"""The limit for all requests about one commit."""
MAX_PAGES, MAX_PAGE_BYTES = 20, 8 << 20
MAX_WORKFLOWS_WITH_JOBS = 20
"""Reading the jobs costs one request per workflow."""
_OUTCOMES: dict[str, CheckOutcome] = {
    "success": "passed",
    "skipped": "skipped",
    "neutral": "skipped",
    **dict.fromkeys(
        ("failure", "failed", "error", "warning", "canceled", "cancelled", "timed_out"), "failed"
    ),
    **dict.fromkeys(("startup_failure", "stale"), "failed"),
}
"""Any other state, such as `queued`, `running` or `manual`, counts as pending."""
_WORST_FIRST: tuple[CheckOutcome, ...] = ("failed", "pending", "skipped", "passed")
_ACTIONS_CONTEXT_RE = re.compile(r"((.+?) / (.+)) \(\w+\)")
"""Gitea and Forgejo Actions name a status `WORKFLOW / JOB (EVENT)`."""


class CheckResults(msgspec.Struct, frozen=True):
    """The outcome of each required check, by name."""

    outcomes: dict[str, CheckOutcome]


class ChecksUnavailable(msgspec.Struct, frozen=True):
    """The checks could not be read. The forge wants no request for `retry_after_s`."""

    reason: str
    retry_after_s: float = 0.0


class _ReportedCheck(NamedTuple):
    """A status, workflow or job, with all the names by which a gate may refer to it."""

    names: Collection[str]
    outcome: CheckOutcome


class _CommitStatus(msgspec.Struct):
    """A commit status. GitLab calls the context `name`, and GitHub calls the status `state`."""

    id: int = 0
    context: str = ""
    name: str = ""
    state: str = ""
    status: str = ""


class _ActionsRecord(msgspec.Struct):
    """A GitHub workflow run or job. A rerun keeps the id of the run, and resets its status."""

    id: int = 0
    name: str | None = None
    path: str = ""
    status: str | None = None
    conclusion: str | None = None

    @property
    def outcome(self) -> CheckOutcome:
        is_completed = self.status == "completed"
        return _OUTCOMES.get(self.conclusion or "", "pending") if is_completed else "pending"


class _WorkflowRunPage(msgspec.Struct):
    workflow_runs: list[_ActionsRecord]


class _JobPage(msgspec.Struct):
    jobs: list[_ActionsRecord]


class _ForgeRequestError(Exception):
    """A request failed. `is_denied`: the token may not read the resource, or it does not exist."""

    def __init__(self, reason: str, retry_after_s: float = 0.0, *, is_denied: bool = False) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s
        self.is_denied = is_denied


async def read_checks(
    source: Source, commit: str, names: Sequence[str], token: str
) -> CheckResults | ChecksUnavailable:
    """Return the latest outcome of the named checks of a commit. Failures are returned."""
    forge = _ForgeReader(source, token.strip())
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            reported = await forge.read_statuses(commit)
            if source.forge_kind == "github":
                reported += await forge.read_actions(commit, _find_unreported(names, reported))
    except _ForgeRequestError as error:
        return ChecksUnavailable(str(error), error.retry_after_s)
    except (HttpRequestError, InvalidUrlError, InvalidProxyError, TimeoutError) as error:
        cause = str(error) or type(error).__name__
        return ChecksUnavailable(f"{source.forge_url} is not responding: {cause}")
    return CheckResults({name: _combine_outcomes(name, reported) for name in names})


def _find_unreported(names: Iterable[str], reported: Sequence[_ReportedCheck]) -> list[str]:
    return [name for name in names if _combine_outcomes(name, reported) == "missing"]


def _combine_outcomes(name: str, reported: Iterable[_ReportedCheck]) -> CheckOutcome:
    """Return the worst outcome of all checks with this name, such as the jobs of a matrix."""
    outcomes = {check.outcome for check in reported if name in check.names}
    return next((outcome for outcome in _WORST_FIRST if outcome in outcomes), "missing")


def _list_job_names(job: str) -> tuple[str, ...]:
    """Return a job's name with and without its matrix values: `test (3.12)` and `test`."""
    return job, job.partition(" (")[0]


class _ForgeReader:
    """Sends the requests about one repository."""

    def __init__(self, source: Source, token: str) -> None:
        self._source = source
        self._token = token

    async def read_statuses(self, commit: str) -> list[_ReportedCheck]:
        """Return the newest status of each name, except those that mill has reported."""
        prefix = "repository/" if self._source.forge_kind == "gitlab" else ""
        statuses = await self._read_pages(
            f"{prefix}commits/{quote(commit)}/statuses?",
            lambda body: msgspec.json.decode(body, type=list[_CommitStatus] | None) or [],
        )
        newest: dict[str, _CommitStatus] = {}
        for status in sorted(statuses, key=lambda status: -status.id):
            newest.setdefault(status.context or status.name, status)
        return [
            _ReportedCheck(
                self._list_status_names(name),
                _OUTCOMES.get(status.state or status.status, "pending"),
            )
            for name, status in newest.items()
            if not name.startswith(OWN_STATUS_PREFIX)
        ]

    def _list_status_names(self, name: str) -> tuple[str, ...]:
        if self._source.forge_kind == "gitlab":  # parallel jobs: `test 1/3`, `test: [3.12]`
            return name, re.sub(r"( \d+/\d+|: \[.*\])$", "", name)
        match = _ACTIONS_CONTEXT_RE.fullmatch(name) if self._source.forge_kind == "gitea" else None
        return (name, match[1], match[2], *_list_job_names(match[3])) if match else (name,)

    async def read_actions(self, commit: str, unreported: Sequence[str]) -> list[_ReportedCheck]:
        """Return the newest run of each GitHub workflow, and their jobs if a name is still unknown.

        A token without access to Actions is enough if statuses cover all checks.
        """
        try:
            runs = await self._read_pages(
                f"actions/runs?head_sha={quote(commit)}&",
                lambda body: msgspec.json.decode(body, type=_WorkflowRunPage).workflow_runs,
            )
        except _ForgeRequestError as error:
            if not error.is_denied:
                raise
            if not unreported:
                return []
            raise _ForgeRequestError(
                f'{error}; for workflow runs, the token needs the permission "Actions: read"'
            ) from None
        newest: dict[str, _ActionsRecord] = {}
        for run in sorted(runs, key=lambda run: -run.id):
            newest.setdefault(run.path or run.name or "", run)
        reported = [
            _ReportedCheck((run.name or "", PurePosixPath(run.path).name), run.outcome)
            for run in newest.values()
        ]
        if not _find_unreported(unreported, reported):
            return reported
        if len(newest) > MAX_WORKFLOWS_WITH_JOBS:
            raise _ForgeRequestError(
                f"the commit has more than {MAX_WORKFLOWS_WITH_JOBS} workflows; require workflows "
                "instead of jobs"
            )
        for run in newest.values():
            jobs = await self._read_pages(
                f"actions/runs/{run.id}/jobs?filter=latest&",
                lambda body: msgspec.json.decode(body, type=_JobPage).jobs,
            )
            reported += [
                _ReportedCheck(_list_job_names(job.name or ""), job.outcome) for job in jobs
            ]
        return reported

    async def _read_pages(self, path: str, decode: Callable[[bytes], list[T]]) -> list[T]:
        """Return the items of all pages. A partial list could hide a failure, so it is an error."""
        size_name, size = ("limit", 50) if self._source.forge_kind == "gitea" else ("per_page", 100)
        items: list[T] = []
        for page in range(1, MAX_PAGES + 1):
            body, headers = await self._get(f"{path}{size_name}={size}&page={page}")
            try:
                page_items = decode(body)
            except DECODE_ERRORS:
                raise _ForgeRequestError(
                    f"{self._source.forge_url} did not respond like a forge's API; check the "
                    "source's --forge and --forge-url"
                ) from None
            items += page_items
            # Count pages instead of following the link, which could send the token elsewhere.
            has_next = 'rel="next"' in headers.get("Link", "") or headers.get("X-Next-Page")
            if not page_items or not (has_next or len(page_items) == size):
                return items
        raise _ForgeRequestError(f"the commit has more than {MAX_PAGES} pages of checks")

    async def _get(self, path: str) -> tuple[bytes, Mapping[str, str]]:
        source = self._source
        status, headers, body = await get_with_size_limit(
            f"{forge_repository_url(source)}/{path}",
            forge_auth_headers(source, self._token),
            MAX_PAGE_BYTES,
        )
        if status < 300:
            return body, headers
        if delay_s := rate_limit_delay_s(status, headers):
            # Without the forge's message, which may differ each time and so be logged each time.
            raise _ForgeRequestError(
                f"{source.forge_url} is rate limiting requests (HTTP {status})", delay_s
            )
        reason = format_forge_error(source, status, body if status < 500 else b"")
        raise _ForgeRequestError(
            reason.replace(self._token, "***") if self._token else reason,
            is_denied=status in (403, 404),
        )
