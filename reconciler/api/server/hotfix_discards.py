"""Choose the commit that replaces a discarded hotfix, and start its deploy."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.api.server.commit_plans import build_commit_request
from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.preview_removal import PreviewsInTheWayError
from reconciler.fsm.state_records import Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.source_recorder import get_source
from reconciler.git.sources.source_repositories import ReadCommitCallback
from reconciler.git.sources.source_requests import SourceRequests
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.hotfixes import list_hotfixed_workloads
from reconciler.plan.releases.next_step import is_head_rolled_back
from reconciler.plan.releases.obstacle_effects import (
    VersionAlreadyRolledBackError,
    list_obstacles_of_error,
)
from reconciler.plan.releases.running_deploys import describe_wait
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.releases.sync_requests import SyncOptions, find_sync_options


class ChosenDiscard(NamedTuple):
    """The commit that replaces a hotfix. `obstacle` says why the head was not chosen, or is ""."""

    commit: CommitManifests
    obstacle: str = ""
    deploy: str = ""


class HotfixDiscard(msgspec.Struct, frozen=True):
    """A request to discard the manual changes of the source `name` that `options` select."""

    ledger: Ledger
    admission: DeployAdmission
    requests: SourceRequests
    reader: ReadCommitCallback
    name: str
    options: SyncOptions

    @property
    def _source(self) -> Source:
        return get_source(self.ledger.state, self.name)

    @property
    def _live(self) -> str:
        return find_live_commit(self.ledger.state, self._source)

    async def run(self, expected: str, *, is_dry_run: bool) -> ChosenDiscard:
        """Choose the commit and, unless this is a dry run, start its deploy.

        Raises Conflict if the deploy cannot start, or if `expected` names another commit.
        """
        self.requests.check_may_sync(self.name, self.options)
        sync = self.requests.get_sync(self.name)
        hotfixes = self._identify_hotfixes()
        try:
            if is_dry_run:
                return await self._choose(is_dry_run=True)
            async with sync.pause_polls():
                chosen = await self._choose(is_dry_run=False)
                self.requests.check_may_sync(self.name, self.options)
                self._check_no_other_hotfix(hotfixes)
                if expected not in ("", chosen.commit.sha):
                    reason = f"{chosen.commit.sha[:7]} would now run instead of {expected[:7]}"
                    raise Conflict(reason, hint="review that commit, and discard again")
                options = self._get_options(chosen.commit)
                return chosen._replace(deploy=await sync.start_deploy(chosen.commit, options))
        except MillError as error:
            if not self.ledger.is_leader:
                raise  # the deploy may have started
            hint = error.hint or f"fix that, or see: mill git rollback {self.name} --dry-run"
            if isinstance(error, VersionAlreadyRolledBackError):
                command = f"mill git sync {self.name} --retry --discard-hotfix"
                hint = f"commit a fix, or retry and discard all manual changes with: {command}"
            raise Conflict(f"cannot discard the hotfix: {error.what}", hint=hint) from error

    def _check_no_other_hotfix(self, seen: set[str]) -> None:
        """Raise Conflict if a hotfix that is not in `seen` is live or being deployed."""
        state = self.ledger.state
        if self._identify_hotfixes() - seen:
            raise Conflict("another hotfix has been deployed", hint="see: mill hotfix list")
        for deploy in state.running_deploys():
            if not deploy.committed and any(item.source == self.name for item in deploy.hotfixes):
                reason = describe_wait(state, deploy.id, "another hotfix is being deployed")
                raise Conflict(reason, hint="once it has ended, see: mill hotfix list")

    def _identify_hotfixes(self) -> set[str]:
        return {item.deploy.id for item in list_hotfixed_workloads(self.ledger.state, self.name)}

    def _get_options(self, commit: CommitManifests) -> SyncOptions:
        """Return a commit's sync options. A pending resume does not apply to the live commit."""
        source = self._source
        if commit.sha == self._live:
            return self.options
        forced = find_sync_options(source, commit.sha).forced
        return replace(self.options, forced=forced, rollbacks=source.resumed)

    async def _choose(self, *, is_dry_run: bool) -> ChosenDiscard:
        """Return the commit that the source may deploy next, or else its live commit."""
        sync = self.requests.get_sync(self.name)
        try:
            commit = await sync.read_deployable_commit(self.options, is_dry_run=is_dry_run)
            if commit.sha != self._live:
                self._check_earlier_attempts(commit.sha)
            await self._check_plan(commit)
        except MillError as error:
            # After a temporary error, the head may have the fix that the live commit lacks.
            if not self._live or list_obstacles_of_error(error)[0].kind == "outage":
                raise
            commit = await self.requests.read_commit(self.name, "", self._live, self.reader)
            await self._check_plan(commit)
            return ChosenDiscard(commit, error.what)
        if self._source.gates and await self.requests.find_head(self.name) != commit.sha:
            return ChosenDiscard(commit, "the head has not passed the gates")
        return ChosenDiscard(commit)

    def _check_earlier_attempts(self, commit: str) -> None:
        state = self.ledger.state
        if is_head_rolled_back(state, replace(self._source, head=commit)):
            raise Conflict(f"{commit[:7]} was rolled back")
        last = find_last_git_deploy(state, self.name, commit)
        if last and last.failure and not last.failure.cancelled and not self._source.resumed:
            raise Conflict(f"{commit[:7]} failed in {last.id}: {last.failure.reason}")

    async def _check_plan(self, commit: CommitManifests) -> None:
        """Raise MillError if a commit would be refused or held, or would undo a rollback."""
        state = self.ledger.state
        if self.name in state.preview_sources:
            return  # previews have their own admission checks
        options = self._get_options(commit)
        request = build_commit_request(self._source, commit, options)
        short = commit.sha[:7]
        with contextlib.suppress(PreviewsInTheWayError):  # the deploy removes those previews
            await self.admission.admit(state, request)
        plan = await self.admission.plan(request)
        for obstacle in plan.obstacles or ():
            if obstacle.kind == "hotfix":  # admission would wait for the build
                raise Conflict(f"{short} would undo the hotfix of {', '.join(obstacle.workloads)}")
        for part in plan.rolled_back or ():
            if not options.discard_hotfix and not options.rollbacks:
                raise Conflict(
                    f"{short} has the version of {part.name} that {part.deploy} rolled back",
                    hint="revert the commit, or push a fix",
                )
