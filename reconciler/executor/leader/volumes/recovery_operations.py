"""Restore all held volumes, or a lost one, and report the progress.

The request is recorded in the log and `BackupLoop` carries it out, so held volumes are still
restored if the client or the leader goes away.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.leader.volumes.backup_operations import (
    PROGRESS_POLL_INTERVAL_S,
    BackupOperations,
    describe_finished_job,
)
from reconciler.executor.requests import BackupJobProgress
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups, VolumeRecord, VolumeRecovery
from reconciler.plan.backups.policies import NO_STORE_HINT, NO_STORE_MESSAGE
from reconciler.plan.backups.restore_warnings import (
    list_differences_from_backup,
    warn_about_restored_data,
    warn_about_secrets_newer_than_backup,
)
from reconciler.plan.backups.restored_passwords import list_kept_secrets
from reconciler.plan.backups.undone_migrations import (
    find_tasks_lost_with_volumes,
    list_volumes_that_lack_task,
)
from reconciler.plan.volume_recovery import VolumeOutcome, list_volume_outcomes
from reconciler.plan.volumes import volume_not_found_error

TASK_START_TIMEOUT_S = 30.0
_FINAL_PHASES: dict[str, Literal["done", "failed"]] = {
    "volume_done": "done",
    "volume_failed": "failed",
}


class RecoveryOperations(msgspec.Struct, frozen=True):
    """The API's operations that bring back the data of lost volumes, on the leader."""

    backups: BackupOperations

    async def restore_lost(
        self, volume: str, is_missing: bool, request: str, by: str
    ) -> AsyncIterator[BackupJobProgress]:
        """Mark a volume as lost and restore it, so that nothing starts on it empty in between.

        `is_missing`: its node is up, but lacks its directory. Errors are raised before the first
        step.
        """
        ledger = self.backups.ledger
        request_id = self.backups.make_request_id(request)
        way_out = f"; to start it empty, run: mill volume forget --lost --empty {volume}"
        record = self._require_store(way_out).volumes.get(volume)
        if record is None:
            raise volume_not_found_error(ledger.state, volume)
        if not _was_requested_by(record, request_id):
            recovery = VolumeRecovery(status="requested", request=request_id, by=by, is_lost=True)
            await ledger.propose_command(c.MarkVolumeLost(volume, is_missing, recovery))
        yield BackupJobProgress(phase="doing", volume=volume, message="held until it is restored")
        async for step in self._follow([volume]):
            if step.phase == "volume_done":
                async for task_step in self._follow_migrations(volume):
                    yield task_step
                    if task_step.phase == "failed":
                        return
            yield replace(step, phase=_FINAL_PHASES.get(step.phase, step.phase))
            if step.phase in _FINAL_PHASES:
                return
        yield BackupJobProgress(phase="failed", volume=volume, reason="it is no longer held")

    async def _follow_migrations(self, volume: str) -> AsyncIterator[BackupJobProgress]:
        """Yield the progress of the tasks that the leader runs again on a volume's older data."""
        ledger = self.backups.ledger
        shown: set[str] = set()
        deadline = ledger.clock.monotonic() + TASK_START_TIMEOUT_S
        while runs := {
            name: run
            for name, run in find_tasks_lost_with_volumes(ledger.state).items()
            if volume in list_volumes_that_lack_task(ledger.state, name)
        }:
            for name, run in runs.items():
                if run is not None and run.has_ended:
                    reason = (
                        f"the data was restored, but it is older than task {name}, whose run "
                        f"{run.id} has failed; see why with `mill logs {name}`, then run: "
                        f"mill run {name}"
                    )
                    yield BackupJobProgress(phase="failed", volume=volume, reason=reason)
                    return
                if run is not None:
                    deadline = ledger.clock.monotonic() + TASK_START_TIMEOUT_S
                if name not in shown:
                    shown.add(name)
                    yield _note(volume, f"running task {name} again, because the data is older")
            if ledger.clock.monotonic() > deadline:
                waiting = f"{', '.join(runs)} will run once a node and its `depends_on` are ready"
                yield _note(volume, f"warning: task {waiting}")
                return
            await asyncio.sleep(PROGRESS_POLL_INTERVAL_S)

    async def restore_all(self, request: str, by: str) -> AsyncIterator[BackupJobProgress]:
        """Restore each held volume, and return the progress of all. The others keep their data."""
        request_id = self.backups.make_request_id(request)
        held = [
            name
            for name, record in sorted(self.backups.ledger.state.volumes.items())
            if record.is_held or _was_requested_by(record, request_id)
        ]
        if held:
            self._require_store()
            await self.backups.ledger.propose_command(
                c.RequestVolumeRestores(names=tuple(held), id=request_id, by=by)
            )
        return self._follow_all(held)

    async def _follow_all(self, volumes: Sequence[str]) -> AsyncIterator[BackupJobProgress]:
        failed = []
        async for step in self._follow(volumes):
            failed += [step.volume] if step.phase == "volume_failed" else []
            yield step
        if failed:
            yield BackupJobProgress(phase="failed", reason=", ".join(sorted(failed)))
        else:
            yield BackupJobProgress(phase="done", message="" if volumes else "no volume is held")

    def _require_store(self, further_hint: str = "") -> State:
        state = self.backups.ledger.state
        if state.store is None:
            raise Unprocessable(NO_STORE_MESSAGE, hint=NO_STORE_HINT + further_hint)
        return state

    async def _follow(self, volumes: Sequence[str]) -> AsyncIterator[BackupJobProgress]:
        """Yield the progress of the restores of held volumes until each has a result."""
        ledger = self.backups.ledger
        remaining = list(volumes)
        shown: dict[str, tuple[str, str]] = {}
        while remaining:
            state = ledger.state
            outcomes = {outcome.volume: outcome for outcome in list_volume_outcomes(state)}
            for volume in list(remaining):
                backups = state.backups.get(volume, VolumeBackups())
                result = _find_recovery_result(volume, backups, outcomes.get(volume))
                if result is not None:
                    remaining.remove(volume)
                    if result.phase == "volume_done":
                        for warning in _find_warnings(state, volume, result.snapshot):
                            yield warning
                    yield result
                elif (job := backups.job) is not None and job.kind == "restore":
                    before = shown.get(volume, ("", ""))
                    shown[volume] = job.id, self.backups.job_progress(job.id)
                    if before[0] != job.id:
                        yield BackupJobProgress(
                            phase="begun", volume=volume, node=job.node, message=job.kind
                        )
                    if shown[volume][1] not in ("", before[1]):
                        yield _note(volume, shown[volume][1])
            if remaining:
                await ledger.wait_until_or_timeout(
                    PROGRESS_POLL_INTERVAL_S,
                    # The default argument binds the loop variable.
                    lambda current, seen=state: current.backups is not seen.backups,  # type: ignore[misc]
                )


