"""Restore all volumes, or a lost one, and report the progress.

The request is recorded in the log and `BackupLoop` carries it out, so held volumes are still
restored if the client or the leader goes away.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Literal

import msgspec
from msgspec.structs import replace

from reconciler.errors import MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.leader.volumes.backup_operations import (
    PROGRESS_POLL_INTERVAL_S,
    BackupOperations,
    describe_finished_job,
)
from reconciler.executor.requests import BackupJobProgress
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupJob, VolumeBackups, VolumeRecord, VolumeRecovery
from reconciler.plan.backup_needs import mounts_by_volume
from reconciler.plan.backups import (
    NO_STORE_HINT,
    NO_STORE_MESSAGE,
    find_backup_location,
    restorable_volumes,
)
from reconciler.plan.restore_warnings import (
    list_differences_from_backup,
    warn_about_migrations_newer_than_data,
    warn_about_secrets_newer_than_backup,
)
from reconciler.plan.restored_passwords import list_kept_secrets
from reconciler.plan.volume_recovery import NO_BACKUP_REASON, VolumeOutcome, list_volume_outcomes
from reconciler.plan.volumes import volume_not_found_error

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
        record = self._require_store().volumes.get(volume)
        if record is None:
            raise volume_not_found_error(ledger.state, volume)
        if not _was_requested_by(record, request_id):
            recovery = VolumeRecovery(status="requested", request=request_id, by=by)
            await ledger.propose_command(c.MarkVolumeLost(volume, is_missing, recovery))
        yield BackupJobProgress(phase="doing", volume=volume, message="held until it is restored")
        async for step in self._follow({volume: ""}):
            yield replace(step, phase=_FINAL_PHASES.get(step.phase, step.phase))
            if step.phase in _FINAL_PHASES:
                return
        yield BackupJobProgress(phase="failed", volume=volume, reason="it is no longer held")

    async def restore_all(self, request: str, by: str) -> AsyncIterator[BackupJobProgress]:
        """Restore each volume that has a backup in the store, and return the progress of all.

        While volumes are held, those that this cluster has restored or backed up stay unchanged.
        So repeating the command after a failure does not take new data away from them.
        """
        state = self._require_store()
        request_id = self.backups.make_request_id(request)
        held = [
            name
            for name, record in sorted(state.volumes.items())
            if record.is_held or _was_requested_by(record, request_id)
        ]
        others = [name for name in _list_candidates(state) if name not in held]
        if held:
            await self.backups.ledger.propose_command(
                c.RequestVolumeRestores(names=tuple(held), id=request_id, by=by)
            )
        started = await asyncio.gather(
            *(self._start_restore(name, request, by, only_if_new=bool(held)) for name in others)
        )
        steps = [step for step in started if isinstance(step, BackupJobProgress)]
        jobs = dict.fromkeys(held, "") | {
            name: job.id
            for name, job in zip(others, started, strict=True)
            if isinstance(job, BackupJob)
        }
        if not jobs and all(step.phase == "doing" for step in steps):
            raise NotFound(
                "nothing to restore: the backup store has no backup of this cluster's volumes",
                hint="check the location with: mill volume store",
            )
        return self._follow_all(steps, jobs)

    async def _start_restore(
        self, volume: str, request: str, by: str, *, only_if_new: bool
    ) -> BackupJob | BackupJobProgress:
        """Start to restore a volume that is not held, or return the step that says why not.

        With `only_if_new`, a volume that this cluster has restored or backed up is left out.
        """
        state = self.backups.ledger.state
        last = state.backups.get(volume, VolumeBackups()).last
        if (
            only_if_new
            and last is not None
            and last.id != self.backups.make_job_id(request, volume)
        ):
            return _note(volume, "not held, so it keeps its data")
        try:
            if volume in restorable_volumes(state) or await self._has_backup_in_store(volume):
                return await self.backups.start_job("restore", volume, "", request, by)
        except Unavailable:
            raise  # the client repeats the request
        except MillError as error:
            return _failure(volume, "; ".join(filter(None, (error.what, error.hint))))
        return _note(volume, f"unchanged: {NO_BACKUP_REASON}")

    async def _follow_all(
        self, first_steps: list[BackupJobProgress], jobs: dict[str, str]
    ) -> AsyncIterator[BackupJobProgress]:
        failed = [step.volume for step in first_steps if step.phase == "volume_failed"]
        for step in first_steps:
            yield step
        async for step in self._follow(jobs):
            failed += [step.volume] if step.phase == "volume_failed" else []
            yield step
        if failed:
            yield BackupJobProgress(phase="failed", reason=", ".join(sorted(failed)))
        else:
            yield BackupJobProgress(phase="done")

    def _require_store(self) -> State:
        state = self.backups.ledger.state
        if state.store is None:
            raise Unprocessable(NO_STORE_MESSAGE, hint=NO_STORE_HINT)
        return state

    async def _has_backup_in_store(self, volume: str) -> bool:
        """Return True if the store has a backup of a volume that the state does not record.

        Raises an error if the store fails, or if it is unclear whose backups it has.
        """
        location = find_backup_location(self.backups.ledger.state, volume)
        report = await self.backups.find_newest_backup(volume, *location)
        if report.no_backup and report.snapshot:
            raise Unprocessable(
                "the store has only another cluster's backups of it",
                hint=f"to use the newest, run: mill volume restore {volume}",
            )
        return not report.no_backup

    async def _follow(self, jobs: dict[str, str]) -> AsyncIterator[BackupJobProgress]:
        """Yield the progress of restores until each has a result.

        `jobs` maps each volume to its job's id, or to "" if it is held and the leader starts it.
        """
        ledger = self.backups.ledger
        remaining = dict(jobs)
        shown: dict[str, tuple[str, str]] = {}
        while remaining:
            state = ledger.state
            outcomes = {outcome.volume: outcome for outcome in list_volume_outcomes(state)}
            for volume, job_id in list(remaining.items()):
                backups = state.backups.get(volume, VolumeBackups())
                result = (
                    _find_job_result(volume, backups, job_id)
                    if job_id
                    else _find_recovery_result(volume, backups, outcomes.get(volume))
                )
                if result is not None:
                    del remaining[volume]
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


def list_volumes_at_risk_of_replacement(state: State) -> tuple[str, ...]:
    """Return the volumes whose data `restore_all` would replace, if the store has a backup."""
    is_any_held = any(record.is_held for record in state.volumes.values())
    return tuple(
        name
        for name in _list_candidates(state)
        if name in state.volumes
        and state.volumes[name].node
        and not (is_any_held and state.backups.get(name, VolumeBackups()).last)
    )


def _list_candidates(state: State) -> list[str]:
    return sorted(
        name
        for name in {*restorable_volumes(state), *mounts_by_volume(state)}
        if name not in state.volumes or not state.volumes[name].preview
    )


def _was_requested_by(record: VolumeRecord, request_id: str) -> bool:
    return record.recovery is not None and record.recovery.request == request_id


def _find_job_result(volume: str, backups: VolumeBackups, job_id: str) -> BackupJobProgress | None:
    """Return the result of a restore job, or None while it runs."""
    if backups.job is not None and backups.job.id == job_id:
        return None
    if backups.last is None or backups.last.id != job_id:
        return _failure(
            volume, f"its result is no longer available; see: mill volume show {volume}"
        )
    step = describe_finished_job(volume, backups, backups.last)
    return replace(step, phase="volume_done" if step.phase == "done" else "volume_failed")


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
            done = _find_job_result(volume, backups, backups.last.id) or done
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
        *warn_about_migrations_newer_than_data(state, volume, snapshot),
    ):
        yield _note(volume, f"warning: {warning}")


def _note(volume: str, message: str) -> BackupJobProgress:
    return BackupJobProgress(phase="doing", volume=volume, message=message)


def _failure(volume: str, reason: str) -> BackupJobProgress:
    return BackupJobProgress(phase="volume_failed", volume=volume, reason=reason)
