"""Find the workflows and jobs that have not passed since a source's running commit.

With path filters, a workflow or job runs only for the commits that change its files. A later commit
still contains the code on which it failed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from graphlib import TopologicalSorter
from itertools import pairwise, takewhile

from msgspec.structs import replace

from reconciler.fsm.state_records import Source
from reconciler.git.forges.check_matching import (
    CheckOutcome,
    ReportedCheck,
    decide_workflow_outcomes,
)
from reconciler.git.forges.check_poller import MAX_CACHED_COMMITS, CheckPoller
from reconciler.git.forges.forge_checks import CheckResults, ChecksUnavailable, WorkflowResult
from reconciler.git.forges.skipped_jobs import SkippedJobTracker
from reconciler.git.forges.workflow_files import WORKFLOW_DIRECTORIES, may_have_workflow
from reconciler.git.reader.reader_messages import RepositoryUnreachable
from reconciler.git.sources.release_gate_decisions import MAX_EARLIER_COMMITS
from reconciler.git.sources.source_repositories import CommitHistoryReader, LocateRepository

ReadResults = Callable[[str], Awaitable[CheckResults | ChecksUnavailable]]
Listing = tuple[str, ...] | RepositoryUnreachable
ParentsByCommit = Mapping[str, Sequence[str]]


class WorkflowHistory:
    """Caches a source's earlier commits and their workflows. Plans share it with the polls, because
    each commit costs several requests.
    """

    def __init__(
        self, checks: CheckPoller, reader: CommitHistoryReader, locate: LocateRepository
    ) -> None:
        self._checks = checks
        self._reader = reader
        self._locate = locate
        self._earlier_commits: dict[str, tuple[str, ...]] = {}
        self._workflow_files: dict[str, tuple[str, ...]] = {}
        self._parents: dict[tuple[str, str], ParentsByCommit] = {}

    async def read_results(
        self, source: Source, commit: str, head: str, read: ReadResults
    ) -> CheckResults | ChecksUnavailable:
        """Return a commit's checks and, if they have passed, the workflows that still block it.

        `read` fetches the checks of each commit that affects the result. The others may be cached.
        """
        results = await read(commit)
        if isinstance(results, ChecksUnavailable) or not results.have_passed:
            return results
        if results.report is None or source.applied in ("", commit):
            return results
        first_parents = await self._list_undeployed_commits(source, commit, head)
        if isinstance(first_parents, RepositoryUnreachable):
            return ChecksUnavailable(first_parents.reason)
        commits = await self._add_merged_commits(source, commit, first_parents)
        if isinstance(commits, RepositoryUnreachable):
            return ChecksUnavailable(commits.reason)
        own = _decide_outcomes(results, results)
        decided = {workflow for workflow, outcome in own.items() if outcome == "passed"}
        jobs = SkippedJobTracker()
        jobs.add(results.report, own)
        omits_jobs = bool(results.report.pipeline_file)
        unpassed: list[WorkflowResult] = []
        for sha in commits:
            earlier = await self._checks.read(source, sha, is_newest=False)
            if isinstance(earlier, ChecksUnavailable):
                return earlier
            was_pushed = earlier.report is not None and earlier.report.was_pushed_to_ref
            if sha not in first_parents and not was_pushed:
                continue  # its results may be those of a feature branch
            if not decided.issuperset(_decide_outcomes(earlier, results)) or _list_blocking_jobs(
                earlier, results, jobs, is_absence_a_skip=omits_jobs
            ):
                earlier = await read(sha)
                if isinstance(earlier, ChecksUnavailable):
                    return earlier
            outcomes = _decide_outcomes(earlier, results)
            if earlier.report:
                blocking = _list_blocking_jobs(earlier, results, jobs, is_absence_a_skip=omits_jobs)
                if blocking and omits_jobs:
                    file = earlier.report.pipeline_file
                    definitions = [await self._list_files(source, c, file) for c in (sha, commit)]
                    for definition in definitions:
                        if isinstance(definition, RepositoryUnreachable):
                            return ChecksUnavailable(definition.reason)
                    if definitions[0] != definitions[1]:  # the jobs may have been removed
                        blocking = _list_blocking_jobs(earlier, results, jobs)
                unpassed += (
                    WorkflowResult(j.workflow, sha, j.outcome, j.names[0]) for j in blocking
                )
                jobs.add(earlier.report, outcomes)
            for workflow, outcome in sorted(outcomes.items()):
                if workflow not in decided and outcome != "passed":
                    unpassed.append(WorkflowResult(workflow, sha, outcome))
                decided.add(workflow)
        paths = await self._list_files(source, commit) if unpassed else ()
        if isinstance(paths, RepositoryUnreachable):
            return ChecksUnavailable(paths.reason)
        remaining = (r for r in unpassed if may_have_workflow(paths, source.forge_kind, r.workflow))
        return replace(results, unpassed=tuple(remaining))

    async def _list_undeployed_commits(self, source: Source, commit: str, head: str) -> Listing:
        """Return the first parents between the running commit and `commit`, newest first."""
        commits = await self.list_earlier_commits(source, head or commit)
        if isinstance(commits, RepositoryUnreachable):
            return commits
        if commit in commits:
            commits = commits[commits.index(commit) + 1 :]
        elif head not in ("", commit):  # the earlier stage ran it on a branch that was merged
            return await self._list_undeployed_commits(source, commit, commit)
        deployed = {source.applied}
        if source.applied not in commits:
            # After a force push, the running commit may be gone. All listed commits then count.
            ancestors = await self.list_earlier_commits(source, source.applied)
            deployed.update(() if isinstance(ancestors, RepositoryUnreachable) else ancestors)
        return tuple(takewhile(lambda sha: sha not in deployed, commits))

    async def _add_merged_commits(
        self, source: Source, commit: str, first_parents: Sequence[str]
    ) -> Listing:
        """Add the undeployed commits that `commit` has through merges.

        After `git pull`, the commits that were pushed to the branch are on the merged side.
        """
        key = source.applied, commit
        if key not in self._parents:
            location, credentials = self._locate(source)
            log = await self._reader.list_commits_between(
                location, source.branch, source.applied, commit, credentials
            )
            if isinstance(log, RepositoryUnreachable):
                return log
            if len(self._parents) > MAX_EARLIER_COMMITS:
                del self._parents[next(iter(self._parents))]
            self._parents[key] = {item.sha: item.parents for item in log.summaries}
        return order_earlier_commits(commit, first_parents, self._parents[key])

    async def list_earlier_commits(self, source: Source, commit: str) -> Listing:
        """Return the commits before `commit` that gates consider, newest first."""
        if commit in self._earlier_commits:
            return self._earlier_commits[commit]
        location, credentials = self._locate(source)
        commits = await self._reader.list_earlier_commits(
            location, source.branch, commit, MAX_EARLIER_COMMITS, credentials=credentials
        )
        return _remember(self._earlier_commits, commit, commits)

    async def _list_files(self, source: Source, commit: str, pipeline: str = "") -> Listing:
        """Return a commit's workflow files, or the versions of the files of a GitLab pipeline."""
        # Not from the forge's API, whose 404 may also mean that the token lacks a permission.
        key = f"{commit} {pipeline}"
        if key in self._workflow_files:
            return self._workflow_files[key]
        location, credentials = self._locate(source)
        paths = await self._reader.list_files(
            location,
            source.branch,
            commit,
            WORKFLOW_DIRECTORIES,
            pipeline=pipeline,
            credentials=credentials,
        )
        return _remember(self._workflow_files, key, paths)


