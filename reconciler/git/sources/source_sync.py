"""Run one poll of a source: fetch its next commit, list the obstacles, deploy, and record.

`SourceSync.poll` comes first, and its steps follow in order. If a poll is cancelled at any point,
as when leadership is lost, the next leader finds the requests and the deploy in the log.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

import structlog
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError, Unavailable
from reconciler.executor.wait_for_roll_forwards import wait_for_roll_forwards
from reconciler.fsm.cluster_restore import is_paused_by_restore
from reconciler.fsm.commands import RecordPendingSync, RecordSourcePoll
from reconciler.fsm.environment_names import PRODUCTION_NAMES
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    STOP_REMINDER_MS,
    Deploy,
    GateVerdict,
    HotfixComparison,
    Obstacle,
    PendingSync,
    Source,
)
from reconciler.git.reader.reader_messages import (
    BranchUnchanged,
    CommitManifests,
    PollResult,
    RepositoryUnreachable,
)
from reconciler.git.sources.cancel_outdated_builds import (
    delay_before_superseding_build_s,
    find_deploy_still_building_images,
    find_deploy_that_may_make_way,
    make_supersede_deploy_command,
)
from reconciler.git.sources.poll_timer import PollSchedule, PollTimer
from reconciler.git.sources.preview_decisions import reject_unapproved_commit
from reconciler.git.sources.release_gate_evaluator import (
    ReleaseGateDependencies,
    ReleaseGateEvaluator,
    seconds_until_gates_may_open,
)
from reconciler.git.sources.service_handover_between_sources import WorkloadMoveCoordinator
from reconciler.git.sources.source_recorder import SourceRecorder
from reconciler.git.sources.source_repositories import SourceRepositories
from reconciler.git.sources.sync_decisions import (
    decide_sync_action,
    find_running_deploy,
    find_unrecorded_deploy_of_previous_leader,
    get_fetched_head,
    is_rebuild_postponed,
    list_obstacles_after_deploy,
    make_sync_result_command,
    next_poll_delay_s,
)
from reconciler.git.sources.sync_memory import (
    REPAIR_RETRY_DELAY_S,
    SyncMemory,
    choose_commit_to_skip,
    identify_hotfixes,
    needs_repair,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.busy_branch import (
    find_watch_obstacle,
    seconds_until_watch_may_be_replaced,
)
from reconciler.plan.releases.delayed_retry import find_deploy_to_retry, seconds_until_retry
from reconciler.plan.releases.kept_images import has_refusal_of_head_ended
from reconciler.plan.releases.next_commit import list_source_corrections
from reconciler.plan.releases.next_step import find_branch_head
from reconciler.plan.releases.obstacle_effects import (
    EFFECTS,
    CommitBlockedError,
    is_only_delayed,
    list_obstacles_of_error,
)
from reconciler.plan.releases.obstacles import GATE_KINDS, CandidateCommit, list_obstacles
from reconciler.plan.releases.running_deploys import describe_wait
from reconciler.plan.releases.sync_requests import (
    SyncOptions,
    find_gated_rebuild,
    find_sync_options,
    list_unexpired_requests,
)
from reconciler.plan.stored_reasons import is_waiting_for_watch

log = structlog.get_logger()

SUSPENDED_POLL_INTERVAL_S = 60.0
"""Each look at a suspended source reads its waiting commit again."""
PAUSE_TIMEOUT_S = 15.0
"""How long a request waits for a running poll and its deploy before the request is refused."""
WATCH_RECHECK_DELAY_S = 1.0
"""The delay until the next poll if the awaited watch has ended during the last one."""

CompareHotfixes = Callable[[State, Source, str], Awaitable[tuple[HotfixComparison, ...]]]

StartCommitDeploy = Callable[[Source, CommitManifests, SyncOptions], Awaitable[str]]
"""A callback that admits a commit as one deploy, pruning the source's other services, and returns
the deploy's id. `list_obstacles_of_error` classifies its errors.
"""


class SyncDependencies(NamedTuple):
    """What the polls of all sources share. `chance` returns random numbers in [0, 1)."""

    ledger: Ledger
    repositories: SourceRepositories
    start_deploy: StartCommitDeploy
    schedule: PollSchedule
    gate_readers: ReleaseGateDependencies | None = None
    moves: WorkloadMoveCoordinator | None = None
    chance: Callable[[], float] = random.random
    compare_hotfixes: CompareHotfixes | None = None
    set_newer_commit: Callable[[str, str], None] = lambda _deploy_id, _commit: None
    """Tells a running deploy which newer commit waits for it, or "" for none."""


class SourceSync:
    """Polls one source and deploys its commits."""

    def __init__(self, name: str, dependencies: SyncDependencies) -> None:
        self._name = name
        self._ledger = dependencies.ledger
        self._repositories = repositories = dependencies.repositories
        self._start_deploy = dependencies.start_deploy
        self._schedule = dependencies.schedule
        self._moves = dependencies.moves
        self._random = dependencies.chance
        create_gatekeeper = partial(
            ReleaseGateEvaluator,
            self._ledger,
            dependencies.gate_readers,
            repositories.locate,
            repositories.read_secret,
        )
        self._gatekeeper = create_gatekeeper()
        self._create_gatekeeper = partial(create_gatekeeper, self._gatekeeper.workflows)
        self._compare_hotfixes = dependencies.compare_hotfixes
        self._set_newer_commit = dependencies.set_newer_commit
        self._compared: object = None  # the inputs of the last comparison
        self._polling = asyncio.Lock()
        self._replaced_builds = 0  # builds in a row that a newer commit has replaced
        self._sync_requests = 0  # users' syncs that no fetch has followed yet
        self._requested_commit = ""  # the commit that the last such fetch has found
        self._next_repair_at = 0.0
        self._repair_note = ""  # why the running commit could not be deployed again
        self._next_head_check_at = 0.0
        self.suspended_commit = ""
        """The waiting commit, once the reminder of a suspension is due."""
        self.memory = SyncMemory()
        self.recorder = SourceRecorder(self._ledger, name)
        self.timer = PollTimer()

    async def poll(self) -> None:
        """Record the results of deploys since the last poll, then sync unless suspended."""
        for command in list_source_corrections(self._ledger.state, self.recorder.source):
            await self._ledger.propose_command(command)
        await self._check_suspended_commit()
        if self.recorder.is_suspended:
            return
        await self._finish_inherited_deploy()
        if self._moves:
            await self._moves.review_pending_moves(self.recorder.source)
        await self._sync()
        await self._record_hotfix_comparisons()

    async def _check_suspended_commit(self) -> None:
        """Find the commit that a forgotten suspension holds up. Nothing is recorded or deployed."""
        source = self.recorder.source
        is_due = source.suspension and source.suspension.is_reminder_due(
            self._ledger.clock.wall_ms()
        )
        now_s = asyncio.get_running_loop().time()
        if (
            not is_due
            or source.environment not in PRODUCTION_NAMES
            or is_paused_by_restore(self._ledger.state)
        ):
            self.suspended_commit = ""
        elif now_s >= self._next_head_check_at:
            self._next_head_check_at = now_s + SUSPENDED_POLL_INTERVAL_S
            if head := await self._repositories.find_head(source):
                is_known = head in (source.applied, *source.quarantined)
                self.suspended_commit = "" if is_known else head

    async def _sync(self) -> None:
        # Fetch.
        retry = await self._find_due_retry()
        if not self.memory.is_current(self._ledger.state, self.recorder.source, retry):
            self.memory = SyncMemory(failed_polls=self.memory.failed_polls)
        fetched, is_move = await self._fetch(self._read_source(retry))
        if fetched is None or self.recorder.is_suspended:
            return
        source = self._read_source(retry)
        head = get_fetched_head(fetched)
        options = find_sync_options(source, head)
        if retry and retry.origin.commit == head and retry.origin.no_cache:
            options = replace(options, no_cache=True)
        # Only admission knows whether every service moves, so it asks for --allow-empty instead.
        assumed = replace(options, allow_empty=options.allow_empty or is_move)
        commit = decide_sync_action(self._ledger.state, source, fetched, assumed)
        if not isinstance(commit, CommitManifests):
            await self._record_idle_poll(fetched, commit, retry)
            return

        # List the obstacles.
        obstacles = await self._list_obstacles(self._gatekeeper, source, commit, assumed)
        obstacles = obstacles or await self._list_watch_obstacles(commit, options)
        await self._record_hotfix_comparisons(head)
        if self.recorder.is_suspended:
            return

        # Deploy. Admission and the builds may find further obstacles.
        hotfixes = identify_hotfixes(self._ledger.state, self._name)
        obstacles = obstacles or await self._deploy(commit, options)

        # Record.
        await self._record_result(source, head, obstacles)
        await self._spend_request(source.pending_sync, options, obstacles)
        self._remember_result(commit, obstacles, retry, hotfixes)
        if obstacles and obstacles[0].kind in GATE_KINDS:
            await self._repair_running_commit(options)

    # -- fetch -------------------------------------------------------------------------------------

    async def _find_due_retry(self) -> Deploy | None:
        """Return the deploy whose build or pull has failed, if its automatic retry is due."""
        state = self._ledger.state
        source = self.recorder.source
        now_ms = self._ledger.clock.wall_ms()
        deploy = find_deploy_to_retry(state, source, now_ms)
        if deploy is None or seconds_until_retry(state, source, now_ms):
            return None
        # A gate might select this commit although the branch has a newer one.
        if source.gates and await self._repositories.find_head(source) not in ("", source.head):
            return None
        return deploy

    def _read_source(self, retry: Deploy | None) -> Source:
        """Return the current source, without the quarantine of the commit to retry."""
        source = self.recorder.source
        if has_refusal_of_head_ended(self._ledger.state, source):
            freed = source.head
        elif retry and find_deploy_to_retry(self._ledger.state, source):
            freed = retry.origin.commit
        else:
            return source
        others = tuple(commit for commit in source.quarantined if commit != freed)
        return replace(source, quarantined=others)

    async def _fetch(self, source: Source) -> tuple[PollResult | None, bool]:
        """Read the next commit, and assign the stored sync requests to it.

        Returns None if the commit waits for its backoff. The flag is True if the commit has no
        manifests because the last workloads have moved to other sources.
        """
        requests = list_unexpired_requests(source, self._ledger.clock.wall_ms())
        pending = source.pending_sync
        # A rebuild that outlasts its refused commit is no reason to try that commit again.
        if pending and not (
            pending == find_gated_rebuild(source) and pending.commit == self.memory.head
        ):
            requests.append(pending)
        last = choose_commit_to_skip(self._ledger.state, source, self.memory, requests)
        is_retry = any(item.retry for item in requests)
        served = self._sync_requests
        fetched = await self._select_commit(self._gatekeeper, source, last, is_retry=is_retry)
        if served and (head := get_fetched_head(fetched)):
            self._sync_requests -= served
            self._requested_commit = head
        await self.recorder.bind_requests(source, get_fetched_head(fetched))
        if (waiting := self.memory.retry_commit) and fetched == BranchUnchanged(waiting.sha):
            if asyncio.get_running_loop().time() < self.memory.retry_at:
                return None, False
            fetched = waiting
        moves = self._moves
        emptying = moves and await moves.find_commit_that_removes_all_manifests(source, fetched)
        fetched = emptying or fetched
        await self.recorder.record_rewrite(fetched)
        return reject_unapproved_commit(self._ledger.state, source, fetched), bool(emptying)

    async def _select_commit(
        self, gatekeeper: ReleaseGateEvaluator, source: Source, last: str, *, is_retry: bool
    ) -> PollResult:
        poll_head = partial(self._repositories.poll, source)
        if source.gates is not None and (source.gates.after or source.gates.checks):
            return await gatekeeper.select_commit(source, last, poll_head, retry=is_retry)
        return await poll_head(last)

    # -- list the obstacles ------------------------------------------------------------------------

    async def _list_obstacles(
        self,
        gatekeeper: ReleaseGateEvaluator,
        source: Source,
        commit: CommitManifests,
        options: SyncOptions,
        *,
        is_dry_run: bool = False,
    ) -> list[Obstacle]:
        """Return the obstacles that need no plan. The gates are read only if there is no other."""

        def list_decided(verdict: GateVerdict | None) -> list[Obstacle]:
            known = CandidateCommit(commit.sha, has_manifests=bool(commit.files), verdict=verdict)
            obstacles = list_obstacles(self._ledger.state, source, known, options)
            return [item for item in obstacles if not item.is_undecided]

        if obstacles := list_decided(None):
            return obstacles
        return list_decided(await gatekeeper.evaluate(source, commit, is_dry_run=is_dry_run))

    async def _list_watch_obstacles(
        self, commit: CommitManifests, options: SyncOptions
    ) -> list[Obstacle]:
        """Return the watch that must finish first on a busy branch, unless the commit is urgent."""
        if options != SyncOptions() or commit.sha == self._requested_commit:
            return []
        source = self.recorder.source
        now_ms = self._ledger.clock.wall_ms()
        obstacle = find_watch_obstacle(self._ledger.state, source, commit.sha, now_ms)
        if obstacle is None or await self._gatekeeper.may_revert(source, commit.sha):
            return []
        return [obstacle]

    # -- deploy ------------------------------------------------------------------------------------

    async def _deploy(self, commit: CommitManifests, options: SyncOptions) -> list[Obstacle]:
        """Deploy a commit, and return its obstacles. The deploy's timeouts limit the wait."""
        self._repair_note = ""
        try:
            deploy = await self.start_deploy(commit, options)
        except MillError as error:
            return list_obstacles_of_error(error)
        await self._follow_deploy(deploy, commit.files)
        log.info("source_applied", source=self._name, commit=commit.sha, deploy=deploy)
        return list_obstacles_after_deploy(
            self._ledger.state, self.recorder.source, deploy, options
        )

    async def start_deploy(self, commit: CommitManifests, options: SyncOptions) -> str:
        """Start a commit's deploy and return its id. Raises MillError if it does not start.

        Outside a poll, call this within `pause_polls`. The next poll then follows the deploy.
        """
        log.info("source_applying", source=self._name, commit=commit.sha)
        source = self.recorder.source
        if self._moves and (obstacle := await self._moves.prepare_deploy(source, commit)):
            raise CommitBlockedError([obstacle])
        deploy = await self._start_deploy(source, commit, options)
        with suppress(MillError):  # the deploy runs in any case
            await self.recorder.record_deploying(deploy, commit.sha)
        return deploy

    async def _repair_running_commit(self, options: SyncOptions) -> None:
        """Deploy the running commit again if necessary, while a newer commit waits at the gates."""
        source = self.recorder.source
        now = asyncio.get_running_loop().time()
        if now < self._next_repair_at or not needs_repair(self._ledger.state, source, options):
            return
        self._next_repair_at = now + REPAIR_RETRY_DELAY_S
        applied = await self._gatekeeper.read_commit(source, source.applied)
        if not isinstance(applied, CommitManifests):
            log.warning("applied_commit_not_read", source=source.name, result=repr(applied))
            return
        discard = replace(options, allow_empty=False, no_cache=False, rollbacks=())
        obstacles = await self._deploy(
            applied, discard if options.discard_hotfix else SyncOptions()
        )
        await self._record_result(source, applied.sha, obstacles)
        if obstacles:
            reason = self.recorder.source.reason
            self._repair_note = f"\ncannot deploy the running commit again: {reason}"
        if (pending := self.recorder.source.pending_sync) and not is_only_delayed(obstacles):
            await self.recorder.set_pending(replace(pending, discarded_changes=None))
        self.timer.wake.set()  # to show the waiting commit again

    async def _finish_inherited_deploy(self) -> None:
        """Wait for a deploy that no poll of this leader has started, and record its result."""
        while True:
            state = self._ledger.state
            leftover = find_unrecorded_deploy_of_previous_leader(state, self.recorder.source)
            if not isinstance(leftover, Deploy):
                break
            await self._follow_deploy(leftover.id, None)
        await self.recorder.record(leftover)

    async def _follow_deploy(self, deploy_id: str, files: Mapping[str, bytes] | None) -> None:
        """Wait for a deploy, and keep polling while it builds. An inherited one has no `files`."""
        replaced = self._replaced_builds
        polling = asyncio.create_task(self._replace_outdated_build(files))
        state = self._ledger.state
        try:
            while (deploy := state.deploys.get(deploy_id)) and not deploy.is_finished:
                if files is None:  # only this status shows that its result is not recorded yet
                    await self.recorder.record_deploying(deploy_id, deploy.origin.commit)
                state = await self._ledger.wait_for_change(state)
            await wait_for_roll_forwards(self._ledger, deploy_id)
        finally:
            polling.cancel()
            self._set_newer_commit(deploy_id, "")
            await asyncio.gather(polling, return_exceptions=True)
            if self._replaced_builds == replaced:
                self._replaced_builds = 0

    async def _replace_outdated_build(self, files: Mapping[str, bytes] | None) -> None:
        """Cancel the source's deploy if a newer commit arrives before its builds have finished.

        An update with `max_unavailable` is also told of a commit that arrives later.
        """
        name = self._name
        find_deploy = partial(find_deploy_that_may_make_way, source=name)
        await self._ledger.wait_until(lambda state: find_deploy(state) is not None)
        last = ""
        await asyncio.sleep(delay_before_superseding_build_s(self._replaced_builds))
        try:
            while True:
                await self.wait_for_next_poll()
                self.timer.begin_poll()
                source = self.recorder.source
                if (deploy := find_deploy(self._ledger.state)) is None:
                    return
                # The newer commit of a gated source may never pass, so it replaces no build.
                if self.recorder.is_suspended or source.gates is not None:
                    last = ""
                    self._set_newer_commit(deploy.id, "")
                    continue
                fetched = await self._repositories.poll(source, last or deploy.origin.commit)
                await self.recorder.bind_requests(source, get_fetched_head(fetched))
                head = reject_unapproved_commit(self._ledger.state, source, fetched)
                if not isinstance(head, CommitManifests):
                    continue
                last, command = head.sha, make_supersede_deploy_command(deploy, files, head)
                if command and find_deploy_still_building_images(self._ledger.state, name):
                    log.info("source_build_replaced", source=name, deploy=deploy.id, commit=last)
                    self._replaced_builds += 1
                    await self._ledger.propose_command(command)
                    return
                self._set_newer_commit(deploy.id, head.sha if command else "")
        except Exception:
            log.exception("source_look_broke", source=name)
        finally:
            # the main loop has yet to act on the wake-ups and commits seen here
            self.timer.wake.set()

    # -- record ------------------------------------------------------------------------------------

    async def _record_idle_poll(
        self, fetched: PollResult, command: RecordSourcePoll | None, retry: Deploy | None
    ) -> None:
        """Record a poll that has found nothing to deploy."""
        await self.recorder.record(command)
        if head := get_fetched_head(fetched):
            await self.recorder.set_pending(find_gated_rebuild(self.recorder.source))
        if isinstance(fetched, RepositoryUnreachable):
            failures = self.memory.failed_polls + 1
            self.memory = SyncMemory(failed_polls=failures, retry_after_s=fetched.wait_s)
        elif not head or head != self.memory.head:
            source = self.recorder.source
            self.memory = SyncMemory(head=head, source=source, due_retry=retry, retry_at=math.inf)
        else:
            self.memory = replace(self.memory, retry_commit=None, retry_at=math.inf)

    async def _record_result(self, before: Source, commit: str, obstacles: list[Obstacle]) -> None:
        source = self.recorder.source
        note = self._repair_note if obstacles and obstacles[0].kind in GATE_KINDS else ""
        if source.redeploy_index == before.redeploy_index:  # otherwise the result is outdated
            await self.recorder.record(make_sync_result_command(source, commit, obstacles, note))

    async def _spend_request(
        self, used: PendingSync | None, options: SyncOptions, obstacles: list[Obstacle]
    ) -> None:
        """Delete the stored options of `mill git sync`, unless their commit is only delayed."""
        if used is None or is_only_delayed(obstacles):
            return
        source = self.recorder.source
        if source.pending_sync not in (None, used):
            return  # a newer request waits
        is_postponed = not options.no_cache or is_rebuild_postponed(
            self._ledger.state, source, used.commit, obstacles
        )
        rebuild = PendingSync(commit=used.commit, no_cache=True, by=used.by)
        await self.recorder.set_pending(rebuild if used.no_cache and is_postponed else None)

    def _remember_result(
        self,
        commit: CommitManifests,
        obstacles: list[Obstacle],
        retry: Deploy | None,
        hotfixes: list[object],
    ) -> None:
        """Schedule the commit's next attempt. Polling for new commits continues as usual."""
        source = self.recorder.source
        memory = SyncMemory(head=commit.sha, source=source, due_retry=retry, retry_commit=commit)
        when = EFFECTS[obstacles[0].kind].retry if obstacles else "never"
        if when == "never":
            memory = replace(memory, retry_commit=None, retry_at=math.inf)
        elif when == "backoff":
            attempts = self.memory.failed_attempts + 1
            wait_s = next_poll_delay_s(source.poll_ms, attempts, self._random())
            retry_at = asyncio.get_running_loop().time() + wait_s
            memory = replace(memory, retry_at=retry_at, failed_attempts=attempts)
        is_held = any(item.kind in ("hotfix", "removal") for item in obstacles)
        self.memory = replace(memory, hotfixes=hotfixes if is_held else None)

    async def _record_hotfix_comparisons(self, polled: str = "") -> None:
        """Record how the head differs from each hotfix, for the advice of alarms."""
        source = self.recorder.source
        head = find_branch_head(replace(source, head=polled or source.head))
        hotfixes = identify_hotfixes(self._ledger.state, self._name)
        key = head, hotfixes, source.quarantined, source.hold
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
        source = self.recorder.source
        if comparisons != source.hotfix_comparisons:
            command = RecordPendingSync(source.name, source.pending_sync, comparisons)
            await self.recorder.record_requests(command)
        self._compared = key

    # -- between polls -----------------------------------------------------------------------------

    async def poll_and_record_errors(self) -> None:
        """Run `poll` if this node leads and the source exists. An error fails only this poll."""
        self.timer.begin_poll()
        if self._name not in self._ledger.state.sources or not self._ledger.is_leader:
            return
        try:
            async with self._polling:
                await self.poll()
        except MillError as error:
            log.warning("source_not_recorded", source=self._name, reason=str(error))
        except Exception as error:
            log.exception("source_look_broke", source=self._name)
            self.memory = SyncMemory(failed_polls=self.memory.failed_polls + 1)
            await self.recorder.record_crash(error)

    async def wait_for_next_poll(self) -> None:
        """Wait for the poll interval or the backoff, or until the source is woken."""
        source = self._ledger.state.sources.get(self._name)
        memory = self.memory
        due_at = self._schedule.next_poll_at(source, memory.failed_polls, memory.retry_after_s)
        wait_s = due_at - asyncio.get_running_loop().time()
        now_ms = self._ledger.clock.wall_ms()
        if source is not None and not memory.failed_polls:
            wait_s = min(wait_s, seconds_until_gates_may_open(source, now_ms))
            wait_s = min(wait_s, seconds_until_retry(self._ledger.state, source, now_ms) or wait_s)
            if is_waiting_for_watch(source) and not source.is_suspended:
                watch_s = seconds_until_watch_may_be_replaced(self._ledger.state, source, now_ms)
                wait_s = min(wait_s, watch_s or WATCH_RECHECK_DELAY_S)
        suspension = source and source.suspension
        if suspension and suspension.is_unexplained and not suspension.is_reminder_due(now_ms):
            wait_s = min(wait_s, (suspension.at_ms + STOP_REMINDER_MS - now_ms) / 1000)
        await self.timer.wait(wait_s, now_ms)

    def request_sync(self) -> None:
        """Poll now, and skip every backoff and the wait for a watch."""
        self._sync_requests += 1
        self.memory = replace(self.memory, retry_at=0.0)
        source = self._ledger.state.sources.get(self._name)
        if source and any(item.is_unsafe for item in source.obstacles):
            self.memory = SyncMemory()  # the user may have removed the danger without a commit
        self._next_repair_at = 0.0
        self._gatekeeper.expire_cached_ci_checks()
        self.timer.wake.set()

    def wake_if_unblocked(self, previous: State, state: State, *, has_deploy_ended: bool) -> None:
        """Poll now if a change of the state may open a gate, or let a failed attempt succeed."""
        # States share their unchanged parts; a false positive costs one poll.
        has_new_secrets = state.secrets is not previous.secrets
        may_open_gate = (
            state.sources is not previous.sources or state.deploys is not previous.deploys
        ) and self._gatekeeper.have_inputs_changed(state, state.sources[self._name])
        may_succeed = has_deploy_ended or has_new_secrets or state.nodes is not previous.nodes
        if self.memory.retry_commit is not None and (may_open_gate or may_succeed):
            self.memory = replace(self.memory, retry_at=0.0)
            self.timer.wake.set()
        elif may_open_gate or (has_deploy_ended and self.memory.have_hotfixes_changed(state)):
            self.timer.wake.set()
        elif has_new_secrets and self.memory.failed_polls:
            self.timer.wake.set()  # the credentials may have been fixed

    @asynccontextmanager
    async def pause_polls(self) -> AsyncGenerator[None]:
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
            self.timer.wake.set()

    async def read_deployable_commit(
        self, options: SyncOptions, *, is_dry_run: bool
    ) -> CommitManifests:
        """Return the commit that a sync would deploy now. Raises MillError if there is none."""
        source = self.recorder.source
        gatekeeper = self._create_gatekeeper()  # a running poll may be using self._gatekeeper
        commit = await self._read_commit(gatekeeper, is_retry=options.forced)
        obstacles = await self._list_obstacles(
            gatekeeper, source, commit, options, is_dry_run=is_dry_run
        )
        if not commit.files and not obstacles:
            raise Conflict(f"no .mill file found in {source.path}")
        if obstacles and obstacles[0].kind in GATE_KINDS:
            raise Conflict(f"{commit.sha[:7]} has not passed the gates")
        if obstacles:
            raise CommitBlockedError(obstacles)
        return commit

    async def read_next_commit(self) -> tuple[CommitManifests, GateVerdict | None]:
        """Return the commit that a retry or a resume would deploy, and the state of its gates."""
        source = self.recorder.source
        gatekeeper = self._create_gatekeeper()
        commit = await self._read_commit(gatekeeper, is_retry=True)
        if source.hold and source.gates:  # a resume releases no commit before the head
            head = await self._repositories.poll(source, commit.sha)
            commit = commit if isinstance(head, BranchUnchanged) else _require_commit(head)
        return commit, await gatekeeper.evaluate(source, commit, is_dry_run=True)

    async def read_tested_commit(self, commit: str) -> tuple[CommitManifests, GateVerdict | None]:
        """Return a commit that has passed the earlier stage, and the state of its gates.

        Raises Conflict unless an approval would make it the next commit.
        """
        source = self.recorder.source
        gatekeeper = self._create_gatekeeper()
        head = await self._repositories.find_head(source)
        fetched = _require_commit(await gatekeeper.select_tested_commit(source, commit, head))
        return fetched, await gatekeeper.evaluate(source, fetched, is_dry_run=True)

    async def _read_commit(
        self, gatekeeper: ReleaseGateEvaluator, *, is_retry: bool
    ) -> CommitManifests:
        source = self.recorder.source
        fetched = await self._select_commit(gatekeeper, source, "", is_retry=is_retry)
        return _require_commit(reject_unapproved_commit(self._ledger.state, source, fetched))


def _require_commit(fetched: PollResult) -> CommitManifests:
    assert not isinstance(fetched, BranchUnchanged), "no commit was to be skipped"
    if isinstance(fetched, RepositoryUnreachable):
        raise Unavailable(fetched.reason, hint="try again once the repository can be read")
    if not isinstance(fetched, CommitManifests):
        raise Conflict(fetched.reason)
    return fetched
