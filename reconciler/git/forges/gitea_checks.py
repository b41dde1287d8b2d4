"""Read a commit's checks from Gitea or Forgejo.

Actions report each job as a status, but all pushes of a commit share these statuses, whatever the
branch, and a status is left out if it repeats the previous state. So if another ref has a run too,
the results come from the runs and their jobs, which only newer versions list.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Sequence

import msgspec

from reconciler.git.forges.check_matching import (
    PUSH_RANK,
    CheckOutcome,
    CheckReport,
    FollowedRef,
    ReportedCheck,
    keep_best_ranked,
    list_calling_jobs,
    list_job_names,
    parse_outcome,
)
from reconciler.git.forges.forge_api import ForgeApi, ForgeRequestError

_ACTIONS_CONTEXT_RE = re.compile(
    r"(?:(?P<workflow>.*?) )??/ (?P<job>.+) "
    r"\((?P<event>push|pull_request\w*|release|schedule|workflow_\w+|issue\w+)\)"
)
"""Actions name a status `WORKFLOW / JOB (EVENT)`. A workflow need not have a name."""
_RUN_LINK_RE = re.compile(r"/actions/runs/(\d+)(?:/|$)")
_SKIPPED_DESCRIPTION = "Has been skipped"
"""Older versions report a skipped job as `success` with this description."""


class _Status(msgspec.Struct):
    id: int = 0
    context: str = ""
    status: str = ""
    description: str | None = None
    target_url: str | None = None

    @property
    def outcome(self) -> CheckOutcome:
        is_skipped = (self.status, self.description) == ("success", _SKIPPED_DESCRIPTION)
        return "skipped" if is_skipped else parse_outcome(self.status)

    @property
    def is_filtered_out(self) -> bool:
        """Whether the status only says that a workflow's filter did not match an event.

        Gitea 1.27 and later post it if a branch protection requires the workflow. It has no run to
        link to, unlike the status of a job that its own condition has skipped.
        """
        is_skipped = (self.status, self.description) == ("skipped", "Skipped")
        is_from_actions = _ACTIONS_CONTEXT_RE.fullmatch(self.context) is not None
        return is_skipped and is_from_actions and not self.target_url


class _Job(msgspec.Struct):
    """A job. Gitea has a status and a conclusion like GitHub, and Forgejo has only a status."""

    id: int = 0
    name: str = ""
    status: str = ""
    conclusion: str | None = None

    @property
    def outcome(self) -> CheckOutcome:
        return parse_outcome(self.conclusion if self.status == "completed" else self.status)


class _Run(_Job):
    """A workflow run, with the fields of Gitea and then those of Forgejo."""

    html_url: str = ""
    event: str = ""
    path: str = ""
    """The workflow's file and the ref, as in `ci.yml@refs/heads/main`."""
    head_branch: str = ""
    head_sha: str = ""

    trigger_event: str = ""
    workflow_id: str | int = ""
    prettyref: str = ""
    commit_sha: str = ""

    @property
    def file_name(self) -> str:
        return self.path.partition("@")[0].rpartition("/")[2] or str(self.workflow_id)

    @property
    def trigger(self) -> str:
        return self.trigger_event or self.event

    @property
    def ref(self) -> str:
        tag = self.path.partition("@refs/tags/")[2]
        return self.prettyref or self.head_branch or tag