def order_earlier_commits(
    commit: str, first_parents: Sequence[str], parents: ParentsByCommit
) -> tuple[str, ...]:
    """Return a commit's first parents and the newest merged commits, each before its ancestors.

    `parents` lists the newest commit first. Merged commits get the room that the others leave.
    """
    merged = [sha for sha in parents if sha != commit and sha not in first_parents]
    chosen = {*first_parents, *merged[: MAX_EARLIER_COMMITS - len(first_parents)]}
    sorter = TopologicalSorter(parents)
    for child, parent in pairwise((commit, *first_parents)):  # `parents` may be incomplete
        sorter.add(child, parent)
    return tuple(sha for sha in reversed(list(sorter.static_order())) if sha in chosen)


def _decide_outcomes(results: CheckResults, later: CheckResults) -> dict[str, CheckOutcome]:
    if results.report is None or later.report is None:
        return {}
    return decide_workflow_outcomes(list(later.outcomes), results.report, later.report)


def _list_blocking_jobs(
    earlier: CheckResults,
    later: CheckResults,
    jobs: SkippedJobTracker,
    *,
    is_absence_a_skip: bool = False,
) -> list[ReportedCheck]:
    """Return the jobs that kept an earlier commit from passing, and have been skipped since."""
    if earlier.report is None:
        return []
    outcomes = _decide_outcomes(earlier, later)
    return [
        job
        for job in jobs.list_last_results(earlier.report, is_absence_a_skip=is_absence_a_skip)
        if job.outcome in ("failed", "pending") and outcomes.get(job.workflow, "passed") != "passed"
        if not job.is_optional or any(map(job.matches, later.outcomes))
    ]


def _remember(cache: dict[str, tuple[str, ...]], commit: str, listing: Listing) -> Listing:
    if not isinstance(listing, RepositoryUnreachable):
        cache[commit] = listing
        if len(cache) > MAX_CACHED_COMMITS:
            del cache[next(iter(cache))]
    return listing
