"""The leader's source controller: poll, decide, apply and record, with one task per source.

It holds no essential state. If it is cancelled at any point, as when leadership is lost, the next
leader finds in the log what was applied and reads the rest from the repositories again.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol, assert_never

import msgspec
import structlog

from reconciler.errors import Conflict, MillError, NotFound, Unavailable, Unprocessable
from reconciler.fsm.commands import (
    EndSourceSuspension,
    RecordPendingSync,
    RecordSourcePoll,
    ReleaseSourceHold,
    SuspendSource,
)
from reconciler.fsm.secret_encryption import deploy_key_secret_name
from reconciler.fsm.source_deploy_holds import SOURCE_STATE_FORMAT
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    GateApprovalsAndVerdict,
    PendingSync,
    Source,
    hosted_repository_name,
)
from reconciler.git.reader.reader_messages import (
    NO_RULES,
    BranchOrPathMissing,
    BranchUnchanged,
    CommitHistory,
    CommitManifests,
    CommitRejected,
    PollResult,
    ReadRules,
    RepositoryUnreachable,
)
from reconciler.git.repository_url import (
    TAG_REF_PREFIX,
    GitCredentials,
    GitLocation,
    parse_credentials,
    parse_location,
)
from reconciler.git.sources.cancel_outdated_builds import (
    delay_before_superseding_build_s,
    find_deploy_still_building_images,
    make_supersede_deploy_command,
)
from reconciler.git.sources.preview_decisions import reject_unapproved_commit
from reconciler.git.sources.release_gate_decisions import describe_closed_gates
from reconciler.git.sources.release_gate_evaluator import (
    ReleaseGateDependencies,
    ReleaseGateEvaluator,
    seconds_until_gates_may_open,
)
from reconciler.git.sources.service_handover_between_sources import (
    ParseManifests,
    WorkloadMoveCoordinator,
)
from reconciler.git.sources.sync_decisions import (
    CommitCannotDeployYet,
    CommitInvalid,
    DeployCommitDecision,
    NoDeployDecision,
    RetryableFailure,
    SyncOptions,
    SyncResult,
    decide_sync_action,
    find_running_deploy,
    find_unrecorded_deploy_of_previous_leader,
    format_error_with_hint,
    last_deployed_or_failed_commit,
    make_source_status_command,
    make_sync_result_command,
    needs_redeploy_to_rebuild_lost_image,
    next_poll_delay_s,
    sync_result_from_error,
)
from reconciler.git.sources.tag_poller import TagPoller
from reconciler.git.ssh_keys import normalize_private_key
from reconciler.git.tag_selection import resolve_followed_ref
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.changes import list_rollbacks_replaced_by_next_commit
from reconciler.plan.releases.history import list_sources_of_deploy
from reconciler.plan.releases.next_commit import list_source_corrections
from reconciler.plan.releases.next_step import hint_for_held_source
from reconciler.plan.releases.status import find_live_commit
from reconciler.util.containment import retry_contained

log = structlog.get_logger()


DIRECTORY_URL_PREFIX = "dir:///"
WATCH_DEBOUNCE_MS, WATCH_RETRY_DELAY_S = 200, 5.0
"""Editors save a file in several steps, and the watched directory may not exist yet."""
MIN_REQUESTED_POLL_INTERVAL_S = 1.0
"""The minimum time between polls that webhooks trigger, so that replaying a webhook costs no more
than a short poll interval.
"""
REPAIR_RETRY_DELAY_S = 60.0
"""The time between attempts to rebuild a lost image while a newer commit is gated."""
PENDING_SYNC_FORMAT = 8


ListCommitsCallback = Callable[
    [GitLocation, str, str, str, GitCredentials | None],
    Awaitable[CommitHistory | RepositoryUnreachable],
]
"""The signature of `RepositoryPoller.list_commits_between`."""


class ReadCommitCallback(Protocol):
    """A callback that reads one commit, such as `RepositoryPoller.read_commit`."""

    async def __call__(
        self,
        location: GitLocation,
        branch: str,
        path: str,
        commit: str = "",
        *,
        credentials: GitCredentials | None = None,
        deadline_s: float = 60.0,
        rules: ReadRules = NO_RULES,
    ) -> PollResult:
        """Read a commit, or the head of any branch."""
        ...


class PollBranchCallback(Protocol):
    """A callback that polls a branch, such as `RepositoryPoller.poll`."""

    async def __call__(
        self,
        location: GitLocation,
        branch: str,
        path: str,
        last: str,
        *,
        credentials: GitCredentials | None = None,
        deadline_s: float = 60.0,
        rules: ReadRules = NO_RULES,
    ) -> PollResult:
        """Read the head of the branch, unless it is still the commit `last`."""
        ...


DeployCommit = Callable[[Source, CommitManifests, SyncOptions], Awaitable[SyncResult]]
"""A callback that applies a commit as one deploy and prunes the source's other services, such as
`CommitDeployer`.

