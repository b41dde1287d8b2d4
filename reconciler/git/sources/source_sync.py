"""Run one poll of a source: read its branch, carry out the decision, and record the result.

From `SourceSync.poll`, the steps follow in order: read the next commit, decide
(`sync_decisions.py`), check the gates, deploy (`commit_deployer.py`) and record. If a poll is
cancelled at any point, as when leadership is lost, the next leader finds the result in the log.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple, assert_never

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError, NotFound, Unavailable
from reconciler.fsm.commands import RecordPendingSync, RecordSourcePoll
from reconciler.fsm.source_deploy_holds import SOURCE_STATE_FORMAT
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, HotfixComparison, PendingSync, Source
from reconciler.git.reader.reader_messages import CommitManifests, PollResult
from reconciler.git.sources.cancel_outdated_builds import (
    delay_before_superseding_build_s,
    find_deploy_still_building_images,
    make_supersede_deploy_command,
)
from reconciler.git.sources.commit_deployer import sync_result_from_error
from reconciler.git.sources.poll_timer import PollSchedule, PollTimer
from reconciler.git.sources.preview_decisions import reject_unapproved_commit
from reconciler.git.sources.release_gate_decisions import describe_closed_gates
from reconciler.git.sources.release_gate_evaluator import (
    ReleaseGateDependencies,
    ReleaseGateEvaluator,
    seconds_until_gates_may_open,
)
from reconciler.git.sources.service_handover_between_sources import WorkloadMoveCoordinator
from reconciler.git.sources.source_repositories import SourceRepositories
from reconciler.git.sources.sync_decisions import (
    CommitCannotDeployYet,
    DeployCommitDecision,
    HeldByHotfix,
    NoDeployDecision,
    SyncOptions,
    SyncResult,
    WouldDiscardHotfix,
    decide_sync_action,
    find_running_deploy,
    find_unrecorded_deploy_of_previous_leader,
    make_source_status_command,
    make_sync_result_command,
    needs_redeploy_to_rebuild_lost_image,
    next_poll_delay_s,
)
from reconciler.git.sources.sync_memory import (
    REPAIR_RETRY_DELAY_S,
    SyncMemory,
    choose_commit_to_skip,
    decide_repair,
    remember_deploy,
    remember_gated_commit,
    remember_poll,
    substitute_due_retry,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.delayed_retry import (
    RETRY_DELAY_MS,
    RETRY_NOTICE,
    find_deploy_to_retry,
)
from reconciler.plan.releases.hotfix_changes import needs_redeploy_to_end_hotfix
from reconciler.plan.releases.hotfixes import list_hotfixed_workloads
from reconciler.plan.releases.next_commit import (
    is_retried_by_resume,
    list_rollbacks_replaced_by_next_commit,
    list_source_corrections,
)
from reconciler.plan.releases.next_step import find_branch_head
from reconciler.plan.releases.running_deploys import describe_wait

log = structlog.get_logger()

PENDING_SYNC_FORMAT = 8
PAUSE_TIMEOUT_S = 15.0
"""How long a request waits for a running poll and its deploy before the request is refused."""

CompareHotfixes = Callable[[State, Source, str], Awaitable[tuple[HotfixComparison, ...]]]

DeployCommit = Callable[[Source, CommitManifests, SyncOptions], Awaitable[SyncResult]]
"""A callback that applies a commit as one deploy and prunes the source's other services, such as
`CommitDeployer`.

