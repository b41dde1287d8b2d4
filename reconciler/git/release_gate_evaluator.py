"""Gather the facts that a source's release gates depend on, and record the verdict in the log.

The source controller has one `Gatekeeper` per source. It holds only caches: a new leader reads the
checks and the commit history again, and finds approvals in the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from reconciler.errors import MillError
from reconciler.fsm.apply_release_gates import find_gate_bypass, find_gate_verdict_of_waiting_commit
from reconciler.fsm.apply_sources import SHORT_COMMIT_CHARS
from reconciler.fsm.commands import RecordGateVerdict
from reconciler.fsm.state import State
from reconciler.fsm.state_records import GateVerdict, Source
from reconciler.fsm.successfully_deployed_commits import find_successfully_deployed_commits
from reconciler.git.deploy_windows import MINUTE_MS
from reconciler.git.forge_checks import CheckResults, ChecksUnavailable, read_checks
from reconciler.git.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    PollResult,
    RepositoryUnreachable,
)
from reconciler.git.release_gate_decisions import (
    CommitPromotionCandidate,
    evaluate_gates,
    is_verdict_recorded,
    list_promotion_candidates,
)
from reconciler.git.repository_url import GitCredentials, GitLocation
from reconciler.git.sync_decisions import SyncOptions, format_error_with_hint
from reconciler.ledger.replicated_state import Ledger

MAX_CHECK_INTERVAL_S = 60.0
CHECK_INTERVAL_RATIO = 0.05
"""Checks are read less often the longer a commit waits, because GitHub allows a token 5,000
requests an hour: after ten minutes, every 30 s."""
MAX_RATE_LIMIT_WAIT_S = 3600.0
MAX_CACHED_ANCESTRIES = 64

ReadChecks = Callable[
    [Source, str, Sequence[str], str], Awaitable[CheckResults | ChecksUnavailable]
]
"""A callback that reads the named checks of a commit with a token, such as `read_checks`."""
LocateRepository = Callable[[Source], tuple[GitLocation, GitCredentials | None]]
"""A callback that returns a source's repository and its credentials, or raises MillError."""


class CommitHistoryReader(Protocol):
    """The methods of `RepositoryPoller` that read commits other than the head of a branch."""

    async def read_commit(
        self,
        location: GitLocation,
        branch: str,
        path: str,
        commit: str = "",
        *,
        credentials: GitCredentials | None = None,
        signers: str = "",
        variables: Mapping[str, str] = ...,
    ) -> PollResult:
        """Read the manifests of a commit."""
        ...

    async def is_ancestor(
        self,
        location: GitLocation,
        branch: str,
        ancestor: str,
        descendant: str,
        *,
        credentials: GitCredentials | None = None,
    ) -> bool | RepositoryUnreachable:
        """Return whether `descendant` is known to descend from `ancestor`."""
        ...


class ReleaseGateDependencies(NamedTuple):
    """The outside world as the gates see it: repositories and forges."""

    history: CommitHistoryReader
    read_checks: ReadChecks = read_checks


class _CheckReading(NamedTuple):
    """The last result for a commit, when the commit was first checked, and when to check again."""

    key: object
    result: CheckResults | ChecksUnavailable
    first_at: float
    next_at: float