It is cancelled if leadership is lost or the source is removed. Its deploy must then continue, and
the next leader finds it in the log. Without `SyncOptions.allow_empty`, it returns
`WouldRemoveAllServices` instead of removing everything.
"""


class _SourcePollState:
    """The leader's in-memory state for one source. Losing it costs only one more read."""

    def __init__(self, gatekeeper: ReleaseGateEvaluator) -> None:
        self.gatekeeper = gatekeeper
        self.next_repair_at = 0.0  # when a lost image may next be rebuilt behind closed gates
        self.repair_problem = ""  # why the running commit could not be deployed again
        self.settled_head = ""
        self.retry_commit: CommitManifests | None = None
        self.retry_at = 0.0
        self.failed_attempts = 0
        self.failed_polls = 0
        self.replaced_builds = 0  # builds in a row that a newer commit has replaced
        self.retry_after_s = 0.0
        self.wake = asyncio.Event()
        self.sync_options = SyncOptions()
        self.no_cache_pending = False  # --no-cache was requested, and its deploy has not run yet
        self.next_poll_ms = 0
        self.suspended = False
        self.requested_poll_timer: asyncio.TimerHandle | None = None
        self.last_requested_poll_at = float("-inf")


class SourceController:
    """Polls every source and deploys its commits.

    Call `run` only on the leader, and the other methods while it runs. `chance` returns random
    numbers in [0, 1) for poll jitter.
    """

    def __init__(
        self,
        ledger: Ledger,
        poll_branch: PollBranchCallback,
        deploy_commit: DeployCommit,
        read_secret: ReadSecret,
        *,
        chance: Callable[[], float] = random.random,
        gate_readers: ReleaseGateDependencies | None = None,
        tag_poller: TagPoller | None = None,
        parse_manifests: ParseManifests | None = None,
    ) -> None:
        self._ledger = ledger
        self._poll_branch = poll_branch
        self._deploy_commit = deploy_commit
        self._read_secret = read_secret
        self._random = chance
        self._gate_readers = gate_readers
        self._tag_poller = tag_poller
        self._moves = (
            WorkloadMoveCoordinator(ledger, self._poll, parse_manifests, self.request_poll)
            if parse_manifests
            else None
        )
        self._poll_states: dict[str, _SourcePollState] = {}
        self.image_update_status: dict[str, str] = {}
        """The latest result of automatic image updates, by source (`image_tag_updates.py`)."""
        self.forge_problems: dict[str, str] = {}
        """The error that prevents a commit status from reaching the forge, by source
        (`commit_status_reporter.py`).
        """

    async def run(self) -> None:
        """Run one task per source until cancelled, starting and stopping tasks as
        sources change.
        """
        tasks: dict[str, tuple[tuple[str, ...], asyncio.Task[None]]] = {}
        sources: object = None
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    state = self._ledger.state
                    if state.sources is not sources:
                        sources = state.sources
                        desired = {name: _source_identity(s) for name, s in state.sources.items()}
                    for name in [n for n, (i, _) in tasks.items() if desired.get(n) != i]:
                        tasks.pop(name)[1].cancel()
                        self._poll_states.pop(name, None)
                    for name in sorted(desired.keys() - tasks.keys()):
                        poll_state = self._poll_states[name] = self._create_poll_state()
                        work = retry_contained(
                            "source", name, partial(self._run_source_loop, name, poll_state)
                        )
                        url = state.sources[name].url
                        if url.startswith(DIRECTORY_URL_PREFIX):
                            work = self._run_with_directory_watch(
                                name, url.removeprefix("dir://"), work
                            )
                        task = group.create_task(work, name=f"git-{name}")
                        tasks[name] = (desired[name], task)
                    await self._wait_for_state_change(state)
        finally:
            self._poll_states.clear()

    def _create_poll_state(self) -> _SourcePollState:
        return _SourcePollState(
            ReleaseGateEvaluator(self._ledger, self._gate_readers, self._locate, self._read_secret)
        )

    def _locate(self, source: Source) -> tuple[GitLocation, GitCredentials | None]:
        location = parse_location(source.url)
        return location, load_source_credentials(source, location, self._read_secret)

    # frozen, so shared safely
    def sync_now(self, name: str, options: SyncOptions = SyncOptions()) -> None:  # noqa: B008
        """Poll a source now, or right after the current poll.

        Raises NotFound for an unknown source, and Conflict for a suspended one.
        """
        if self._get_source(name).is_suspended:
            raise Conflict(
                f"source {name} is suspended", hint=f"resume it with: mill git resume {name}"
            )
        if self._get_source(name).hold is not None and options.requires_redeploy:
            raise Conflict(
                f"source {name} is held after a rollback",
                hint=hint_for_held_source(self._ledger.state, self._get_source(name)),
            )
        poll_state = self._poll_states.get(name)
        if poll_state is None:
            return  # the source was just added, and will be polled at once anyway
        poll_state.sync_options |= options
        poll_state.retry_at = poll_state.next_repair_at = 0.0
        poll_state.gatekeeper.expire_cached_ci_checks()
        if needs_redeploy_to_rebuild_lost_image(self._ledger.state, self._get_source(name)):
            poll_state.settled_head = ""
        poll_state.wake.set()

    def request_poll(self, name: str) -> None:
        """Schedule a poll soon, for example after a push webhook.

        Requests are coalesced: one poll follows the current one, and two are at least
        MIN_REQUESTED_POLL_INTERVAL_S apart.
        """
        poll_state = self._poll_states.get(name)
        if poll_state is None or poll_state.requested_poll_timer is not None:
            return
        loop = asyncio.get_running_loop()
        poll_state.requested_poll_timer = loop.call_at(
            poll_state.last_requested_poll_at + MIN_REQUESTED_POLL_INTERVAL_S,
            self._trigger_requested_poll,
            poll_state,
        )

    def _trigger_requested_poll(self, poll_state: _SourcePollState) -> None:
        poll_state.requested_poll_timer, poll_state.last_requested_poll_at = (
            None,
            asyncio.get_running_loop().time(),
        )
        poll_state.wake.set()

    async def suspend(self, name: str, by: str = "", reason: str = "") -> None:
        """Stop polling a source until `resume`. A running deploy continues. Raises NotFound for an
        unknown source.
        """
        source = self._get_source(name)
        poll_state = self._poll_states.get(name, self._create_poll_state())
        # From here on, a poll in progress starts no deploy.
        poll_state.suspended = True
        try:
            # The end of a restore resumes a source that only its status calls suspended.
            if self._stores_suspensions():
                if source.suspension is None:
                    await self._ledger.propose_command(SuspendSource(name, by, reason))
            elif (source.status, source.reason) != ("suspended", reason):
                await self._ledger.propose_command(
                    RecordSourcePoll(name=name, status="suspended", reason=reason)
                )
        finally:
            poll_state.suspended = False

    async def resume(self, name: str, by: str = "") -> None:
        """Let a paused git source deploy again, and poll it now. Raises NotFound for an unknown
        source.

        This ends a suspension if there is one, and otherwise the hold that follows a rollback. A
        restore suspends every source, and resuming after it must not undo a rollback.
        """
        source, poll_state = self._get_source(name), self._poll_states.get(name)
        if source.is_suspended:
            await self._ledger.propose_command(
                EndSourceSuspension(name, by)
                if self._stores_suspensions()
                else RecordSourcePoll(name=name, status="waiting")
            )
        elif source.hold is not None:
            await self._ledger.propose_command(ReleaseSourceHold(name))
            if poll_state is not None:
                poll_state.sync_options |= SyncOptions(discards=source.hold.services)
        if poll_state is not None:
            poll_state.settled_head = ""  # so that the next poll recomputes the status
            poll_state.wake.set()

    def _is_suspended(self, source: Source) -> bool:
        poll_state = self._poll_states.get(source.name)
        return source.is_suspended or (poll_state is not None and poll_state.suspended)

    def _stores_suspensions(self) -> bool:
        """Return False while an older node knows a suspension only as a status."""
        return self._ledger.state.all_nodes_support_format(SOURCE_STATE_FORMAT)

    def _get_source(self, name: str) -> Source:
        source = self._ledger.state.sources.get(name)
        if source is None:
            raise NotFound(f"source {name} not found", hint="list them with: mill git list")
        return source

    def next_poll_time_ms(self, name: str) -> int | None:
        """Return the time of the source's next poll in ms since the epoch, or None if it is
        unknown.
        """
        poll_state = self._poll_states.get(name)
        return poll_state.next_poll_ms or None if poll_state else None

    async def list_commits_since_applied(
        self, name: str, commit: str, reader: ListCommitsCallback
    ) -> CommitHistory | RepositoryUnreachable:
        """Describe the commits that deploying `commit` would add to a source's running commit."""
        source = self._get_source(name)
        location = parse_location(source.url)
        credentials = load_source_credentials(source, location, self._read_secret)
        live = find_live_commit(self._ledger.state, source)
        return await reader(location, source.branch, live, commit, credentials)

    async def read_commit(
        self,
        name: str,
        branch: str,
        commit: str,
        reader: ReadCommitCallback,
        rules: ReadRules = NO_RULES,
    ) -> CommitManifests:
        """Read a commit, or the head of any branch, from a source's repository. Raises NotFound,
        Unprocessable or Unavailable on failure.
        """
        source = self._get_source(name)
        location = parse_location(source.url)
        credentials = load_source_credentials(source, location, self._read_secret)
        if source.tags and not branch:
            tag = None
            if self._tag_poller and not commit:  # a tag may have been pushed since the last poll
                tag = await self._tag_poller.find_next_tag(source, location, credentials)
            branch, commit = (
                (TAG_REF_PREFIX + tag.name, tag.commit)
                if tag
                else resolve_followed_ref(source, commit)
            )
        poll_result = await reader(
            location,
            branch or source.branch,
            source.path,
            commit,
            credentials=credentials,
            rules=msgspec.structs.replace(rules, variables=dict(source.variables)),
        )
        match poll_result:
            case CommitManifests():
                return poll_result
            case BranchOrPathMissing(reason):
                raise NotFound(reason)
            case CommitRejected(reason):
                raise Unprocessable(reason)
            case RepositoryUnreachable(reason):
                raise Unavailable(reason)
            case BranchUnchanged():
                raise AssertionError(
                    "internal error: reading a new commit reported an unchanged branch"
                )
            case _:
                assert_never(poll_result)

    async def _wait_for_state_change(self, previous: State) -> None:
        """Wait for the state to change, then wake the sources that the change may unblock."""
        state = await self._ledger.wait_for_change(previous)
        running = {deploy.id for deploy in state.running_deploys()}
        finished = [deploy for deploy in previous.running_deploys() if deploy.id not in running]
        to_correct = {
            source
            for deploy in finished
            for changed in (deploy.id, deploy.reverts)
            if changed in state.deploys
            for source in list_sources_of_deploy(state.deploys[changed])
        }
        if state.all_nodes_support_format(SOURCE_STATE_FORMAT) and (
            not previous.all_nodes_support_format(SOURCE_STATE_FORMAT)
        ):
            to_correct.update(state.sources)
        # States share their unchanged parts; a false positive costs one poll.
        secrets = state.secrets is not previous.secrets
        pushed = state.repositories is not previous.repositories
        may_affect_gates = state.sources is not previous.sources or (
            state.deploys is not previous.deploys
        )
        for name, poll_state in sorted(self._poll_states.items()):
            if (
                may_affect_gates
                and name in state.sources
                and poll_state.gatekeeper.have_inputs_changed(state, state.sources[name])
            ):
                poll_state.retry_at = 0.0
                poll_state.wake.set()
            if state.restore is not previous.restore:  # its end resumes the sources
                poll_state.wake.set()
            if (
                name in to_correct
                and name in state.sources
                and list_source_corrections(state, state.sources[name])
            ):
                poll_state.wake.set()
            if pushed and name in state.sources and hosted_repository_name(state.sources[name].url):
                poll_state.wake.set()
            if poll_state.retry_commit is not None and (
                finished or secrets or state.nodes is not previous.nodes
            ):
                poll_state.retry_at = 0.0
                poll_state.wake.set()
            elif secrets and poll_state.failed_polls:
                poll_state.wake.set()  # the credentials may have been fixed

    async def _run_with_directory_watch(
        self, name: str, directory: str, source_loop: Coroutine[None, None, None]
    ) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(source_loop)
            group.create_task(self._watch_directory(name, directory))

    async def _watch_directory(self, name: str, directory: str) -> None:
        """Request a poll whenever a file in a directory source changes.

        Regular polling continues.
        """
        from watchfiles import awatch

        while True:
            try:
                async for _ in awatch(directory, debounce=WATCH_DEBOUNCE_MS, step=50):
                    self.request_poll(name)
            except (
                OSError,
                RuntimeError,
            ) as error:  # the directory does not exist yet, or was removed
                log.info("folder_not_watched", source=name, reason=str(error))
            await asyncio.sleep(WATCH_RETRY_DELAY_S)

    async def _run_source_loop(self, name: str, poll_state: _SourcePollState) -> None:
        self._restore_pending_sync(name, poll_state)
        while True:
            poll_state.wake.clear()
            options, poll_state.sync_options = poll_state.sync_options, SyncOptions()
            if name in self._ledger.state.sources and self._ledger.is_leader:
                try:
                    source = await self._correct_stored_record(name, poll_state)
                    if not source.is_suspended:
                        await self._sync_once(source, poll_state, options)
                except MillError as error:
                    log.warning("source_not_recorded", source=name, reason=str(error))
                    poll_state.settled_head = ""
                except Exception as error:
                    log.exception("source_look_broke", source=name)
                    poll_state.settled_head, poll_state.failed_polls = (
                        "",
                        poll_state.failed_polls + 1,
                    )
                    await self._record_crash(name, error)
            await self._wait_for_next_poll(name, poll_state)

    async def _correct_stored_record(self, name: str, poll_state: _SourcePollState) -> Source:
        """Record what a rollback or an upgrade has changed for a source, and return the source."""
        for command in list_source_corrections(self._ledger.state, self._get_source(name)):
            await self._ledger.propose_command(command)
            poll_state.settled_head = ""
        return self._get_source(name)

    def _restore_pending_sync(self, name: str, poll_state: _SourcePollState) -> None:
        """Take over the options of a `mill git sync` that an earlier leader could not act on."""
        source = self._ledger.state.sources.get(name)
        if source is not None and (pending := source.pending_sync):
            poll_state.no_cache_pending = pending.no_cache
            poll_state.gatekeeper.store_user_confirmations(
                pending.commit, SyncOptions(forced=pending.retry, allow_empty=pending.allow_empty)
            )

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

    async def _wait_for_next_poll(self, name: str, poll_state: _SourcePollState) -> None:
        source = self._ledger.state.sources.get(name)
        poll_ms = source.poll_ms if source else 10_000
        wait_s = next_poll_delay_s(
            poll_ms, poll_state.failed_polls, self._random(), poll_state.retry_after_s
        )
        if source is not None and not poll_state.failed_polls:
            wait_s = min(wait_s, seconds_until_gates_may_open(source, self._ledger.clock.wall_ms()))
        poll_state.next_poll_ms = self._ledger.clock.wall_ms() + round(wait_s * 1000)
        try:
            # Not asyncio.wait_for: before Python 3.12 it drops a cancellation that coincides with
            # the wake-up, and a deposed leader would keep polling the source.
            async with asyncio.timeout(wait_s):
                await poll_state.wake.wait()
        except TimeoutError:
            return

    async def _sync_once(
        self, source: Source, poll_state: _SourcePollState, options: SyncOptions
    ) -> None:
        """Poll a source once and act on the result."""
        source = await self._finish_inherited_deploy(source, poll_state)
        if self._moves and await self._moves.review_pending_moves(source):
            source, poll_state.settled_head = self._get_source(source.name), ""
        poll_result = await self._poll_or_retry(source, poll_state, options)
        emptying_commit = self._moves and await self._moves.find_commit_that_removes_all_manifests(
            source, poll_result
        )
        poll_result = emptying_commit or poll_result
        # The poll took time, so decide on the current state.
        source = self._ledger.state.sources.get(source.name, source)
        if self._is_suspended(source):
            return
        await self._record_rewrite(source, poll_result)
        options |= poll_state.gatekeeper.pop_user_confirmations(poll_result)
        if poll_state.no_cache_pending:
            options |= SyncOptions(no_cache=True)
        poll_state.no_cache_pending = options.no_cache
        # Only the deployer knows whether every service moves, so it asks for --allow-empty instead.
        decision = decide_sync_action(
            self._ledger.state,
            source,
            poll_result,
            options | SyncOptions(allow_empty=emptying_commit is not None),
        )
        match decision:
            case NoDeployDecision(command, head):
                poll_state.settled_head = head
                poll_state.failed_polls = (
                    poll_state.failed_polls + 1
                    if isinstance(poll_result, RepositoryUnreachable)
                    else 0
                )
                poll_state.retry_after_s = (
                    poll_result.wait_s if isinstance(poll_result, RepositoryUnreachable) else 0.0
                )
                if poll_state.retry_commit is not None and poll_state.retry_commit.sha != head:
                    poll_state.retry_commit, poll_state.failed_attempts = None, 0
                if isinstance(poll_result, CommitManifests):
                    await self._record_pending_sync(
                        source.name, head, SyncOptions(no_cache=options.no_cache)
                    )
                await self._record(command)
            case DeployCommitDecision(commit):
                await self._record_pending_sync(source.name, commit.sha, options)
                verdict = await poll_state.gatekeeper.evaluate(source, commit)
                source = self._ledger.state.sources.get(source.name, source)
                if self._is_suspended(source):
                    return
                if verdict is None or verdict.is_open:
                    discards = list_rollbacks_replaced_by_next_commit(source)
                    result = await self._apply(
                        source, commit, poll_state, options | SyncOptions(discards=discards)
                    )
                    await self._keep_unused_options(source, commit, poll_state, options, result)
                else:
                    reason = describe_closed_gates(verdict)
                    await self._wait_at_gates(source, commit, reason, poll_state, options)
            case _:
                assert_never(decision)

    async def _keep_unused_options(
        self,
        source: Source,
        commit: CommitManifests,
        poll_state: _SourcePollState,
        options: SyncOptions,
        result: SyncResult,
    ) -> None:
        """Keep a user's options for the next attempt if this one could not use them."""
        if isinstance(result, CommitCannotDeployYet):
            poll_state.gatekeeper.store_user_confirmations(commit.sha, options)
        else:
            options = SyncOptions(no_cache=poll_state.no_cache_pending)
        await self._record_pending_sync(source.name, commit.sha, options)

    async def _wait_at_gates(
        self,
        source: Source,
        commit: CommitManifests,
        reason: str,
        poll_state: _SourcePollState,
        options: SyncOptions,
    ) -> None:
        """Record that a commit is gated, and keep it so that each poll evaluates its gates."""
        poll_state.settled_head, poll_state.retry_commit = commit.sha, commit
        poll_state.failed_polls = poll_state.failed_attempts = 0
        poll_state.retry_at = poll_state.retry_after_s = 0.0
        poll_state.gatekeeper.store_user_confirmations(commit.sha, options)
        if poll_state.repair_problem:
            reason += f"\ncannot deploy the running commit again: {poll_state.repair_problem}"
        await self._record(make_source_status_command(source, "gated", reason, head=commit.sha))
        await self._repair_applied_commit(source, poll_state, options)

    async def _repair_applied_commit(
        self, source: Source, poll_state: _SourcePollState, options: SyncOptions
    ) -> None:
        """Deploy the running commit again, to discard a hotfix, apply settings or replace an image.

        Without gates, the deploy of the newer commit would do that. A resumed source is different:
        its running commit is the one that was rolled back, so it waits for the newer one.
        """
        discards = tuple(name for name in options.discards if name not in source.resumed)
        now = asyncio.get_running_loop().time()
        has_new_settings = source.redeploy_index and not (source.history_changed or source.resumed)
        is_outdated = (
            now >= poll_state.next_repair_at
            and source.applied not in source.quarantined
            and (
                has_new_settings or needs_redeploy_to_rebuild_lost_image(self._ledger.state, source)
            )
        )
        if source.hold or not source.applied:
            return
        if not (options.discard_hotfix or discards or is_outdated):
            return
        poll_state.next_repair_at = now + REPAIR_RETRY_DELAY_S
        applied = await poll_state.gatekeeper.read_commit(source, source.applied)
        if not isinstance(applied, CommitManifests):
            log.warning("applied_commit_not_read", source=source.name, result=repr(applied))
            return
        no_cache_pending = poll_state.no_cache_pending  # it is meant for the newer commit
        await self._apply(
            source,
            applied,
            poll_state,
            SyncOptions(discard_hotfix=options.discard_hotfix, discards=discards),
        )
        current = self._ledger.state.sources.get(source.name, source)
        poll_state.repair_problem = "" if current.status == "synced" else current.reason
        poll_state.no_cache_pending = no_cache_pending
        poll_state.wake.set()  # to show the waiting commit again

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

    async def _finish_inherited_deploy(
        self, source: Source, poll_state: _SourcePollState
    ) -> Source:
        """Wait for a deploy that a previous leader started, and record its result."""
        state = self._ledger.state
        leftover = find_unrecorded_deploy_of_previous_leader(state, source)
        if isinstance(leftover, Deploy):
            async with self._polling_during_build(source.name, poll_state, None):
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

    async def _poll_or_retry(
        self, source: Source, poll_state: _SourcePollState, options: SyncOptions
    ) -> PollResult:
        # Trust the in-memory head only while the log agrees: a source that was removed and added
        # again starts from scratch.
        last = (
            poll_state.settled_head
            if poll_state.settled_head == source.head
            else last_deployed_or_failed_commit(source)
        )
        image_lost = needs_redeploy_to_rebuild_lost_image(self._ledger.state, source)
        if (
            options.requires_redeploy
            or (options.forced and last in source.quarantined)
            or (poll_state.no_cache_pending and poll_state.failed_polls)
            or (source.pending_sync and not poll_state.settled_head)
            or (options != SyncOptions() and (image_lost or last != source.applied))
            or (image_lost and not poll_state.settled_head and last not in source.quarantined)
        ):
            last = ""
        if source.gates is not None and (source.gates.after or source.gates.checks):
            poll_result = await poll_state.gatekeeper.select_commit(
                source, last, partial(self._poll, source), retry=options.forced
            )
        else:
            poll_result = await self._poll(source, last)
        retry = poll_state.retry_commit
        if (
            isinstance(poll_result, BranchUnchanged)
            and retry is not None
            and retry.sha == poll_result.sha
            and asyncio.get_running_loop().time() >= poll_state.retry_at
        ):
            return retry
        return poll_result

    async def _poll(self, source: Source, last: str) -> PollResult:
        """Read the head of the source's branch, unless it is still the commit `last`."""
        try:
            location = parse_location(source.url)
            credentials = load_source_credentials(source, location, self._read_secret)
        except MillError as error:
            return CommitRejected(format_error_with_hint(error))
        if source.history_changed:  # another branch or repository is not a force push
            source = msgspec.structs.replace(source, no_rewrites=False, head="")
        if source.tags:
            assert self._tag_poller is not None, "a controller for tag sources needs a tag poller"
            return await self._tag_poller.poll(source, location, credentials, last)
        return await self._poll_branch(
            location,
            source.branch,
            source.path,
            last,
            credentials=credentials,
            rules=ReadRules(
                since=source.applied if source.no_rewrites else source.head,
                linear=source.no_rewrites,
                signers=source.require_signed,
                variables=dict(source.variables),
            ),
        )

    @asynccontextmanager
    async def _polling_during_build(
        self, name: str, poll_state: _SourcePollState, files: Mapping[str, bytes] | None
    ) -> AsyncGenerator[None, None]:
        """Keep polling while the source's deploy builds. `files` are those of its commit."""
        replaced = poll_state.replaced_builds
        polling = asyncio.create_task(self._replace_outdated_build(name, poll_state, files))
        try:
            yield
        finally:
            polling.cancel()
            await asyncio.gather(polling, return_exceptions=True)
            if poll_state.replaced_builds == replaced:
                poll_state.replaced_builds = 0

    async def _replace_outdated_build(
        self, name: str, poll_state: _SourcePollState, files: Mapping[str, bytes] | None
    ) -> None:
        """Cancel the source's deploy if a newer commit arrives before its builds have finished."""
        await self._ledger.wait_until(
            lambda now: find_deploy_still_building_images(now, name) is not None
        )
        last = ""
        await asyncio.sleep(delay_before_superseding_build_s(poll_state.replaced_builds))
        try:
            while True:
                await self._wait_for_next_poll(name, poll_state)
                poll_state.wake.clear()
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
                    state, source, await self._poll(source, last or deploy.origin.commit)
                )
                if not isinstance(head, CommitManifests):
                    continue
                last, command = head.sha, make_supersede_deploy_command(deploy, files, head)
                if command is not None and find_deploy_still_building_images(
                    self._ledger.state, name
                ):
                    log.info("source_build_replaced", source=name, deploy=deploy.id, commit=last)
                    poll_state.replaced_builds += 1
                    await self._ledger.propose_command(command)
                    return
        except Exception:
            log.exception("source_look_broke", source=name)
        finally:
            # the main loop has yet to act on the wake-ups and commits seen here
            poll_state.wake.set()

    async def _apply(
        self,
        source: Source,
        commit: CommitManifests,
        poll_state: _SourcePollState,
        options: SyncOptions,
    ) -> SyncResult:
        log.info("source_applying", source=source.name, commit=commit.sha)
        poll_state.repair_problem = ""
        watch = asyncio.create_task(self._record_deploying(source.name, commit.sha))
        try:
            async with self._polling_during_build(source.name, poll_state, commit.files):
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
        poll_state.settled_head, poll_state.failed_polls = commit.sha, 0
        poll_state.no_cache_pending = options.no_cache and isinstance(
            result, CommitInvalid | CommitCannotDeployYet | RetryableFailure
        )
        poll_state.retry_commit = (
            commit
            if isinstance(result, CommitInvalid | CommitCannotDeployYet | RetryableFailure)
            else None
        )
        poll_state.failed_attempts = (
            poll_state.failed_attempts + 1
            if isinstance(result, CommitInvalid | RetryableFailure)
            else 0
        )
        # Polling for new commits continues as usual; only retries of this commit back off.
        wait_s = (
            next_poll_delay_s(source.poll_ms, poll_state.failed_attempts, self._random())
            if poll_state.failed_attempts
            else 0
        )
        poll_state.retry_at = asyncio.get_running_loop().time() + wait_s
        current = self._ledger.state.sources.get(source.name)
        if current is not None and current.redeploy_index == source.redeploy_index:
            await self._record(make_sync_result_command(current, commit.sha, result))
        return result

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
            or (self._is_suspended(source) and not self._stores_suspensions())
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
        await self._ledger.propose_command(command)
        log.info(
            "source_observed",
            source=command.name,
            status=command.status,
            reason=command.reason,
            head=command.head,
        )


