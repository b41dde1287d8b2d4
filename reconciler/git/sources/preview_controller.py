"""The leader's preview controller: poll each repository's branches, and create and remove previews.

The source controller (`source_controller.py`) deploys a preview's commits, as for any source.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import batched
from typing import TYPE_CHECKING

import structlog

from reconciler.errors import Conflict, MillError, Unavailable
from reconciler.fsm.apply_sources import (
    BRANCH_PREFIX,
    SHORT_COMMIT_CHARS,
    is_commit_preview_ref,
    is_pull_request_ref,
)
from reconciler.fsm.commands import BeginPreview
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.git.forges.waiting_preview_statuses import WaitingPreviewStatuses
from reconciler.git.reader.reader_messages import CommitManifests, RepositoryUnreachable
from reconciler.git.repository_url import GitCredentials, GitLocation, parse_location
from reconciler.git.sources.preview_decisions import (
    RefWithHeadCommit,
    filter_preview_refs,
    list_commits_waiting_for_place,
    list_outdated_previews,
    make_commit_preview_command,
    plan_previews,
    preview_ref_prefixes,
)
from reconciler.git.sources.source_controller import SourceController
from reconciler.git.sources.source_repositories import ReadSecret, load_source_credentials
from reconciler.git.sources.source_sync import StartCommitDeploy
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.preview_names import plan_volume_release
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.util.clock_jumps import settled_time_ms
from reconciler.util.containment import report_failure

if TYPE_CHECKING:
    from reconciler.git.reader.repository_poller import RepositoryPoller

log = structlog.get_logger()

REMOVAL_RETRY_INTERVAL_S = 10.0
MAX_COMMITS_PER_TIME_QUERY = 2_000
"""The number of commits whose timestamps are fetched in one request."""


class _BranchPollState:
    """The in-memory state of one source's branches. Losing it costs only one more request."""

    def __init__(self) -> None:
        self.next_poll_at = 0.0
        self.failed_polls = 0
        self.commit_times_ms: dict[str, int] = {}
        self.waiting_refs: tuple[str, ...] = ()
        self.waiting_statuses = WaitingPreviewStatuses()
        self.last_error = ""