def _was_requested_by(record: VolumeRecord, request_id: str) -> bool:
    return record.recovery is not None and record.recovery.request == request_id


def _find_recovery_result(
    volume: str, backups: VolumeBackups, outcome: VolumeOutcome | None
) -> BackupJobProgress | None:
    """Return the result of a held volume's recovery, or None while there is progress."""
    if outcome is None:
        return _note(volume, "it has no data to restore")
    if not outcome.is_settled or (backups.job is not None and backups.job.swapped):
        return None
    if outcome.status == "restored":
        done = BackupJobProgress(phase="volume_done", volume=volume, node=outcome.node)
        if backups.last is not None and backups.last.kind == "restore":
            step = describe_finished_job(volume, backups, backups.last)
            done = replace(step, phase="volume_done" if step.phase == "done" else "volume_failed")
        return replace(done, snapshot=outcome.snapshot)
    if outcome.status == "empty":
        return _failure(volume, f"it starts empty: {outcome.reason}")
    if outcome.status == "waiting":
        return _failure(
            volume,
            f"{outcome.reason}. It stays held, and is restored by itself after: {outcome.command}",
        )
    return _failure(volume, f"{outcome.reason}. It stays held; retry with: {outcome.command}")


def _find_warnings(state: State, volume: str, snapshot: str) -> Iterator[BackupJobProgress]:
    for warning in (
        *list_differences_from_backup(state, volume),
        *warn_about_secrets_newer_than_backup(
            state, volume, snapshot, list_kept_secrets(state, volume)
        ),
        *warn_about_restored_data(state, volume, snapshot, is_recovered=True),
    ):
        yield _note(volume, f"warning: {warning}")


def _note(volume: str, message: str) -> BackupJobProgress:
    return BackupJobProgress(phase="doing", volume=volume, message=message)


def _failure(volume: str, reason: str) -> BackupJobProgress:
    return BackupJobProgress(phase="volume_failed", volume=volume, reason=reason)
