"""Deploy a commit: start one deploy, then read its outcome from the log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from reconciler.errors import Conflict, Malformed, MillError, NotFound, Unprocessable
from reconciler.fsm.state_records import Deploy, Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.sync_decisions import (
    CommitCannotDeployYet,
    CommitDeployed,
    CommitInvalid,
    CommitPreviouslyRolledBack,
    CommitRolledBack,
    HeldByHotfix,
    RetryableFailure,
    SyncOptions,
    SyncResult,
    WouldDiscardHotfix,
    WouldRemoveAllServices,
    format_error_with_hint,
    services_owned_by_source,
)
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.ledger.replicated_state import Ledger

StartCommitDeploy = Callable[[Source, CommitManifests, SyncOptions], Awaitable[str]]
"""A callback that admits a commit as one deploy, pruning the source's other services, and returns
the deploy's id.

Its exception determines the result: `CommitNeedsConfirmationError` carries one,
`InvalidManifestError` and other 4xx errors reject the commit, `Conflict` makes it wait, and
anything else is retried.
"""


class CommitNeedsConfirmationError(MillError):
    """The commit needs a user's confirmation. `result` is the result to record."""

    problem_type = "declined"

    def __init__(
        self, result: CommitPreviouslyRolledBack | WouldDiscardHotfix | HeldByHotfix
    ) -> None:
        super().__init__(result.reason)
        self.result = result


CountServices = Callable[[Mapping[str, bytes], Mapping[str, str]], Awaitable[int | None]]
"""A callback that counts the services in manifests, given their variables. It returns None if they
are invalid.
"""


class CommitDeployer:
    """Deploys a commit for the source controller. If the call is cancelled, a started deploy keeps
    running.
    """

    def __init__(
        self, ledger: Ledger, start_deploy: StartCommitDeploy, count_services: CountServices
    ) -> None:
        self._ledger = ledger
        self._start_deploy = start_deploy
        self._count_services = count_services

    async def __call__(
        self, source: Source, commit: CommitManifests, options: SyncOptions
    ) -> SyncResult:
        """Start the deploy and wait for it to finish. The deploy's own timeouts limit the wait."""
        try:
            if (
                not options.allow_empty
                and services_owned_by_source(self._ledger.state, source.name)
                and await self._count_services(commit.files, dict(source.variables)) == 0
            ):
                return WouldRemoveAllServices("its manifests define no service")
            deploy = await self._start_deploy(source, commit, options)
        except MillError as error:
            return sync_result_from_error(error)
        state = await self._ledger.wait_until(
            lambda s: deploy not in s.deploys or s.deploys[deploy].is_finished
        )
        return sync_result_from_deploy(state.deploys.get(deploy), deploy)


def sync_result_from_deploy(deploy: Deploy | None, name: str) -> SyncResult:
    """Convert a finished deploy's outcome into the result for its commit."""
    if deploy is None:
        return RetryableFailure(f"deploy {name} is no longer in the history")
    reason = deploy.failure.reason if deploy.failure else ""
    if deploy.reverted_by:
        return CommitRolledBack(deploy.reverted_by, reason)
    if deploy.outcome == "deployed":
        return CommitDeployed(name)
    if deploy.failure and deploy.failure.is_held_by_hotfix:
        return HeldByHotfix.from_deploy(deploy, reason)
    if deploy.failure and deploy.failure.has_external_cause:
        return RetryableFailure(reason)
    return CommitRolledBack(name, reason or deploy.outcome.replace("_", " "))


def sync_result_from_error(error: MillError) -> SyncResult:
    """Convert an admission error into a sync result: a conflict may clear, an invalid manifest will
    not.
    """
    if isinstance(error, CommitNeedsConfirmationError):
        return error.result
    if isinstance(error, InvalidManifestError):
        lines = [
            f"{p.location}: {p.message}" + (f"; {p.hint}" if p.hint else "") for p in error.problems
        ]
        more = [f"and {error.omitted} more"] if error.omitted else []
        return CommitInvalid("\n".join(lines + more))
    if error.status == Conflict.status:
        return CommitCannotDeployYet(format_error_with_hint(error))
    if isinstance(error, Unprocessable | Malformed | NotFound) or error.status == 403:
        return CommitInvalid(format_error_with_hint(error))
    return RetryableFailure(format_error_with_hint(error))
