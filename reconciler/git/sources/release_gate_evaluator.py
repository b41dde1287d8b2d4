"""Gather the facts that a source's release gates depend on, and record the verdict in the log.

The source controller has one `Gatekeeper` per source. It holds only caches: a new leader reads the
checks and the commit history again, and finds approvals in the log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import Conflict, MillError
from reconciler.fsm.apply_release_gates import (
    find_approval,
    find_gate_bypass,
    find_gate_verdict_of_waiting_commit,
)
from reconciler.fsm.apply_sources import SHORT_COMMIT_CHARS
from reconciler.fsm.commands import RecordGateVerdict
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CommitApproval, GateVerdict, Source
from reconciler.git.forges.check_poller import CheckPoller, ReadChecks
from reconciler.git.forges.forge_checks import CheckResults, ChecksUnavailable
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitHistory,
    CommitManifests,
    CommitRejected,
    PollResult,
    ReadRules,
    RepositoryUnreachable,
)
from reconciler.git.sources.deploy_windows import MINUTE_MS
from reconciler.git.sources.release_gate_decisions import (
    MAX_PROMOTION_CANDIDATES,
    CommitPromotionCandidate,
    evaluate_gates,
    find_problem_of_tested_commit,
    is_verdict_recorded,
    list_promotion_candidates,
    list_tried_commits,
)
from reconciler.git.sources.source_repositories import (
    CommitHistoryReader,
    ListCommitsCallback,
    LocateRepository,
)
from reconciler.git.sources.workflow_history import WorkflowHistory
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.next_commit import find_pending_resume, list_next_commits
from reconciler.plan.releases.obstacle_effects import format_error_with_hint
from reconciler.plan.releases.promotion import find_promotable_commits
from reconciler.plan.releases.tested_commits import (
    find_newest_commit_at_approval,
    find_newest_staged_commit,
    has_lost_precedence,
    list_tested_commits,
)

MAX_CACHED_ANCESTRIES = 64
MAX_CACHED_LOGS = 16
MAX_NAMED_LATER_COMMITS = 20


class ReleaseGateDependencies(NamedTuple):
    """The outside world as the gates see it: repositories and forges."""

    history: CommitHistoryReader
    read_checks: ReadChecks | None = None
    list_commits: ListCommitsCallback | None = None


class ReleaseGateEvaluator:
    """Selects the commit that a gated source should deploy, and evaluates its gates."""

    def __init__(
        self,
        ledger: Ledger,
        readers: ReleaseGateDependencies | None,
        locate: LocateRepository,
        read_secret: Callable[[str], str | None],
        workflows: WorkflowHistory | None = None,
    ) -> None:
        self._ledger = ledger
        self._readers = readers
        self._locate = locate
        self._promotion = CommitPromotionCandidate()
        self._ancestries: dict[tuple[str, str], bool] = {}
        self._unreadable: set[str] = set()  # earlier commits that were rejected, as if unsigned
        self._checks = CheckPoller(read_secret, readers.read_checks if readers else None)
        if readers is not None and workflows is None:
            workflows = WorkflowHistory(self._checks, readers.history, locate)
        self.workflows = workflows
        self._inputs: object = None
        self._logs: dict[tuple[str, str], CommitHistory] = {}

    async def select_commit(
        self,
        source: Source,
        last: str,
        poll_head: Callable[[str], Awaitable[PollResult]],
        *,
        retry: bool,
    ) -> PollResult:
        """Poll a source that has the gate `after` or `checks`, as if its head were the newest
        commit that these gates let through. An approved commit precedes later ones.

        If there is no such commit, return the real head, which then waits at the gate.
        """
        self._checks.start_poll()
        # While an earlier commit is selected, the head need not be read again either.
        is_selected = last and last == self._promotion.commit
        result = await poll_head(self._promotion.branch_head if is_selected else last)
        match result:
            case CommitManifests(head) | BranchUnchanged(head):
                pass
            case BranchOrPathMissing(_, head) | CommitRejected(_, head) if head:
                pass  # an earlier commit may be valid
            case _:
                return result
        promotion = await self._find_promotion(source, head, retry)
        if isinstance(promotion, RepositoryUnreachable):
            return promotion
        self._promotion, target = promotion, promotion.commit or head
        if target == head and not isinstance(result, BranchUnchanged):
            return result
        if target == last:
            return BranchUnchanged(last)
        if target != head:
            result = await self.read_commit(source, target)
            is_rejected = isinstance(result, CommitRejected | BranchOrPathMissing)
            if not is_rejected or (source.gates and source.gates.after):
                return result
            self._unreadable.add(target)
            self._promotion = CommitPromotionCandidate(head)
        return await poll_head(last)

    async def _find_promotion(
        self, source: Source, head: str, retry: bool
    ) -> CommitPromotionCandidate | RepositoryUnreachable:
        assert source.gates is not None
        now_ms = self._ledger.clock.wall_ms()
        if head == source.applied or find_gate_bypass(source, head, now_ms):
            return CommitPromotionCandidate(head)
        if not source.gates.after:
            return await self._find_earlier_passed_commit(source, head, retry)
        newest = await self._find_newest_promotion(source, head, retry)
        if isinstance(newest, RepositoryUnreachable):
            return newest
        return await self._find_approved_promotion(source, newest) or newest

    async def _find_approved_promotion(
        self, source: Source, newest: CommitPromotionCandidate
    ) -> CommitPromotionCandidate | RepositoryUnreachable | None:
        """Select the newest approved commit, if only unapproved ones have passed after it."""
        assert source.gates is not None
        state = self._ledger.state
        tested = list_tested_commits(state, source, self._ledger.clock.wall_ms())
        for commit in tested:
            approval = find_approval(source, commit)
            if approval and commit == newest.commit:
                return await self._withhold_if_reverted(source, approval, newest.branch_head)
            if approval is None or commit == tested[0]:
                continue
            problem = await self._find_release_problem(source, commit, newest.branch_head)
            if isinstance(problem, RepositoryUnreachable):
                return problem
            if problem:
                continue
            stage = source.gates.after
            has_revert = await self._has_revert_since_approval(
                source, approval, state.sources[stage].head, newest.branch_head
            )
            if isinstance(has_revert, RepositoryUnreachable):
                return has_revert
            if not (has_revert or has_lost_precedence(state, source, stage, approval, tested[0])):
                return CommitPromotionCandidate(newest.branch_head, commit)
        return None

    async def _withhold_if_reverted(
        self, source: Source, approval: CommitApproval, head: str
    ) -> CommitPromotionCandidate | RepositoryUnreachable | None:
        """Select no commit if there has been a revert since an approval, even if the stage has not
        deployed that revert yet.
        """
        assert source.gates is not None
        state = self._ledger.state
        staged = find_newest_staged_commit(state, source.gates.after)
        if not staged or approval.commit == head:
            return None
        has_revert = await self._has_revert_since_approval(source, approval, staged, head)
        if isinstance(has_revert, RepositoryUnreachable):
            return has_revert
        short = approval.commit[:SHORT_COMMIT_CHARS]
        obstacle = f"a later commit may revert the approved commit {short}"
        return CommitPromotionCandidate(head, obstacle=obstacle) if has_revert else None

    async def _has_revert_since_approval(
        self, source: Source, approval: CommitApproval, staged: str, head: str
    ) -> bool | RepositoryUnreachable:
        """Search up to the stage's commit `staged`, and up to the source's own `head`, which is
        newer while the stage is suspended or waits at a gate.
        """
        assert source.gates is not None
        state = self._ledger.state
        seen = find_newest_commit_at_approval(state, source.gates.after, approval)
        if approval.branch_head and staged == head:  # the approver may know of a waiting revert
            staged = find_newest_staged_commit(state, source.gates.after)
        has_revert = await self._has_revert(source, seen, staged)
        if has_revert is not False or not approval.branch_head or head == staged:
            return has_revert
        # Either source may have lagged at the approval, so the revert must follow both commits.
        has_revert = await self._has_revert(source, approval.branch_head, head)
        return await self._has_revert(source, seen, head) if has_revert is True else has_revert

    async def select_tested_commit(self, source: Source, commit: str, head: str) -> PollResult:
        """Read a commit that a user has named. Raises Conflict unless an approval selects it."""
        if not head:
            return RepositoryUnreachable(f"cannot read the head of {source.branch}")
        problem = await self._find_release_problem(source, commit, head)
        if isinstance(problem, RepositoryUnreachable):
            return problem
        hint = f"review the next commit with: mill git release {source.name} --dry-run"
        for later in list_tested_commits(self._ledger.state, source, self._ledger.clock.wall_ms()):
            if problem or later == commit:
                break
            if find_approval(source, later) and later not in source.quarantined:
                problem = f"the later commit {later[:7]} is approved, and includes it"
                hint = f"first run: mill git approve {source.name} --off --commit {later[:7]}"
        if problem:
            raise Conflict(f"cannot release {commit[:7]} to {source.name}: {problem}", hint=hint)
        self._promotion = CommitPromotionCandidate(head, commit)
        return await self.read_commit(source, commit)

    async def _find_release_problem(
        self, source: Source, commit: str, head: str
    ) -> str | RepositoryUnreachable:
        """Return why an approval cannot select a commit that has passed the stage, or ""."""
        assert source.gates is not None
        if problem := find_problem_of_tested_commit(self._ledger.state, source, commit):
            return problem
        if source.gates.checks and not await self._find_passed_commit(source, [commit], head):
            return "its checks have not passed, or cannot be read"
        result = await self._find_history_problem(source, commit, head)
        return f"it {result}" if result and isinstance(result, str) else result

    async def may_revert(self, source: Source, commit: str) -> bool:
        """Return False only if the commits since the running one are known to include no revert."""
        return await self._has_revert(source, source.applied, commit) is not False

    async def _has_revert(
        self, source: Source, since: str, commit: str
    ) -> bool | RepositoryUnreachable:
        """Return whether a revert or a force push lies between two commits, or may lie in a part
        of their history that is too long to list.
        """
        history = await self._read_log(source, since, commit)
        if isinstance(history, RepositoryUnreachable):
            return history
        return not history.is_complete or any(summary.is_revert for summary in history.summaries)

    async def _read_log(
        self, source: Source, since: str, commit: str
    ) -> CommitHistory | RepositoryUnreachable:
        list_commits = self._readers.list_commits if self._readers else None
        if list_commits is None or since == commit:
            return CommitHistory((), is_complete=True)
        if (since, commit) not in self._logs:
            location, credentials = self._locate(source)
            history = await list_commits(location, source.branch, since, commit, credentials)
            if isinstance(history, RepositoryUnreachable):
                return history
            if len(self._logs) >= MAX_CACHED_LOGS:
                self._logs.clear()
            self._logs[since, commit] = history
        return self._logs[since, commit]

    async def _add_later_commits(self, source: Source, verdict: GateVerdict) -> GateVerdict:
        """Add the commits that follow an approved, waiting commit, because they may fix it."""
        if verdict.is_open or not find_approval(source, verdict.commit):
            return verdict
        history = await self._read_log(source, verdict.commit, verdict.branch_head)
        if isinstance(history, RepositoryUnreachable):
            return replace(verdict, later_commits=((verdict.branch_head, ""),))
        newest = history.summaries[:MAX_NAMED_LATER_COMMITS]
        return replace(verdict, later_commits=tuple((item.sha, item.subject) for item in newest))

    async def _find_newest_promotion(
        self, source: Source, head: str, retry: bool
    ) -> CommitPromotionCandidate | RepositoryUnreachable:
        assert source.gates is not None
        state = self._ledger.state
        now_ms = self._ledger.clock.wall_ms()
        candidates = list_promotion_candidates(state, source, head, now_ms, retry=retry)
        if source.gates.checks and len(candidates) > 1:
            # If none has passed, the newest waits for its checks.
            passed = await self._find_passed_commit(source, candidates, head)
            candidates = [passed, *candidates] if passed else candidates
        obstacle = ""
        for commit in list(dict.fromkeys(candidates))[:MAX_PROMOTION_CANDIDATES]:
            problem = await self._find_history_problem(source, commit, head)
            if isinstance(problem, RepositoryUnreachable):
                return problem
            if not problem:
                return CommitPromotionCandidate(head, commit)
            obstacle = obstacle or f"its commit {commit[:SHORT_COMMIT_CHARS]} {problem}"
        stage = state.sources.get(source.gates.after)
        is_skipped = False
        if source.tags and stage and stage.applied and head not in (stage.applied, stage.head):
            is_skipped = await self._is_ancestor(source, stage.applied, head) is False
        return CommitPromotionCandidate(head, obstacle=obstacle, is_skipped=is_skipped)

    async def _find_earlier_passed_commit(
        self, source: Source, head: str, retry: bool
    ) -> CommitPromotionCandidate | RepositoryUnreachable:
        """If `head` has not passed its checks, select the newest earlier commit that has."""
        if source.tags or head in source.quarantined:
            return CommitPromotionCandidate(head)
        checks = await self._read_results(source, head, head)
        if isinstance(checks, CheckResults) and checks.have_passed:
            return CommitPromotionCandidate(head)
        assert self.workflows is not None
        earlier = await self.workflows.list_earlier_commits(source, head)
        if isinstance(earlier, RepositoryUnreachable):
            return earlier
        self._unreadable &= set(earlier)
        commits = list_next_commits(self._ledger.state, source, head, (head, *earlier), retry=retry)
        commit = await self._find_passed_commit(source, commits, head)
        if not commit or commit in self._unreadable:
            return CommitPromotionCandidate(head)
        problem = await self._find_history_problem(source, commit, head)
        if isinstance(problem, RepositoryUnreachable):
            return problem
        if problem:
            return CommitPromotionCandidate(head)
        assert source.gates is not None
        has_revert = source.gates.approval and await self._has_revert(source, commit, head)
        if isinstance(has_revert, RepositoryUnreachable):
            return has_revert
        return CommitPromotionCandidate(head, "" if has_revert else commit)

    async def _find_passed_commit(self, source: Source, commits: Sequence[str], head: str) -> str:
        """Return the first of `commits` whose checks have passed, or ""."""
        for commit in commits:
            checks = await self._read_results(source, commit, head, is_newest=commit == commits[0])
            if isinstance(checks, ChecksUnavailable):
                # Keep the selection during an outage, so that its approval is not asked for again.
                return self._promotion.commit if self._promotion.commit in commits else ""
            if checks.have_passed:
                return commit
        return ""

    async def _find_history_problem(
        self, source: Source, commit: str, head: str
    ) -> str | RepositoryUnreachable:
        """Return why a commit does not lie between the running or resumed one and `head`, or ""."""
        if commit == head:
            return ""
        resume = find_pending_resume(self._ledger.state, source)
        resumed = (resume.commit or head) if resume else ""
        for ancestor, descendant, problem in (
            (commit, head, f"is not in the history of {source.branch}"),
            (source.applied, commit, f"is not newer than {source.applied[:SHORT_COMMIT_CHARS]}"),
            (
                "" if resumed == commit else resumed,
                commit,
                f"is older than {resumed[:SHORT_COMMIT_CHARS]}, at which the source was resumed",
            ),
        ):
            is_ancestor = not ancestor or await self._is_ancestor(source, ancestor, descendant)
            if isinstance(is_ancestor, RepositoryUnreachable):
                return is_ancestor
            if not is_ancestor:
                return problem
        return ""

    async def _is_ancestor(
        self, source: Source, ancestor: str, descendant: str
    ) -> bool | RepositoryUnreachable:
        if (ancestor, descendant) not in self._ancestries:
            location, credentials = self._locate(source)
            result = await self._require_readers().history.is_ancestor(
                location, source.branch, ancestor, descendant, credentials=credentials
            )
            if isinstance(result, RepositoryUnreachable):
                return result
            if len(self._ancestries) >= MAX_CACHED_ANCESTRIES:
                self._ancestries.clear()
            self._ancestries[ancestor, descendant] = result
        return self._ancestries[ancestor, descendant]

    async def read_commit(self, source: Source, commit: str) -> PollResult:
        """Read a commit that is not the head of the source's branch."""
        try:
            location, credentials = self._locate(source)
        except MillError as error:
            return CommitRejected(format_error_with_hint(error))
        result = await self._require_readers().history.read_commit(
            location,
            source.branch,
            source.path,
            commit,
            credentials=credentials,
            rules=ReadRules(signers=source.require_signed, variables=dict(source.variables)),
        )
        if isinstance(result, CommitManifests) and result.sha != commit:  # a directory has changed
            return BranchOrPathMissing(f"the repository has no commit {commit}")
        return result

    async def evaluate(
        self, source: Source, commit: CommitManifests, *, is_dry_run: bool = False
    ) -> GateVerdict | None:
        """Evaluate and record the gates for a commit. Return None if they do not apply to it.

        Raises MillError if the verdict cannot be recorded, as when the gates have just changed.
        """
        gates = source.gates
        clock = self._ledger.clock
        if (
            gates is None
            or commit.sha == source.applied
            or find_gate_bypass(source, commit.sha, clock.wall_ms())
        ):
            return None
        promotion = self._promotion if gates.after or gates.checks else CommitPromotionCandidate()
        checks = None
        if gates.checks:
            checks = await self._read_checks(source, commit, promotion, is_dry_run=is_dry_run)
        # Reading the checks took time, so use the current approvals and the current time.
        state = self._ledger.state
        current = state.sources.get(source.name)
        if current is not None and current.gates == gates:
            source = current
        verdict = evaluate_gates(state, source, commit, clock.wall_ms(), promotion, checks)
        if is_dry_run:
            return verdict
        verdict = await self._add_later_commits(source, verdict)
        if not is_verdict_recorded(source, verdict):
            await self._ledger.propose_command(RecordGateVerdict(source.name, gates, verdict))
        return verdict

    async def _read_checks(
        self,
        source: Source,
        commit: CommitManifests,
        promotion: CommitPromotionCandidate,
        *,
        is_dry_run: bool,
    ) -> CheckResults | ChecksUnavailable:
        """Read a commit's checks, or return a recent result if that keeps the commit waiting."""
        checks = await self._read_results(source, commit.sha, promotion.branch_head)
        state = self._ledger.state
        now_ms = self._ledger.clock.wall_ms()
        if not evaluate_gates(state, source, commit, now_ms, promotion, checks).is_open:
            return checks
        has_all_runs = is_dry_run or await self._checks.confirm_runs(source, commit.sha)
        checks = await self._read_results(
            source, commit.sha, promotion.branch_head, must_be_current=True
        )
        if not has_all_runs and isinstance(checks, CheckResults) and checks.have_passed:
            return ChecksUnavailable("the forge is still creating the commit's runs")
        return checks

    async def _read_results(
        self,
        source: Source,
        commit: str,
        head: str,
        *,
        is_newest: bool = True,
        must_be_current: bool = False,
    ) -> CheckResults | ChecksUnavailable:
        assert self.workflows is not None
        read = partial(
            self._checks.read, source, is_newest=is_newest, must_be_current=must_be_current
        )
        return await self.workflows.read_results(source, commit, head, read)

    def expire_cached_ci_checks(self) -> None:
        """Read the checks at the next poll, unless the forge has asked for a pause."""
        self._checks.expire()

    def have_inputs_changed(self, state: State, source: Source) -> bool:
        """Return True if anything in the log that opens or closes a gate has changed since the last
        call.
        """
        gates = source.gates
        progress = source.gate_progress
        inputs = gates and (
            gates,
            progress.approvals,
            progress.bypass,
            gates.after
            and (
                find_promotable_commits(state, gates.after, self._ledger.clock.wall_ms()),
                list_tried_commits(source),
                (other := state.sources.get(gates.after)) and (other.applied, other.quarantined),
            ),
            (gates.after or gates.checks) and (source.applied, source.quarantined),
        )
        has_changed = inputs != self._inputs
        self._inputs = inputs
        return has_changed

    def _require_readers(self) -> ReleaseGateDependencies:
        assert self._readers is not None, "a controller for gated sources needs gate readers"
        return self._readers


def seconds_until_gates_may_open(source: Source, now_ms: int) -> float:
    """Return the longest time that a source should wait before it evaluates its gates again.

    Windows, checks and watch periods change without a log entry, whatever the poll interval.
    """
    verdict = find_gate_verdict_of_waiting_commit(source)
    if verdict is None or all(item.is_open or item.gate == "approval" for item in verdict.states):
        return float("inf")
    return (MINUTE_MS - now_ms % MINUTE_MS) / 1000