class ReleaseGateEvaluator:
    """Selects the commit that a gated source should deploy, and evaluates its gates."""

    def __init__(
        self,
        ledger: Ledger,
        readers: ReleaseGateDependencies | None,
        locate: LocateRepository,
        read_secret: Callable[[str], str | None],
    ) -> None:
        self._ledger = ledger
        self._readers = readers
        self._locate = locate
        self._read_secret = read_secret
        self._promotion = CommitPromotionCandidate()
        self._ancestries: dict[tuple[str, str], bool] = {}
        self._checks: _CheckReading | None = None
        self._rate_limited_until = 0.0
        self._confirmed_commit, self._confirmations = "", SyncOptions()
        self._inputs: object = None

    async def select_commit(
        self,
        source: Source,
        last: str,
        poll_head: Callable[[str], Awaitable[PollResult]],
        *,
        retry: bool,
    ) -> PollResult:
        """Poll a source that has the gate `after`, as if its head were the commit to promote.

        If there is no such commit, return the real head, which then waits at the gate.
        """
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
        promotion = await self._find_promotion(source, head, retry or self._confirmations.forced)
        if isinstance(promotion, RepositoryUnreachable):
            return promotion
        self._promotion, target = promotion, promotion.commit or head
        if target == head and not isinstance(result, BranchUnchanged):
            return result
        if target == last:
            return BranchUnchanged(last)
        return await (poll_head(last) if target == head else self.read_commit(source, target))

    async def _find_promotion(
        self, source: Source, head: str, retry: bool
    ) -> CommitPromotionCandidate | RepositoryUnreachable:
        state, now_ms = self._ledger.state, self._ledger.clock.wall_ms()
        if head == source.applied or find_gate_bypass(source, head, now_ms):
            return CommitPromotionCandidate(head)
        obstacle = ""
        for commit in list_promotion_candidates(state, source, head, now_ms, retry=retry):
            if commit == head:
                return CommitPromotionCandidate(head, head)
            for ancestor, descendant, problem in (
                (commit, head, f"is not in the history of {source.branch}"),
                (
                    source.applied,
                    commit,
                    f"is not newer than {source.applied[:SHORT_COMMIT_CHARS]}",
                ),
            ):
                is_ancestor = not ancestor or await self._is_ancestor(source, ancestor, descendant)
                if isinstance(is_ancestor, RepositoryUnreachable):
                    return is_ancestor
                if not is_ancestor:
                    obstacle = obstacle or f"its commit {commit[:SHORT_COMMIT_CHARS]} {problem}"
                    break
            else:
                return CommitPromotionCandidate(head, commit)
        return CommitPromotionCandidate(head, obstacle=obstacle)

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
            signers=source.require_signed,
            variables=dict(source.variables),
        )
        if isinstance(result, CommitManifests) and result.sha != commit:  # a directory has changed
            return BranchOrPathMissing(f"the repository has no commit {commit}")
        return result

    async def evaluate(self, source: Source, commit: CommitManifests) -> GateVerdict | None:
        """Evaluate and record the gates for a commit. Return None if they do not apply to it.

        Raises MillError if the verdict cannot be recorded, as when the gates have just changed.
        """
        gates, clock = source.gates, self._ledger.clock
        if (
            gates is None
            or commit.sha == source.applied
            or find_gate_bypass(source, commit.sha, clock.wall_ms())
        ):
            return None
        promotion = self._promotion if gates.after else CommitPromotionCandidate()
        checks = await self._read_checks(source, commit, promotion) if gates.checks else None
        # Reading the checks took time, so use the current approvals and the current time.
        state = self._ledger.state
        current = state.sources.get(source.name)
        if current is not None and current.gates == gates:
            source = current
        verdict = evaluate_gates(state, source, commit, clock.wall_ms(), promotion, checks)
        if not is_verdict_recorded(source, verdict):
            await self._ledger.propose_command(RecordGateVerdict(source.name, gates, verdict))
        return verdict

    async def _read_checks(
        self, source: Source, commit: CommitManifests, promotion: CommitPromotionCandidate
    ) -> CheckResults | ChecksUnavailable:
        """Read a commit's checks, or return a recent result if that keeps the commit waiting."""
        assert source.gates is not None
        if not source.forge_kind:
            return ChecksUnavailable("the source has no forge token")
        token = self._read_secret(source.forge_secret)
        if token is None:
            return ChecksUnavailable(f"secret {source.forge_secret} not found")
        state, now = self._ledger.state, asyncio.get_running_loop().time()
        key, last = (commit.sha, source.gates.checks, token), self._checks
        if last is not None and now < self._rate_limited_until:
            return last.result
        if last is not None and last.key == key and now < last.next_at:
            now_ms = self._ledger.clock.wall_ms()
            if not evaluate_gates(state, source, commit, now_ms, promotion, last.result).is_open:
                return last.result
        result = await self._require_readers().read_checks(
            source, commit.sha, source.gates.checks, token
        )
        first_at = last.first_at if last is not None and last.key == key else now
        interval_s = min((now - first_at) * CHECK_INTERVAL_RATIO, MAX_CHECK_INTERVAL_S)
        self._checks = _CheckReading(key, result, first_at, now + interval_s)
        if isinstance(result, ChecksUnavailable):
            self._rate_limited_until = now + min(result.retry_after_s, MAX_RATE_LIMIT_WAIT_S)
        return result

    def expire_cached_ci_checks(self) -> None:
        """Read the checks at the next poll, unless the forge has asked for a pause."""
        if self._checks is not None:
            self._checks = self._checks._replace(next_at=0.0)

    def store_user_confirmations(self, commit: str, options: SyncOptions) -> None:
        """Remember a user's `--retry` and `--allow-empty` for as long as the commit waits."""
        self._confirmed_commit = commit
        self._confirmations = SyncOptions(forced=options.forced, allow_empty=options.allow_empty)

    def pop_user_confirmations(self, poll_result: PollResult) -> SyncOptions:
        """Return the options that were kept for the polled commit. Another commit gets none."""
        if not isinstance(poll_result, CommitManifests):
            return SyncOptions()
        options = (
            self._confirmations if poll_result.sha == self._confirmed_commit else SyncOptions()
        )
        self._confirmed_commit, self._confirmations = "", SyncOptions()
        return options

    def have_inputs_changed(self, state: State, source: Source) -> bool:
        """Return True if anything in the log that opens or closes a gate has changed since the last
        call.
        """
        gates, progress, now_ms = source.gates, source.gate_progress, self._ledger.clock.wall_ms()
        inputs = gates and (
            gates,
            progress.approvals,
            progress.bypass,
            gates.after
            and (
                find_successfully_deployed_commits(state, gates.after, now_ms),
                (other := state.sources.get(gates.after)) and (other.applied, other.quarantined),
                (source.applied, source.quarantined),
            ),
        )
        has_changed, self._inputs = inputs != self._inputs, inputs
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
