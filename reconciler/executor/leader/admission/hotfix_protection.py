"""Decide what a commit does to the hotfixes that it would replace.

docs/reference/hotfixes.md has the rules as a table. Everything that needs the repository is decided
here. A build may still show that the commit keeps a hotfix, or produces its image, so a commit with
unbuilt images is held only after its builds, by `find_hotfix_hold`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.admission.git_commit_safety_checks import (
    HotfixWouldBeLostError,
    HotfixWouldBeUndoneError,
)
from reconciler.executor.leader.admission.hotfix_commits import ComparedCommit, require_repositories
from reconciler.executor.leader.admission.stage_types import AdmissionDependencies, PlannedDeploy
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.source_deploy_holds import SOURCE_STATE_FORMAT
from reconciler.fsm.state import State
from reconciler.fsm.state_records import HotfixRecord, MissingHotfix
from reconciler.language.spec import Workload
from reconciler.plan.diff import UNLESS_SAME_IMAGE, ServiceDiff
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.releases.hotfix_changes import (
    describe_hotfix_hold,
    has_attributes_of_hotfix,
    has_files,
    list_required_files,
)
from reconciler.plan.releases.hotfixes import RunningHotfix, find_running_hotfix
from reconciler.plan.tasks import TaskDiff

NO_DISCARD_WARNING = "an approval does not discard a hotfix"
MAX_REMEMBERED_COMPARISONS = 2_000
"""While a source is held, each push would otherwise read all commits since the hotfix again."""


async def protect_hotfixes(
    planned: PlannedDeploy, request: DeployRequest, dependencies: AdmissionDependencies
) -> PlannedDeploy:
    """Return a commit's deploy with the hotfixes whose changes it lacks.

    Raises Conflict if the commit is held, and Unavailable if the repository cannot tell. A request
    that is only planned gets warnings instead.
    """
    state = planned.state
    diffs = _list_diffs_of_hotfixes(planned, request)
    if not diffs or not request.origin.commit:
        return planned
    if removed := tuple(hotfix.workload for hotfix, diff in diffs if diff.spec is None):
        error = HotfixWouldBeLostError(removed)
        if not request.is_untrusted:
            raise error
        return _add_warnings(planned, [f"this commit is held: {error.what}"], is_held=True)
    judge = _CommitJudge(dependencies, state, request)
    try:
        missing = await judge.find_missing_hotfixes(diffs)
    except MillError as error:
        reason = f"cannot tell whether the commit undoes a hotfix: {error.what}"
        if request.is_untrusted:
            return _add_warnings(planned, [reason], is_held=True)
        hint = f"to deploy it anyway, run: mill hotfix discard {diffs[0][0].workload}"
        raise Unavailable(reason, hint=hint) from error
    held = [(h, diff) for h, diff in diffs if h.workload in missing and missing[h.workload].is_held]
    is_certain = any(not _depends_on_build(state, missing[h.workload], diff) for h, diff in held)
    reason = describe_hotfix_hold(request.owner, [hotfix for hotfix, _ in held]) if held else ""
    if is_certain and not request.is_untrusted:
        raise HotfixWouldBeUndoneError(reason)
    planned = replace(planned, missing_hotfixes=tuple(missing.values()))
    if held and request.is_untrusted:
        condition = "" if is_certain else " if it builds another image"
        return _add_warnings(planned, [f"this commit is held{condition}: {reason}"], is_held=True)
    return _add_warnings(planned, list(_describe_replacements(diffs, missing)), is_held=False)


def _list_diffs_of_hotfixes(
    planned: PlannedDeploy, request: DeployRequest
) -> list[tuple[RunningHotfix, ServiceDiff | TaskDiff]]:
    """Return the recorded hotfixes that a commit would end, although no user has discarded them."""
    diffs: dict[str, ServiceDiff | TaskDiff] = {diff.service: diff for diff in planned.plan.diffs}
    diffs |= {diff.task: diff for diff in planned.plan.task_diffs}
    return [
        (hotfix, diff)
        for name, diff in diffs.items()
        if diff.action in ("update", "remove") and not diff.diverged
        if not request.discard_hotfix and name not in request.discards
        if (hotfix := find_running_hotfix(planned.state, name)) and hotfix.record
    ]


def _depends_on_build(state: State, missing: MissingHotfix, diff: ServiceDiff | TaskDiff) -> bool:
    return (
        not diff.digest
        and bool(missing.unless_digest or diff.keeps_hotfix_if_digest)
        and state.all_nodes_support_format(SOURCE_STATE_FORMAT)
    )


class _CommitJudge:
    """Compares one commit, and the commits that lead to it, with hotfixes."""

    def __init__(
        self, dependencies: AdmissionDependencies, state: State, request: DeployRequest
    ) -> None:
        self._dependencies = dependencies
        self._state = state
        self._source = state.sources[request.origin.source]
        self._commit = request.origin.commit
        self._variables = dict(self._source.variables)
        self._is_older_by_head: dict[str, bool] = {}

    async def find_missing_hotfixes(
        self, diffs: Sequence[tuple[RunningHotfix, ServiceDiff | TaskDiff]]
    ) -> dict[str, MissingHotfix]:
        """Return the hotfixes that the commit lacks, by workload.

        Raises MillError if a commit that could not be read might release a hold.
        """
        pending = {hotfix.workload: hotfix for hotfix, _ in diffs}
        failure: MillError | None = None
        try:
            commit = self._open(self._commit)
            for hotfix, diff in diffs:
                if await self._has_changes(commit, hotfix, diff.spec, diff.digest):
                    del pending[hotfix.workload]
            await self._drop_hotfixes_of_earlier_commits(pending)
        except MillError as error:
            failure = error
        missing = {}
        for hotfix, diff in diffs:
            if hotfix.workload in pending:
                missing[hotfix.workload] = await self._judge(hotfix, diff)
        is_held = any(item.is_held for item in missing.values())
        if failure and is_held and self._dependencies.repositories:
            raise failure
        return missing

    def _open(self, commit: str) -> ComparedCommit:
        return ComparedCommit(
            self._dependencies, self._state, self._source, commit, self._variables
        )

    async def _has_changes(
        self, commit: ComparedCommit, hotfix: RunningHotfix, spec: Workload | None, digest: str
    ) -> bool:
        running = hotfix.version
        assert hotfix.record is not None
        assert running.spec is not None
        if spec is None or not has_attributes_of_hotfix(hotfix, spec, digest):
            return False
        # The name of a built image is a hash of the inputs of its build.
        if digest == running.digest or spec.image == running.spec.image:
            return True
        if hotfix.record.unknown_reason:
            return False
        files = list_required_files(hotfix)
        return not files or (bool(spec.build) and has_files(await commit.list_files(spec), files))

    async def _drop_hotfixes_of_earlier_commits(self, pending: dict[str, RunningHotfix]) -> None:
        """Remove each hotfix whose changes are in a commit between its base and this commit."""
        for live in sorted({h.record.commit for h in pending.values() if h.record}):
            if live == self._commit:
                continue
            repositories = require_repositories(self._dependencies, self._state)
            commits = await repositories.list_commits_between(self._source, live, self._commit)
            # The fix is usually one of the first commits.
            for sha in reversed([sha for sha in commits if sha != self._commit]):
                hotfixes = [h for h in pending.values() if h.record and h.record.commit == live]
                for name in await self._list_committed_workloads(sha, live, hotfixes):
                    del pending[name]

    async def _list_committed_workloads(
        self, sha: str, live: str, hotfixes: Sequence[RunningHotfix]
    ) -> list[str]:
        """Return the workloads whose hotfix an earlier commit has. An invalid commit has none."""
        if not hotfixes:
            return []
        memory = self._dependencies.hotfix_memory.committed_workloads
        ids = tuple((hotfix.workload, hotfix.deploy.id) for hotfix in hotfixes)
        key = sha, self._source.path, self._source.variables, ids
        if key in memory:
            return memory[key]
        commit = self._open(sha)
        try:
            specs = await commit.read_workloads()
            names = [
                hotfix.workload
                for hotfix in hotfixes
                if await self._has_changes(commit, hotfix, specs.get(hotfix.workload), "")
            ]
        except Unavailable:
            raise
        except MillError:
            names = []
        # A branch from before the live commit has the old files that a hotfix may have restored.
        repositories = require_repositories(self._dependencies, self._state)
        if names and not await repositories.is_ancestor(self._source, live, sha):
            names = []
        if len(memory) >= MAX_REMEMBERED_COMPARISONS:
            memory.clear()
        memory[key] = names
        return names

    async def _judge(self, hotfix: RunningHotfix, diff: ServiceDiff | TaskDiff) -> MissingHotfix:
        assert hotfix.record is not None
        assert diff.spec is not None
        lacks_only_files = has_attributes_of_hotfix(hotfix, diff.spec, diff.digest)
        return MissingHotfix(
            workload=hotfix.workload,
            hotfix=hotfix.deploy.id,
            unless_digest=hotfix.version.digest if lacks_only_files else "",
            is_held=hotfix.record.hold or await self._is_older(hotfix.record),
        )

    async def _is_older(self, record: HotfixRecord) -> bool:
        """Return True if the commit is the recorded head of a hotfix, or an ancestor of it."""
        repositories = self._dependencies.repositories
        head = record.head
        if self._commit in (head, record.commit):
            return True
        if repositories is None:
            return False
        if head not in self._is_older_by_head:
            # Ask this first: the search for a descendant among ancestors reads the whole history.
            is_newer = await repositories.is_ancestor(self._source, head, self._commit)
            self._is_older_by_head[head] = not is_newer and await repositories.is_ancestor(
                self._source, self._commit, head
            )
        return self._is_older_by_head[head]


def _describe_replacements(
    diffs: Sequence[tuple[RunningHotfix, ServiceDiff | TaskDiff]],
    missing: Mapping[str, MissingHotfix],
) -> Iterator[str]:
    for hotfix, diff in diffs:
        if hotfix.workload in missing and not missing[hotfix.workload].is_held:
            author = hotfix.deploy.origin.author
            by = f" by {author}" if author else ""
            condition = UNLESS_SAME_IMAGE if diff.keeps_hotfix_if_digest else ""
            yield f"this commit replaces the hotfix of {hotfix.workload}{by}{condition}"


def _add_warnings(planned: PlannedDeploy, texts: list[str], *, is_held: bool) -> PlannedDeploy:
    if not texts:
        return planned
    plan = planned.plan
    added = merge_warnings(texts, {*planned.state.services, *planned.state.tasks})
    if is_held and _needs_approval(planned):
        added += (NO_DISCARD_WARNING,)
    warnings = (*added, *plan.warnings)
    view = replace(plan.view, warnings=warnings, hotfix_warnings=added)
    return replace(planned, plan=replace(plan, warnings=warnings, view=view))


def _needs_approval(planned: PlannedDeploy) -> bool:
    gates = planned.state.sources[planned.intent.origin.source].gates
    return gates is not None and gates.approval
