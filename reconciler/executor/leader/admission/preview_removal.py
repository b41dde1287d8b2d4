"""Remove a preview, because its branch is gone or something else needs its capacity or names."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from reconciler.errors import Conflict, MillError, Unavailable
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_sources import secrets_generated_for_source, workloads_owned_by_source
from reconciler.fsm.apply_volumes import containers_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.preview_names import NameClaim, describe_preview, plan_volume_release

STOP_TIMEOUT_S = 120.0
"""How long a preview's containers may take to stop. The next poll of its branch tries again."""
EVICTION_TIMEOUT_S = 180.0
"""How long a request waits for a preview to give up a name: a stop, and some retries."""
EVICTION_RETRY_DELAY_S = 1.0

StartDeploy = Callable[[DeployRequest], Awaitable[str]]


class PreviewsInTheWayError(Conflict):
    """A deploy is acceptable, but previews that have its names must be removed first (409)."""

    problem_type = "preview-in-the-way"

    def __init__(self, state: State, previews: Mapping[str, NameClaim]) -> None:
        super().__init__(
            "; ".join(f"{describe_preview(state, name)} has {previews[name]}" for name in previews),
            hint=f"remove it with: mill git remove {min(previews)}",
        )
        self.previews = previews


async def evict_preview(ledger: Ledger, start_deploy: StartDeploy, name: str) -> None:
    """Remove a preview, and retry while its own work blocks that. Raises Conflict at a timeout."""
    reason = "its containers have not stopped"
    try:
        async with asyncio.timeout(EVICTION_TIMEOUT_S):
            while name in ledger.state.preview_sources:
                try:
                    await remove_preview(ledger, start_deploy, name)
                except MillError as error:
                    if not ledger.is_leader:
                        raise
                    reason = error.what
                    await ledger.wait_until_or_timeout(
                        EVICTION_RETRY_DELAY_S, lambda state: name not in state.preview_sources
                    )
    except TimeoutError:
        raise Conflict(
            f"cannot remove preview {name}, which has a name that this request needs: {reason}",
            hint="check for unresponsive nodes with: mill nodes; then try again",
        ) from None


async def remove_preview(ledger: Ledger, start_deploy: StartDeploy, name: str) -> None:
    """Remove a preview's services, then its volumes and its record. Raises MillError if blocked."""
    if release := plan_volume_release(ledger.state):
        await ledger.propose_command(release)
    state = ledger.state
    deploy = next((item for item in state.running_deploys() if item.origin.source == name), None)
    # Cancel only the deploy of a commit. A deploy without one is a removal, which another caller
    # may have started.
    if deploy and deploy.origin.commit and deploy.outcome == "running" and not deploy.committed:
        failure = DeployFailure(reason="its preview is being removed", cancelled=True)
        await ledger.propose_command(c.RollBackDeploy(deploy.id, failure))
    if any(workloads_owned_by_source(state, name)):
        started = await start_deploy(
            DeployRequest(
                files={},
                prune=True,
                discard_hotfix=True,
                owner=name,
                origin=DeployTrigger(kind="git", source=name),
            )
        )
        await ledger.wait_until(
            lambda current: started not in current.deploys or current.deploys[started].is_finished
        )
    await _wait_until_unused(ledger, name)
    for secret in secrets_generated_for_source(ledger.state, name):
        # Created by `mill git webhook`.
        await ledger.propose_command(c.DeleteSecret(secret))
    await ledger.propose_command(c.EndPreview(name))


async def _wait_until_unused(ledger: Ledger, name: str) -> None:
    """Wait until the preview has no running deploy, and no container uses its volumes."""

    def is_unused(state: State) -> bool:
        volumes = [volume.name for volume in state.volumes.values() if volume.preview == name]
        is_deploying = any(deploy.origin.source == name for deploy in state.running_deploys())
        return not is_deploying and not containers_using_volumes(state, volumes)

    if not await ledger.wait_until_or_timeout(STOP_TIMEOUT_S, is_unused):
        raise Unavailable(
            f"timed out waiting for the containers of preview {name} to stop",
            hint="check for unresponsive nodes with: mill nodes",
        )