def _source_identity(source: Source) -> tuple[str, ...]:
    """Return a source's settings without its sync status.

    A source that is changed, or added again with other settings, then starts from scratch.
    """
    settings = msgspec.structs.replace(
        source,
        status="waiting",
        reason="",
        since_ms=0,
        head="",
        applied="",
        quarantined=(),
        rewritten="",
        rewritten_ms=0,
        hold=None,
        resumed=(),
        redeploy_index=0,
        history_changed=False,
        moves=(),
        gates=None,
        gate_progress=GateApprovalsAndVerdict(),
        pending_sync=None,
        stage_traffic=(),
        seen_tags=(),
        suspension=None,
        kept_tasks=(),
    )
    return tuple(map(str, msgspec.structs.astuple(settings)))


# -- repository credentials ------------------------------------------------------------------------

ReadSecret = Callable[[str], str | None]
"""A callback that returns a secret's plaintext value by name, or None if it does not exist."""


def load_source_credentials(
    source: Source, location: GitLocation, read_secret: ReadSecret
) -> GitCredentials | None:
    """Return the credentials for a source's repository, or None if it needs none. Raises NotFound
    if its secret is missing.
    """
    if location.kind == "ssh":
        key = read_secret(source.secret_ref or deploy_key_secret_name(source.name))
        if key is None:
            raise NotFound(
                f"the source's key {source.secret_ref or deploy_key_secret_name(source.name)} does "
                "not exist",
                hint=f"generate a new key with: mill git set {source.name} --secret-ref ''",
            )
        return GitCredentials(
            private_key=normalize_private_key(key), known_hosts=source.known_hosts
        )
    if not source.secret_ref:
        return None
    value = read_secret(source.secret_ref)
    if value is None:
        raise NotFound(
            f"the source's secret {source.secret_ref} does not exist",
            hint=f"create it with: mill secret set {source.secret_ref}",
        )
    return parse_credentials(value, location)