async def read_gitea_checks(
    api: ForgeApi, commit: str, ref: FollowedRef, required: Collection[str]
) -> CheckReport:
    """Return the results of a commit's statuses and runs.

    Raises ForgeRequestError if a `required` name is a job, and the token may not list the runs.
    """
    # Statuses first, so that the run of each is in the list that is read next.
    histories: dict[str, list[_Status]] = defaultdict(list)
    statuses = await api.read_list(f"commits/{commit}/statuses", _Status)
    for status in sorted(statuses, key=lambda status: status.id):
        if not status.is_filtered_out:
            histories[status.context].append(status)
    listed = []
    refusal = None
    try:
        listed = await api.read_list("actions/runs", _Run, "workflow_runs", head_sha=commit)
    except ForgeRequestError as error:
        if not error.is_absent:
            raise
        refusal = error if error.is_forbidden else None
    runs = [run for run in listed if (run.head_sha or run.commit_sha) in ("", commit)]
    counted = keep_best_ranked(
        ((ref.rank_run(run.trigger, run.ref), run) for run in runs), lambda run: run.file_name
    )
    files = {_find_run_number(run.html_url): run.file_name for run in runs}
    pushes = [run for run in runs if run.trigger == "push"]
    are_statuses_shared = any(ref.rank_run("push", run.ref) != PUSH_RANK for run in pushes) or any(
        len({files.get(_find_run_number(s.target_url)) for s in history} - {None}) > 1
        for history in histories.values()
    )
    checks: list[ReportedCheck] = []
    titles: dict[str, str] = {}
    replaced: set[tuple[str, str]] = set()
    push_statuses: dict[str, dict[str, list[_Status]]] = defaultdict(dict)  # by file, then job
    for context, history in histories.items():
        match = _ACTIONS_CONTEXT_RE.fullmatch(context)
        if match is None:
            checks.append(ReportedCheck((context,), history[-1].outcome))
            continue
        title = match["workflow"] or ""
        is_push = match["event"] == "push"
        linked = sorted({files.get(_find_run_number(s.target_url), "") for s in history} - {""})
        # A user may replace the result of Actions by posting a status of the same name.
        is_replaced = bool(linked) and not _find_run_number(history[-1].target_url)
        for file_name in linked:
            if is_replaced and is_push:
                replaced.add((file_name, match["job"]))
            titles[file_name] = title
            if is_push:
                push_statuses[file_name][match["job"]] = history
        is_own = is_push or (ref.is_tag and match["event"] == "release")
        is_shared = is_push and are_statuses_shared and not is_replaced
        rank = PUSH_RANK if is_own and not is_shared else None
        outcome = history[-1].outcome if runs else _find_outcome_of_unknown_runs(history)
        checks.append(_build_job_check(match["job"], outcome, rank, (title, *linked), "push"))
        if not is_push:  # a gate that spells out the event means it
            checks.append(ReportedCheck((context,), outcome))
    if refusal and any(
        check.is_job and check.matches(name) for check in checks for name in required
    ):
        # Without the runs, a job that passed on another branch would open the gate.
        raise ForgeRequestError(
            f"{refusal}; the token may not list the runs of Actions. Gitea 1.25 allows that only "
            "to the repository's owner: use the owner's token, or upgrade to 1.26"
        )
    for rank, run in counted:
        scopes = (titles.get(run.file_name, ""), run.file_name)
        known = push_statuses[run.file_name]
        checks += [
            _build_job_check(job, outcome, rank, scopes, run.trigger)
            for job, outcome in await _read_jobs_without_status(
                api, run, known, are_statuses_shared
            )
            if (run.file_name, job) not in replaced
        ]
        if run.outcome == "pending":
            names = tuple(filter(None, scopes))
            checks.append(ReportedCheck(names, "pending", rank, workflow=run.file_name))
    was_pushed = any(run.ref == ref.name for run in pushes)
    # Only the statuses' links show the runs of a version that lists none.
    linked_runs = (f"number {_find_run_number(status.target_url)}" for status in statuses)
    run_ids = frozenset([str(run.id) for run in runs] or linked_runs)
    return CheckReport(checks, [], lists_workflows=True, was_pushed_to_ref=was_pushed, runs=run_ids)


def _build_job_check(
    job: str, outcome: CheckOutcome, rank: int | None, scopes: tuple[str, ...], event: str
) -> ReportedCheck:
    context = f"{scopes[0]} / {job} ({event})".lstrip()
    groups = (*filter(None, scopes), *list_calling_jobs(job))
    names = (*list_job_names(job), context)
    return ReportedCheck(names, outcome, rank, True, groups, scopes, scopes[-1] or "without a name")


async def _read_jobs_without_status(
    api: ForgeApi, run: _Run, statuses: dict[str, list[_Status]], are_statuses_shared: bool
) -> list[tuple[str, CheckOutcome]]:
    """Return the jobs of a run whose outcome the statuses do not show."""
    if are_statuses_shared or run.trigger != "push":
        return await _read_job_outcomes(api, run, statuses)
    if run.outcome not in ("pending", "failed"):
        return []
    # Since Gitea 28, a job has no status while it waits for those that it needs.
    return [job for job in await _read_job_outcomes(api, run, {}) if job[0] not in statuses]


async def _read_job_outcomes(
    api: ForgeApi, run: _Run, statuses: dict[str, list[_Status]]
) -> list[tuple[str, CheckOutcome]]:
    """Return the name and outcome of each job of a run. `statuses` are its workflow's, by job."""
    jobs = await api.read_optional_list(f"actions/runs/{run.id}/jobs", _Job, "jobs")
    if jobs is not None:
        return [(job.name, job.outcome) for job in jobs]
    # Some versions of Forgejo list no jobs. A job has then passed only if its whole run has.
    outcomes: list[tuple[str, CheckOutcome]] = []
    for name, history in statuses.items():
        number = _find_run_number(run.html_url)
        own = [s.outcome for s in history if _find_run_number(s.target_url) == number]
        has_passed = own[-1:] == ["passed"] or (
            any(s.outcome == "passed" for s in history)
            and all(s.outcome != "skipped" for s in history)
        )
        outcomes.append(
            (name, "skipped" if run.outcome == "passed" and not has_passed else run.outcome)
        )
    return outcomes


def _find_outcome_of_unknown_runs(history: Sequence[_Status]) -> CheckOutcome:
    """Return a job's outcome if the forge lists no runs. Any of them may be that of the branch, so
    a failure stands until that run is repeated.
    """
    by_run = {_find_run_number(status.target_url): status.outcome for status in history}
    by_run.pop("", None)
    return "failed" if "failed" in by_run.values() else history[-1].outcome


def _find_run_number(url: str | None) -> str:
    match = _RUN_LINK_RE.search(url or "")
    return match[1] if match else ""
