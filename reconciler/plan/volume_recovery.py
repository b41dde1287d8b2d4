"""The outcome of each volume's return from the backup store, and the restores to start. Pure."""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec.structs import replace

from reconciler.fsm.apply_volumes import deploy_using_volumes, services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups, VolumeRecord, VolumeRecovery
from reconciler.plan.backups.images import services_awaiting_image_restore
from reconciler.plan.backups.policies import NO_STORE_MESSAGE
from reconciler.plan.restore_placement import RestorePlacement, plan_restored_services

VolumeOutcomeStatus = Literal["held", "restoring", "waiting", "restored", "empty", "failed"]
NO_BACKUP_REASON = "the backup store has no backup of it"


class VolumeOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """How far the recovery of a volume has come.

    - `held`: nobody has requested the restore yet.
    - `restoring`: the restore runs, or is about to.
    - `waiting`: it goes on by itself once the obstacle in `reason` is gone.
    - `restored`: the volume has the backup `snapshot`, which was taken at `data_ms`.
    - `empty`: the store has no backup, so the volume started empty.
    - `failed`: the volume stays held; `reason` is the error.

    `command` is what a user should run next, or "".
    """

    volume: str
    status: VolumeOutcomeStatus
    reason: str = ""
    command: str = ""
    node: str = ""
    snapshot: str = ""
    data_ms: int = 0
    since_ms: int = 0
    services: tuple[str, ...] = ()

    @property
    def is_settled(self) -> bool:
        """Whether there is nothing to wait for: the restore is over, or it needs a user."""
        return self.status != "restoring"


def list_volume_outcomes(state: State) -> list[VolumeOutcome]:
    """Return, by name, the outcome of each volume that a restore or a lost node has held."""
    recoveries = [
        (record, record.recovery) for _, record in sorted(state.volumes.items()) if record.recovery
    ]
    is_any_held = any(record.is_held for record, _ in recoveries)
    placement = plan_restored_services(state) if is_any_held else RestorePlacement()
    image_errors = services_awaiting_image_restore(state) if is_any_held else {}
    return [
        _find_outcome(state, record, recovery, placement, image_errors)
        for record, recovery in recoveries
    ]


def describe_holds(state: State) -> dict[str, str]:
    """Map each held volume to the reason why it does not have its data yet, and what to run."""
    return {
        outcome.volume: f"{outcome.reason}; run: {outcome.command}"
        if outcome.command
        else f"it is being restored on {outcome.node}"
        for outcome in list_volume_outcomes(state)
        if state.volumes[outcome.volume].is_held
    }


def find_requested_restores(state: State) -> dict[str, str]:
    """Map each held volume whose restore can start now to its node, production first."""
    requested = {
        name
        for name, record in state.volumes.items()
        if record.recovery is not None
        and record.recovery.status == "requested"
        and state.backups.get(name, VolumeBackups()).job is None
        # Such a deploy restores the volume itself, with the new version of its service.
        and not deploy_using_volumes(state, [name])
    }
    nodes = plan_restored_services(state).nodes if requested else {}
    return {name: node for name, node in nodes.items() if name in requested}


def _find_outcome(
    state: State,
    record: VolumeRecord,
    recovery: VolumeRecovery,
    placement: RestorePlacement,
    image_errors: dict[str, str],
) -> VolumeOutcome:
    name = record.name
    job = state.backups.get(record.name, VolumeBackups()).job
    outcome = VolumeOutcome(
        volume=name,
        status="restoring",
        node=record.node,
        since_ms=recovery.since_ms,
        services=tuple(services_using_volumes(state, [name])),
    )
    if recovery.status == "restored":
        return replace(
            outcome, status="restored", snapshot=recovery.snapshot, data_ms=recovery.taken_ms
        )
    if recovery.status == "empty":
        return replace(outcome, status="empty", reason=NO_BACKUP_REASON)
    if job is not None and job.kind == "restore":
        if error := next(filter(None, map(image_errors.get, outcome.services)), ""):
            reason = f"the image of its service is not restored yet: {error}"
            return replace(outcome, status="waiting", reason=reason, command="mill volume store")
        return replace(outcome, node=job.node)
    if recovery.status == "failed":
        command = f"mill volume restore {name}"
        return replace(outcome, status="failed", reason=recovery.error, command=command)
    if state.store is None:
        command = "mill volume store LOCATION"
        return replace(outcome, status="waiting", reason=NO_STORE_MESSAGE, command=command)
    if recovery.status == "held":
        reason = "its restore has not been requested"
        return replace(outcome, status="held", reason=reason, command="mill volume restore --all")
    if obstacle := placement.obstacles.get(name):
        reason = f"{obstacle.reason}; {obstacle.hint}"
        return replace(outcome, status="waiting", reason=reason, command=obstacle.command)
    return replace(outcome, node=placement.nodes[name])