class PreviewController:
    """Creates and removes previews as branches appear and disappear.

    `remove_preview` removes a preview and everything that it owns, which may take as long as a
    deploy. `previews_to_evict` returns the previews whose capacity is needed; they are created
    again once there is capacity. `start_deploy` deploys a commit.
    """

    def __init__(
        self,
        ledger: Ledger,
        poller: RepositoryPoller,
        sources: SourceController,
        read_secret: ReadSecret,
        remove_preview: Callable[[str], Awaitable[None]],
        previews_to_evict: Callable[[State], Iterable[str]],
        start_deploy: StartCommitDeploy,
    ) -> None:
        self._ledger = ledger
        self._poller = poller
        self._sources = sources
        self._read_secret = read_secret
        self._remove_preview = remove_preview
        self._previews_to_evict = previews_to_evict
        self._start_deploy = start_deploy
        self._commit_previews: set[str] = set()
        self._poll_states: dict[str, _BranchPollState] = {}
        self._removal_tasks: dict[str, asyncio.Task[None]] = {}
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Poll branches and reconcile previews until cancelled."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                self._wake.clear()
                state = self._ledger.state
                for name in self._poll_states.keys() - state.previews.keys():
                    del self._poll_states[name]
                for name in sorted(state.previews):
                    self._poll_states.setdefault(name, _BranchPollState())
                due = [
                    n
                    for n, poll_state in sorted(self._poll_states.items())
                    if poll_state.next_poll_at <= loop.time()
                ]
                await asyncio.gather(*(self._poll_source(group, name) for name in due))
                for name, preview in sorted(self._ledger.state.preview_sources.items()):
                    if preview.parent_source not in self._ledger.state.previews or (
                        is_commit_preview_ref(preview.ref) and name not in self._commit_previews
                    ):
                        self._start_removal(group, name)
                for name in self._previews_to_evict(self._ledger.state):
                    self._start_removal(group, name)
                await self._wait_for_next_poll(state)

    def request_poll(self, source: str) -> None:
        """Poll a source's branches now, after a push or a user's decision about a preview."""
        if source in self._poll_states:
            self._poll_states[source].next_poll_at = 0.0
            self._wake.set()

    async def create_commit_preview(
        self, source: Source, commit: CommitManifests
    ) -> tuple[str, str]:
        """Create a temporary preview of one commit, and return its name and deploy id.

        The preview is removed when it is released or the leader changes. The call first waits for
        released previews to be removed, to free their capacity.
        """
        await self._ledger.wait_until(
            lambda now: (
                not any(
                    is_commit_preview_ref(preview.ref) and name not in self._commit_previews
                    for name, preview in now.preview_sources.items()
                )
            )
        )
        command = make_commit_preview_command(source, commit.sha)
        name = command.source.name
        if name in self._commit_previews:
            raise Conflict(
                f"commit {commit.sha[:SHORT_COMMIT_CHARS]} of {source.name} already has a "
                "temporary preview",
                hint="wait until the command that created it has finished",
            )
        self._commit_previews.add(name)
        try:
            await self._ledger.propose_command(command)
            return name, await self._start_deploy(command.source, commit, SyncOptions())
        except BaseException:
            self.mark_commit_preview_for_removal(name)
            raise

    def mark_commit_preview_for_removal(self, name: str) -> None:
        """Mark a temporary preview as unused, so that it is removed."""
        self._commit_previews.discard(name)
        self._wake.set()

    def get_waiting_branches_and_error(self, source: str) -> tuple[tuple[str, ...], str]:
        """Return a source's branches that are waiting for a preview because of the preview limit,
        and the last poll's error or "".
        """
        poll_state = self._poll_states.get(source, _BranchPollState())
        return poll_state.waiting_refs, poll_state.last_error

    async def resolve_refs(self, source: Source, refs: Sequence[str]) -> Mapping[str, str]:
        """Return the commits of those `refs` that exist. Raises Unavailable if the repository is
        unreachable.
        """
        location = parse_location(source.url)
        result = await self._poller.list_refs(
            location, refs, credentials=load_source_credentials(source, location, self._read_secret)
        )
        if isinstance(result, RepositoryUnreachable):
            raise Unavailable(result.reason)
        return {ref: result.commits[ref] for ref in refs if ref in result.commits}

    async def _wait_for_next_poll(self, seen: State) -> None:
        """Wait until a source is due for a poll or the preview settings change."""
        due_s = min(
            (poll_state.next_poll_at for poll_state in self._poll_states.values()),
            default=float("inf"),
        )
        if any(
            preview.parent_source not in seen.previews for preview in seen.preview_sources.values()
        ):
            # No source is polled for these, so nothing else would retry a removal that failed.
            due_s = min(due_s, asyncio.get_running_loop().time() + REMOVAL_RETRY_INTERVAL_S)
        wait_s = due_s - asyncio.get_running_loop().time()

        async def changed() -> None:
            await self._ledger.wait_until(lambda now: now.previews is not seen.previews)
            for poll_state in self._poll_states.values():
                poll_state.next_poll_at = 0.0
            self._wake.set()

        watch = asyncio.create_task(changed())
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if due_s == float("inf") else max(wait_s, 0)):
                    await self._wake.wait()
        finally:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)

    async def _poll_source(self, group: asyncio.TaskGroup, name: str) -> None:
        """Poll one source's branches and schedule its next poll. Its errors do not affect other
        sources.
        """
        poll_state = self._poll_states[name]
        source = self._ledger.state.sources.get(name)
        retry_after_s = 0.0
        try:
            if release := plan_volume_release(self._ledger.state):
                await self._ledger.propose_command(release)
            if source is not None and not source.is_suspended:
                retry_after_s = await self._reconcile_previews(group, source, poll_state)
        except MillError as error:
            poll_state.failed_polls, poll_state.last_error = poll_state.failed_polls + 1, str(error)
            log.warning("previews_not_followed", source=name, reason=str(error))
        except Exception as error:
            poll_state.failed_polls += 1
            log.exception("previews_broke", source=name)
            report_failure("source", name, error)
        poll_state.next_poll_at = self._sources.schedule.next_poll_at(
            source, poll_state.failed_polls, retry_after_s
        )

    async def _reconcile_previews(
        self, group: asyncio.TaskGroup, source: Source, poll_state: _BranchPollState
    ) -> float:
        """List a source's refs, then create and remove previews to match. Return the server's retry
        delay in seconds.
        """
        location = parse_location(source.url)
        credentials = load_source_credentials(source, location, self._read_secret)
        prefixes = preview_ref_prefixes(self._ledger.state.previews[source.name])
        result = await self._poller.list_refs(
            location,
            [*prefixes, BRANCH_PREFIX + source.branch],
            credentials=credentials,
        )
        if isinstance(result, RepositoryUnreachable):
            poll_state.failed_polls, poll_state.last_error = (
                poll_state.failed_polls + 1,
                result.reason,
            )
            return result.wait_s
        previews = self._ledger.state.previews.get(source.name)
        if previews is None:
            return 0.0
        refs = filter_preview_refs(source, previews, result.commits)
        await self._fetch_commit_times(poll_state, refs, location, credentials)
        state = self._ledger.state
        now_ms = self._ledger.clock.wall_ms()
        tips = [
            RefWithHeadCommit(
                ref, commit, min(poll_state.commit_times_ms.get(commit, now_ms), now_ms)
            )
            for ref, commit in refs.items()
        ]
        changes = plan_previews(source, previews, tips, state, settled_time_ms(now_ms))
        poll_state.waiting_refs = changes.waiting
        poll_state.failed_polls = 0
        poll_state.last_error = ""
        if source.forge_kind and (token := self._read_secret(source.forge_secret)):
            waiting = list_commits_waiting_for_place(
                state, source, previews, changes.waiting, result.commits
            )
            poll_state.waiting_statuses.update(group, source, token, waiting)
        for name in changes.to_remove:
            self._start_removal(group, name)
        for preview_source, preview in changes.to_create:
            await self._ledger.propose_command(BeginPreview(preview_source, preview))
        for name in list_outdated_previews(state, source.name, refs):
            self._sources.request_poll(name)
        return 0.0

    async def _fetch_commit_times(
        self,
        poll_state: _BranchPollState,
        refs: Mapping[str, str],
        location: GitLocation,
        credentials: GitCredentials | None,
    ) -> None:
        """Fetch and cache the timestamps of new commits. A commit without one counts as new. Raises
        Unavailable if the repository is unreachable.
        """
        commits = {commit for ref, commit in refs.items() if not is_pull_request_ref(ref)}
        poll_state.commit_times_ms = {
            sha: time_ms for sha, time_ms in poll_state.commit_times_ms.items() if sha in commits
        }
        new = sorted(commits - poll_state.commit_times_ms.keys())
        now_ms = self._ledger.clock.wall_ms()
        for batch in batched(new, MAX_COMMITS_PER_TIME_QUERY, strict=False):
            result = await self._poller.read_commit_times(location, batch, credentials=credentials)
            if isinstance(result, RepositoryUnreachable):
                # Treating old branches as new would be worse.
                raise Unavailable(result.reason)
            poll_state.commit_times_ms |= {sha: result.made_ms.get(sha, now_ms) for sha in batch}

    def _start_removal(self, group: asyncio.TaskGroup, name: str) -> None:
        """Remove a preview in the background, because its containers take time to stop."""
        if name not in self._removal_tasks:
            task = group.create_task(self._run_removal(name), name=f"preview-{name}")
            self._removal_tasks[name] = task
            task.add_done_callback(lambda _: self._removal_tasks.pop(name, None))

    async def _run_removal(self, name: str) -> None:
        try:
            await self._remove_preview(name)
        except MillError as error:  # the next poll retries
            log.info("preview_not_ended", preview=name, reason=str(error))
        except Exception as error:
            log.exception("preview_end_broke", preview=name)
            report_failure("preview", name, error)
