"""The leader's access to the git repositories that the cluster hosts, and its check of pushes."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from reconciler.errors import Malformed, MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.admission.source_protection import SourceProtectedError
from reconciler.executor.requests import DeployRequest
from reconciler.executor.storage.hosted_git_repositories import (
    CommitValidationResult,
    HostedRepositories,
)
from reconciler.fsm.apply_sources import is_preview
from reconciler.fsm.state_records import (
    DeployTrigger,
    HostedRepository,
    RefUpdate,
    resolve_branch_ref,
)
from reconciler.language.source_text_and_errors import InvalidManifestError, format_problems

IMAGE_UPDATE_ACTOR = "mill"
"""The name recorded for branch moves that automatic image updates make."""


class HostedRepositoryAccess(msgspec.Struct, frozen=True):
    """Gives the leader's `RepositoryPoller` access to the git repositories that the
    cluster hosts.
    """

    repositories: HostedRepositories

    async def get_up_to_date_local_path(self, name: str) -> Path:
        """Bring the local copy of a hosted git repository up to date with the cluster state, and
        return its path.
        """
        return await self.repositories.ensure_up_to_date(name)

    def get_record(self, name: str) -> HostedRepository:
        return self.repositories.get_record(name)

    async def repair(self, name: str) -> bool:
        """Replace the local copy if it is damaged. Return True if it was."""
        return await self.repositories.repair(self.repositories.get_record(name))

    async def update_branch(self, name: str, branch: str, old: str, new: str) -> None:
        """Advance a branch to a commit that mill itself created."""
        repository = self.repositories.get_record(name)
        await self.repositories.accept_push(
            repository,
            [RefUpdate(resolve_branch_ref(repository, branch), old, new)],
            IMAGE_UPDATE_ACTOR,
        )


class GitPushManifestValidator(msgspec.Struct, frozen=True):
    """Validates the manifests of a commit pushed to a cluster-hosted git repository, before the
    push is accepted.

    It runs on the leader, and checks whether the repository's source would accept them.
    """

    deploys: DeployOperations

    async def __call__(self, name: str, files: Mapping[str, bytes]) -> CommitValidationResult:
        """Plan a deploy of the pushed manifests, and reject them if they have errors that need
        another commit.

        Other problems may clear, and the source's status reports them.
        """
        ledger = self.deploys.ledger
        if not ledger.is_leader:
            raise Unavailable(
                "cannot check the pushed manifests: this node is not the leader", hint="push again"
            )
        source = ledger.state.sources.get(name)
        if source is None or is_preview(ledger.state, name):
            return CommitValidationResult()  # a preview's errors appear only in its status
        # A service that the commit drops may be moving to another source, and still be needed.
        may_move_services = any(
            other.url == source.url and other.path != source.path
            for other in ledger.state.sources.values()
        )
        request = DeployRequest(
            files=dict(files),
            variables=dict(source.variables),
            prune=not may_move_services,
            owner=name,
            # The commit has passed no gate yet, so it must not decrypt or send any secret.
            is_untrusted=source.gates is not None,
            privileged=source.privileged,
            origin=DeployTrigger(kind="git", source=name),
        )
        try:
            await self.deploys.plan(request)
        except InvalidManifestError as error:
            texts = {file: text.decode(errors="replace") for file, text in files.items()}
            more = len(error.problems) + error.omitted - 1
            first = error.problems[0]
            return CommitValidationResult(
                f"{first.location}: {first.message}" + (f"; and {more} more" if more else ""),
                format_problems(error.problems, error.omitted, texts),
            )
        except (Unprocessable, Malformed, NotFound, SourceProtectedError) as error:
            return CommitValidationResult(
                error.what, f"error: {error}" + (f"\nhint: {error.hint}" if error.hint else "")
            )
        except MillError:
            return CommitValidationResult()
        return CommitValidationResult()