It is cancelled if leadership is lost or the source is removed. Its deploy must then continue, and
the next leader finds it in the log. Without `SyncOptions.allow_empty`, it returns
`WouldRemoveAllServices` instead of removing everything.
"""


class SyncDependencies(NamedTuple):
    """What the polls of all sources share. `chance` returns random numbers in [0, 1)."""

    ledger: Ledger
    repositories: SourceRepositories
    deploy_commit: DeployCommit
    schedule: PollSchedule
    gate_readers: ReleaseGateDependencies | None = None
    moves: WorkloadMoveCoordinator | None = None
    chance: Callable[[], float] = random.random
    compare_hotfixes: CompareHotfixes | None = None


def can_store_suspensions(state: State) -> bool:
    """Return False while an older node knows a suspension only as a status."""
    return state.all_nodes_support_format(SOURCE_STATE_FORMAT)


class SourceSync:
    """Polls one source and deploys its commits.

    While `is_suspending` is set, a poll in progress starts no deploy.
    """

    def __init__(self, name: str, dependencies: SyncDependencies) -> None:
        self._name = name
        self._ledger = dependencies.ledger
        self._repositories = repositories = dependencies.repositories
        self._deploy_commit = dependencies.deploy_commit
        self._schedule = dependencies.schedule
        self._moves = dependencies.moves
        self._random = dependencies.chance
        self._create_gatekeeper = partial(
            ReleaseGateEvaluator,
            self._ledger,
            dependencies.gate_readers,
            repositories.locate,
            repositories.read_secret,
        )
        self._gatekeeper = self._create_gatekeeper()
        self._compare_hotfixes = dependencies.compare_hotfixes
        self._compared: object = None  # the inputs of the last comparison
        self._polling = asyncio.Lock()
        self._memory = SyncMemory()
        self._requested = SyncOptions()
        self._replaced_builds = 0  # builds in a row that a newer commit has replaced
        self._held_by: list[object] = []  # the hotfixes when a commit was last held
        self._retried_deploy = ""  # the failed deploy whose commit was last read for its retry
        self.timer = PollTimer()
        self.is_suspending = False
        # Take over the options of a `mill git sync` that an earlier leader could not act on.
        if pending := self._ledger.state.sources[name].pending_sync:
            self._remember(no_cache_pending=pending.no_cache)
            self._gatekeeper.store_user_confirmations(
                pending.commit, SyncOptions(forced=pending.retry, allow_empty=pending.allow_empty)
            )

    @property
    def memory(self) -> SyncMemory:
        return self._memory

    def request_sync(self, options: SyncOptions) -> None:
        """Poll now with a user's options, and skip every backoff."""
        self._requested |= options
        self._remember(retry_at=0.0, next_repair_at=0.0)
        self._gatekeeper.expire_cached_ci_checks()
        state = self._ledger.state
        if needs_redeploy_to_rebuild_lost_image(state, state.sources[self._name]):
            self._remember(settled_head="")
        self.timer.wake.set()

    def request_fresh_poll(self, options: SyncOptions) -> None:
        """Poll now, and compute the status again even if the branch has not moved."""
        self._requested |= options
        self._remember(settled_head="")
        self.timer.wake.set()

    def wake_if_unblocked(self, previous: State, state: State, *, has_deploy_ended: bool) -> None:
        """Poll now if a change of the state may open a gate, or let a failed attempt succeed."""
        # States share their unchanged parts; a false positive costs one poll.
        has_new_secrets = state.secrets is not previous.secrets
        may_open_gate = (
            state.sources is not previous.sources or state.deploys is not previous.deploys
        ) and self._gatekeeper.have_inputs_changed(state, state.sources[self._name])
        may_succeed = self._memory.retry_commit is not None and (
            has_deploy_ended or has_new_secrets or state.nodes is not previous.nodes
        )
        if has_deploy_ended and self._held_by and self._held_by != self._identify_hotfixes():
            self.timer.wake.set()
        if may_open_gate or may_succeed:
            self._remember(retry_at=0.0)
            self.timer.wake.set()
        elif has_new_secrets and self._memory.failed_polls:
            self.timer.wake.set()  # the credentials may have been fixed

    async def wait_for_next_poll(self) -> None:
        """Wait for the poll interval or the backoff, or until the source is woken."""
        source, memory = self._ledger.state.sources.get(self._name), self._memory
        due_at = self._schedule.next_poll_at(source, memory.failed_polls, memory.retry_after_s)
        wait_s, now_ms = due_at - asyncio.get_running_loop().time(), self._ledger.clock.wall_ms()
        if source is not None and not memory.failed_polls:
            wait_s = min(wait_s, seconds_until_gates_may_open(source, now_ms))
            wait_s = min(wait_s, self._seconds_until_retry(source) or wait_s)
        await self.timer.wait(wait_s, now_ms)

    async def poll_and_record_errors(self) -> None:
        """Run `poll` if this node leads and the source exists. An error fails only this poll."""
        self.timer.wake.clear()
        if self._name not in self._ledger.state.sources or not self._ledger.is_leader:
            self._requested = SyncOptions()
            return
        try:
            async with self._polling:
                await self.poll()
        except MillError as error:
            log.warning("source_not_recorded", source=self._name, reason=str(error))
            self._remember(settled_head="")
        except Exception as error:
            log.exception("source_look_broke", source=self._name)
            self._remember(settled_head="", failed_polls=self._memory.failed_polls + 1)
            await self._record_crash(self._name, error)

    async def poll(self) -> None:
        """Record what a rollback or an upgrade has changed, then sync unless suspended."""
        options, self._requested = self._requested, SyncOptions()
        for command in list_source_corrections(self._ledger.state, self._get_source()):
            await self._ledger.propose_command(command)
            self._remember(settled_head="")
        if self._held_by and self._held_by != self._identify_hotfixes():
            self._held_by = []
            self._remember(settled_head="")
        if not (source := self._get_source()).is_suspended:
            await self._sync(source, options)
            await self._record_hotfix_comparisons()

    @asynccontextmanager
    async def pause_polls(self) -> AsyncGenerator[None, None]:
        """Keep the source from polling and deploying. Raises Conflict if it stays busy."""
        try:
            await asyncio.wait_for(self._polling.acquire(), PAUSE_TIMEOUT_S)
        except TimeoutError:
            if deploy := find_running_deploy(self._ledger.state, self._name):
                reason = (
                    f"source {self._name} is deploying {deploy.origin.commit[:7]} in {deploy.id}"
                )
                raise Conflict(
                    describe_wait(self._ledger.state, deploy.id, reason),
                    hint="try again once that deploy has ended",
                ) from None
            reason = f"source {self._name} is still reading its repository"
            raise Conflict(reason, hint="try again") from None
        try:
            yield
        finally:
            self._polling.release()
            self.request_fresh_poll(SyncOptions())

    async def read_deployable_commit(
        self, options: SyncOptions, *, is_dry_run: bool
    ) -> CommitManifests:
        """Return the commit that a sync would deploy now. Raises Conflict if there is none."""
        source = self._get_source()
        gatekeeper = self._create_gatekeeper()  # a running poll may be using self._gatekeeper
        result = await self._select_commit(gatekeeper, source, "", options)
        # Clear the reason, because a decision omits a reason that is already recorded.
        unrecorded = replace(source, status="waiting", reason="")
        decision = decide_sync_action(self._ledger.state, unrecorded, result, options)
        if isinstance(decision, NoDeployDecision):
            raise Conflict(decision.command.reason if decision.command else source.reason)
        verdict = await gatekeeper.evaluate(source, decision.commit, is_dry_run=is_dry_run)
        if verdict is not None and not verdict.is_open:
            raise Conflict(f"{verdict.commit[:7]} has not passed the gates")
        return decision.commit

    async def start_deploy(self, commit: CommitManifests, options: SyncOptions) -> str:
        """Start a commit's deploy and return its id. Raises MillError if it does not start.

        Call this within `pause_polls`. The next poll follows the deploy, as after a leader change.
        """
        earlier = self._ledger.state.deploys

        def is_recorded(state: State) -> bool:
            source = state.sources.get(self._name)
            return source is None or (source.status == "deploying" and source.reason not in earlier)

        applying = asyncio.create_task(self._apply(self._get_source(), commit, options))
        recorded = asyncio.create_task(self._ledger.wait_until(is_recorded))
        try:
            await asyncio.wait((applying, recorded), return_when=asyncio.FIRST_COMPLETED)
            if applying.done():
                applying.result()
        finally:
            applying.cancel()
            recorded.cancel()
            await asyncio.gather(applying, recorded, return_exceptions=True)
        deploy = find_last_git_deploy(self._ledger.state, self._name)
        if deploy is None or deploy.id in earlier:
            raise Conflict(self._get_source().reason)
        return deploy.id

    async def _sync(self, source: Source, options: SyncOptions) -> None:
        source = await self._finish_inherited_deploy(source)
        if source.hold is None and needs_redeploy_to_end_hotfix(self._ledger.state, source):
            options |= SyncOptions(ends_hotfix=True)
        if self._moves and await self._moves.review_pending_moves(source):
            source = self._get_source()
            self._remember(settled_head="")
        retry = await self._begin_due_retry(source)
        poll_result = await self._read_next_commit(self._lift_quarantine(source, retry), options)
        emptying_commit = self._moves and await self._moves.find_commit_that_removes_all_manifests(
            source, poll_result
        )
        poll_result = emptying_commit or poll_result
        # The poll took time, so decide on the current state.
        source = self._ledger.state.sources.get(source.name, source)
        if self._is_suspended(source):
            return
        source = self._lift_quarantine(source, retry)
        await self._record_rewrite(source, poll_result)
        options |= self._gatekeeper.pop_user_confirmations(poll_result)
        options |= SyncOptions(no_cache=self._memory.no_cache_pending)
        self._remember(no_cache_pending=options.no_cache)
        # Only the deployer knows whether every service moves, so it asks for --allow-empty instead.
        decision = decide_sync_action(
            self._ledger.state,
            source,
            poll_result,
            options | SyncOptions(allow_empty=emptying_commit is not None),
        )
        match decision:
            case NoDeployDecision(command, head):
                self._memory = remember_poll(self._memory, poll_result, head)
                if isinstance(poll_result, CommitManifests):
                    await self._record_pending_sync(
                        source.name, head, SyncOptions(no_cache=options.no_cache)
                    )
                await self._record(command)
            case DeployCommitDecision(commit):
                if retry is not None and retry.origin.commit == commit.sha:
                    options |= SyncOptions(no_cache=retry.origin.no_cache)
                await self._deploy_through_gates(source, commit, options)
            case _:
                assert_never(decision)

    def _seconds_until_retry(self, source: Source) -> float:
        """Return the time until a failed build or pull is retried, or 0 if no retry is waiting."""
        deploy = find_deploy_to_retry(self._ledger.state, source)
        if deploy is None:
            return 0.0
        return max(0, deploy.ended_ms + RETRY_DELAY_MS - self._ledger.clock.wall_ms()) / 1000

    async def _begin_due_retry(self, source: Source) -> Deploy | None:
        """Return the failed deploy whose retry is due, and make the poll reread its commit."""
        deploy = find_deploy_to_retry(self._ledger.state, source)
        if deploy is None or self._seconds_until_retry(source):
            return None
        # A gate might select this commit although the branch has a newer one.
        if source.gates and await self._repositories.find_head(source) not in ("", source.head):
            return None
        if self._retried_deploy != deploy.id:
            self._retried_deploy = deploy.id
            self._remember(settled_head="")
        return deploy

    def _lift_quarantine(self, source: Source, retry: Deploy | None) -> Source:
        """Return a copy of the source in which the commit to retry is not quarantined."""
        if retry is None or find_deploy_to_retry(self._ledger.state, source) is None:
            return source
        others = tuple(commit for commit in source.quarantined if commit != retry.origin.commit)
        return replace(source, quarantined=others)

    async def _read_next_commit(self, source: Source, options: SyncOptions) -> PollResult:
        last = choose_commit_to_skip(self._ledger.state, source, self._memory, options)
        result = await self._select_commit(self._gatekeeper, source, last, options)
        return substitute_due_retry(self._memory, result, asyncio.get_running_loop().time())

    async def _select_commit(
        self, gatekeeper: ReleaseGateEvaluator, source: Source, last: str, options: SyncOptions
    ) -> PollResult:
        poll_head = partial(self._repositories.poll, source)
        if source.gates is not None and (source.gates.after or source.gates.checks):
            return await gatekeeper.select_commit(source, last, poll_head, retry=options.forced)
        return await poll_head(last)

    async def _deploy_through_gates(
        self, source: Source, commit: CommitManifests, options: SyncOptions
    ) -> None:
        await self._record_pending_sync(source.name, commit.sha, options)
        verdict = await self._gatekeeper.evaluate(source, commit)
        await self._record_hotfix_comparisons(commit.sha)
        source = self._ledger.state.sources.get(source.name, source)
        if self._is_suspended(source):
            return
        if verdict is not None and not verdict.is_open:
            await self._wait_at_gates(source, commit, describe_closed_gates(verdict), options)
            return
        rollbacks = list_rollbacks_replaced_by_next_commit(source)
        implied = SyncOptions(forced=is_retried_by_resume(source, commit.sha), rollbacks=rollbacks)
        result = await self._apply(source, commit, options | implied)
        if isinstance(result, CommitCannotDeployYet):  # keep the options for the next attempt
            self._gatekeeper.store_user_confirmations(commit.sha, options)
        else:
            options = SyncOptions(no_cache=self._memory.no_cache_pending)
        await self._record_pending_sync(source.name, commit.sha, options)

    async def _wait_at_gates(
        self, source: Source, commit: CommitManifests, reason: str, options: SyncOptions
    ) -> None:
        """Record that a commit is gated, and deploy the running commit again if it needs that."""
        self._memory = remember_gated_commit(self._memory, commit)
        self._gatekeeper.store_user_confirmations(commit.sha, options)
        if self._memory.repair_problem:
            reason += f"\ncannot deploy the running commit again: {self._memory.repair_problem}"
        await self._record(make_source_status_command(source, "gated", reason, head=commit.sha))
        await self._deploy_running_commit(source, options)

    async def _deploy_running_commit(self, source: Source, options: SyncOptions) -> None:
        """Deploy the running commit again if necessary, while a newer commit has to wait."""
        now = asyncio.get_running_loop().time()
        repair = decide_repair(self._ledger.state, source, self._memory, options, now)
        if repair is None:
            return
        self._remember(next_repair_at=now + REPAIR_RETRY_DELAY_S)
        applied = await self._gatekeeper.read_commit(source, source.applied)
        if not isinstance(applied, CommitManifests):
            log.warning("applied_commit_not_read", source=source.name, result=repr(applied))
            return
        no_cache_pending = self._memory.no_cache_pending  # keep --no-cache for the newer commit
        await self._apply(source, applied, repair)
        current = self._ledger.state.sources.get(source.name, source)
        problem = "" if current.status == "synced" else current.reason
        self._remember(repair_problem=problem, no_cache_pending=no_cache_pending)
        self.timer.wake.set()  # to show the waiting commit again

    async def _apply(
        self, source: Source, commit: CommitManifests, options: SyncOptions
    ) -> SyncResult:
        log.info("source_applying", source=source.name, commit=commit.sha)
        self._remember(repair_problem="")
        hotfixes = self._identify_hotfixes()
        self._held_by = []
        watch = asyncio.create_task(self._record_deploying(source.name, commit.sha))
        try:
            async with self._polling_during_build(source.name, commit.files):
                blocked = self._moves and await self._moves.prepare_deploy(source, commit)
                result = blocked or await self._deploy_commit(source, commit, options)
        except MillError as error:
            result = sync_result_from_error(error)
        finally:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)
        log.info(
            "source_applied", source=source.name, commit=commit.sha, result=type(result).__name__
        )
        wait_s = next_poll_delay_s(source.poll_ms, self._memory.failed_attempts + 1, self._random())
        retry_at = asyncio.get_running_loop().time() + wait_s
        self._memory = remember_deploy(self._memory, commit, options, result, retry_at)
        if isinstance(result, HeldByHotfix | WouldDiscardHotfix):
            self._held_by = hotfixes
        current = self._ledger.state.sources.get(source.name)
        if current is not None and current.redeploy_index == source.redeploy_index:
            await self._record(make_sync_result_command(current, commit.sha, result))
        return result

    async def _finish_inherited_deploy(self, source: Source) -> Source:
        """Wait for a deploy that a previous leader started, and record its result."""
        state = self._ledger.state
        leftover = find_unrecorded_deploy_of_previous_leader(state, source)
        if isinstance(leftover, Deploy):
            async with self._polling_during_build(source.name, None):
                while isinstance(
                    leftover := find_unrecorded_deploy_of_previous_leader(state, source), Deploy
                ):
                    await self._record(
                        make_source_status_command(
                            source, "deploying", leftover.id, head=leftover.origin.commit
                        )
                    )
                    state = await self._ledger.wait_for_change(state)
                    source = state.sources.get(source.name, source)
        await self._record(leftover)
        return self._ledger.state.sources.get(source.name, source)

    @asynccontextmanager
    async def _polling_during_build(
        self, name: str, files: Mapping[str, bytes] | None
    ) -> AsyncGenerator[None, None]:
        """Keep polling while the source's deploy builds. `files` are those of its commit."""
        replaced = self._replaced_builds
        polling = asyncio.create_task(self._replace_outdated_build(name, files))
        try:
            yield
        finally:
            polling.cancel()
            await asyncio.gather(polling, return_exceptions=True)
            if self._replaced_builds == replaced:
                self._replaced_builds = 0

    async def _replace_outdated_build(self, name: str, files: Mapping[str, bytes] | None) -> None:
        """Cancel the source's deploy if a newer commit arrives before its builds have finished."""
        await self._ledger.wait_until(
            lambda now: find_deploy_still_building_images(now, name) is not None
        )
        last = ""
        await asyncio.sleep(delay_before_superseding_build_s(self._replaced_builds))
        try:
            while True:
                await self.wait_for_next_poll()
                self.timer.wake.clear()
                state = self._ledger.state
                source, deploy = (
                    state.sources.get(name),
                    find_deploy_still_building_images(state, name),
                )
                if source is None or deploy is None:
                    return
                # The newer commit of a gated source may never pass, so it replaces no build.
                if self._is_suspended(source) or source.gates is not None:
                    continue
                head = reject_unapproved_commit(
                    state,
                    source,
                    await self._repositories.poll(source, last or deploy.origin.commit),
                )
                if not isinstance(head, CommitManifests):
                    continue
                last, command = head.sha, make_supersede_deploy_command(deploy, files, head)
                if command is not None and find_deploy_still_building_images(
                    self._ledger.state, name
                ):
                    log.info("source_build_replaced", source=name, deploy=deploy.id, commit=last)
                    self._replaced_builds += 1
                    await self._ledger.propose_command(command)
                    return
        except Exception:
            log.exception("source_look_broke", source=name)
        finally:
            # the main loop has yet to act on the wake-ups and commits seen here
            self.timer.wake.set()

    def _identify_hotfixes(self) -> list[object]:
        """Return a value that changes if a hotfix is resolved, ended or replaced."""
        hotfixes = list_hotfixed_workloads(self._ledger.state, self._name)
        return [(hotfix.workload, hotfix.deploy.id, hotfix.resolution) for hotfix in hotfixes]

    def _remember(self, **changes: object) -> None:
        self._memory = replace(self._memory, **changes)

    def _get_source(self) -> Source:
        return get_source(self._ledger.state, self._name)

    def _is_suspended(self, source: Source) -> bool:
        return source.is_suspended or self.is_suspending

    async def _record_pending_sync(self, name: str, commit: str, options: SyncOptions) -> None:
        """Record the options that a commit is yet to be deployed with, for the next leader."""
        pending: PendingSync | None = PendingSync(
            commit=commit,
            retry=options.forced,
            allow_empty=options.allow_empty,
            no_cache=options.no_cache,
        )
        if pending == PendingSync(commit=commit):
            pending = None
        state = self._ledger.state
        if (
            name in state.sources
            and state.sources[name].pending_sync != pending
            and state.all_nodes_support_format(PENDING_SYNC_FORMAT)
        ):
            await self._ledger.propose_command(RecordPendingSync(name, pending))

    async def _record_hotfix_comparisons(self, polled: str = "") -> None:
        """Record how the head differs from each hotfix, for the advice of alarms."""
        source = self._get_source()
        head = find_branch_head(replace(source, head=polled or source.head))
        key = head, self._identify_hotfixes(), source.quarantined, source.hold
        if self._compare_hotfixes is None or key == self._compared:
            return
        if not polled and source.status == "unreachable":
            return
        try:
            comparisons = await self._compare_hotfixes(self._ledger.state, source, head)
        except Unavailable:
            return
        except MillError:  # the source's status already reports an invalid commit
            comparisons = ()
        source = self._get_source()
        can_store = self._ledger.state.all_nodes_support_format(PENDING_SYNC_FORMAT)
        if comparisons != source.hotfix_comparisons and can_store:
            await self._ledger.propose_command(
                RecordPendingSync(source.name, source.pending_sync, comparisons)
            )
        self._compared = key

    async def _record_crash(self, name: str, error: Exception) -> None:
        """Record an unexpected error in a source's status, which would otherwise stay `synced`."""
        source = self._ledger.state.sources.get(name)
        if source is None or find_running_deploy(self._ledger.state, name) is not None:
            return
        reason = (
            f"the sync failed with an unexpected {type(error).__name__}; see "
            "source_look_broke in the leader's log"
        )
        try:
            await self._record(make_source_status_command(source, "unreachable", reason))
        except MillError as rejected:
            log.warning("source_not_recorded", source=name, reason=str(rejected))

    async def _record_rewrite(self, source: Source, poll_result: PollResult) -> None:
        """Record, once, that the branch was rewritten. The new head is still deployed."""
        if isinstance(poll_result, CommitManifests) and poll_result.rewrites not in (
            "",
            source.rewritten,
        ):
            try:
                await self._ledger.propose_command(
                    RecordSourcePoll(
                        name=source.name,
                        status=source.status,
                        reason=source.reason,
                        rewritten=poll_result.rewrites,
                    )
                )
            except MillError as error:  # for example while an older node cannot read this field
                log.warning("rewrite_not_recorded", source=source.name, reason=str(error))

    async def _record_deploying(self, name: str, sha: str) -> None:
        """Record the status `deploying` once the deploy is in the log, so that a rejected deploy
        leaves no trace.
        """
        state = self._ledger.state
        while (deploy := find_running_deploy(state, name)) is None or deploy.origin.commit != sha:
            state = await self._ledger.wait_for_change(state)
        source = state.sources.get(name)
        if source is not None:
            await self._record(make_source_status_command(source, "deploying", deploy.id, head=sha))

    async def _record(self, command: RecordSourcePoll | None) -> None:
        if command is None:
            return
        source = self._ledger.state.sources.get(command.name)
        if source is not None and (
            source.status == "suspended"
            or (self._is_suspended(source) and not can_store_suspensions(self._ledger.state))
        ):
            # Only the status records this suspension, so the deploy's result must not replace it.
            command = make_source_status_command(
                source,
                "suspended",
                source.reason if source.status == "suspended" else "",
                head=command.head,
                applied=command.applied,
                quarantine=command.quarantine,
            )
            if command is None:
                return
        if source is not None and command.status == "failing" and command.head:
            # The status is lost with the next commit, but `mill git wait` may ask later.
            is_known = command.head in (source.applied, command.quarantine, *source.quarantined)
            command = msgspec.structs.replace(command, rejects_head=not is_known)
            if is_known and self._seconds_until_retry(replace(source, head=command.head)):
                command = replace(command, reason=f"{command.reason}; {RETRY_NOTICE}")
        await self._ledger.propose_command(command)
        log.info(
            "source_observed",
            source=command.name,
            status=command.status,
            reason=command.reason,
            head=command.head,
        )


def get_source(state: State, name: str) -> Source:
    """Return the source with this name. Raises NotFound if there is none."""
    source = state.sources.get(name)
    if source is None:
        raise NotFound(f"source {name} not found", hint="list them with: mill git list")
    return source
