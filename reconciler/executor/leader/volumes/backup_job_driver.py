"""Run a backup, a restore or a test from the log to its end.

Jobs are recorded in the log, so a new leader resumes them on the agents under the same ids.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from contextlib import aclosing

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_job_requests import (
    BackupJobNotReadyError,
    ImageRestorePendingError,
    MigrationPendingError,
    build_backup_job_request,
)
from reconciler.executor.leader.volumes.backup_job_results import (
    build_activation_command,
    build_end_command,
    build_method_change,
)
from reconciler.executor.leader.volumes.image_backups import assign_image_uploads
from reconciler.executor.leader.volumes.rival_clusters import record_rivals
from reconciler.executor.leader.volumes.verification_results import is_inconclusive
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    BackupJobRequest,
    CancelBackupJobRequest,
)
from reconciler.fsm import commands as c
from reconciler.fsm.apply_backups import (
    find_deploy_blocking_restore,
    find_volume_copy,
    is_volume_held,
)
from reconciler.fsm.apply_volumes import deploy_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupJob,
    BackupStore,
    RestoredCopy,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.fsm.upgrade_records import has_lost_its_deploy
from reconciler.language.spec import ServiceSpec
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.backups.images import missing_image_hints
from reconciler.plan.backups.migrations import (
    find_deploy_waiting_for_restore,
    is_being_migrated,
    must_dump_give_way,
)
from reconciler.plan.backups.policies import unhealthy_services_using_volume
from reconciler.plan.backups.verification import build_verification_result
from reconciler.plan.cluster_rebuild import find_start_obstacle
from reconciler.plan.data.upgrades import (
    MAX_OPTIONAL_BACKUP_SILENCE_S,
    is_optional_backup,
    list_missing_backups,
)
from reconciler.plan.placement_constraints import constraint_blocked_reason
from reconciler.util.containment import contain, describe_error

log = structlog.get_logger()

JOB_WAIT_TIMEOUT_S = 600.0
"""How long a job waits for an unhealthy service or an unresponsive node."""
HEALTHY_TIMEOUT_S = 300.0
"""How long a service may take to become healthy on restored data before the job reports an error.
"""
RETRY_DELAY_S = 1.0
CANCEL_TIMEOUT_S = 60.0
"""How long a cancelled job's agent may take to confirm its end. Its disk or store may hang."""
MAX_JOB_CRASHES = 5
"""A job fails after this many unexpected exceptions."""


class BackupJobDriver(msgspec.Struct, frozen=True):
    """Takes jobs through their steps. `job_progress` maps job ids to their current step."""

    ledger: Ledger
    jobs: BackupJobClient
    local_node: str
    job_progress: dict[str, str]

    async def run(self, volume: str, job: BackupJob) -> None:
        """Run a job, retrying transient errors.

        A permanent error finishes the job with its reason.
        """
        crashes = 0
        while (current := self.ledger.state.backups[volume].job) and current.id == job.id:
            try:
                await self._run_job(volume, current)
                return
            except ProposalRejectedError as rejection:
                log.info("job_over", volume=volume, job=job.id, reason=rejection.what)
                return
            except MillError as error:
                log.warning("job_waits", volume=volume, job=job.id, reason=error.what)
            except Exception as error:
                log.exception("job_stumbled", volume=volume, job=job.id)
                crashes += 1
                if crashes >= MAX_JOB_CRASHES:  # otherwise it would block the volume's other jobs
                    reason = f"{describe_error(error)}; see job_stumbled in the leader's log"
                    with contain("backup", volume):
                        await self.ledger.propose_command(
                            c.EndBackupJob(volume=volume, job=job.id, error=reason)
                        )
            await asyncio.sleep(RETRY_DELAY_S)

    async def _run_job(self, volume: str, job: BackupJob) -> None:
        report = loaded = BackupJobReport(done=True)
        if volume == IMAGES_BACKUP_KEY:
            report = await self._run_image_job(job)
        elif job.staged is not None:
            report = replace(report, error=await self._wait_for_switch(volume, job))
        elif not job.swapped:
            report = loaded = await self._run_on_agent(volume, job)
            while change := self._find_method_change(volume, job, report):
                await self.ledger.propose_command(change)
                job = self.ledger.state.backups[volume].job or job
                report = await self._run_on_agent(volume, job)
            if job.kind == "restore" and not report.error and job.deploy:
                report = await self._stage_restored_data(volume, job, report)
            elif job.kind == "restore" and not report.error:
                report = await self._swap_in_restored_data(volume, job, report)
            elif volume == CLUSTER_BACKUP_KEY and self._needs_another_node(job.node, report):
                report = await self._run_on_agent(volume, replace(job, node=self.local_node))
        store = self.ledger.state.store
        # A rollback with data waits for its services itself.
        if (
            volume != IMAGES_BACKUP_KEY
            and job.kind == "restore"
            and not (report.error or job.deploy)
        ):
            report = replace(report, error=await self._wait_until_healthy(volume, job))
        await record_rivals(self.ledger, report)
        if _get_location(store) != _get_location(self.ledger.state.store):
            report = replace(report, snapshots=None, listed=None)
        end = build_end_command(self.ledger.state, volume, job, report)
        is_test = job.kind == "verify"
        # A restore that fails has tested its backup. One that succeeds has run no `check`.
        has_failed = loaded.error and loaded.snapshot and not is_inconclusive(loaded)
        if job.kind == "restore" and has_failed and not job.seed_volume:
            end = replace(end, checked=loaded.snapshot)
            is_test = True
        await self.ledger.propose_command(end)
        last = self.ledger.state.backups[volume].last
        if is_test and not (last and last.cancellation and last.error):
            await self._record_verification(volume, job, report)

    def _find_method_change(
        self, volume: str, job: BackupJob, report: BackupJobReport
    ) -> c.RequeueBackupJob | None:
        state = self.ledger.state
        if not _is_current(state, volume, job) or _is_down(state, job.node):
            return None
        return build_method_change(state, volume, state.backups[volume].job or job, report)

    async def _record_verification(
        self, volume: str, job: BackupJob, report: BackupJobReport
    ) -> None:
        """Record the result of a user's test or failed restore like that of an automatic test, so
        that it raises or clears the alarm.
        """
        state = self.ledger.state
        has_not_run = is_inconclusive(report)
        newest = state.backups[volume].newest_snapshot
        if newest is None:
            return
        # If a test of a named backup could not run, the user may only have mistyped its id.
        if not (has_not_run and job.snapshot):
            snapshot = report.snapshot or newest.id
            await self.ledger.propose_command(
                build_verification_result(
                    state, volume, snapshot, report.error, is_inconclusive=has_not_run
                )
            )

    async def _run_image_job(self, job: BackupJob) -> BackupJobReport:
        """Back up the images, each from a node that has it, or restore one image to a node."""
        state = self.ledger.state
        if job.kind == "restore":
            report = await self._run_on_agent(IMAGES_BACKUP_KEY, job)
            image = self.ledger.state.images.get(job.snapshot)
            if not report.error and image is not None:
                await self.ledger.propose_command(
                    c.SetImageNodes(image.digest, (job.node,), image.nodes)
                )
            return report
        snapshots = None
        errors = []
        for node in assign_image_uploads(state, job.node):
            report = await self._run_on_agent(IMAGES_BACKUP_KEY, replace(job, node=node))
            if self._needs_another_node(node, report):
                return await self._run_image_job(replace(job, node=self.local_node))
            snapshots = snapshots if report.snapshots is None else report.snapshots
            errors += [report.error] if report.error else []
        return BackupJobReport(
            done=True, snapshots=snapshots, error="; ".join(dict.fromkeys(errors))
        )

    def _needs_another_node(self, node: str, report: BackupJobReport) -> bool:
        """Return True if a job failed on a node other than the leader, and that node is down."""
        return bool(report.error) and node != self.local_node and _is_down(self.ledger.state, node)

    async def _run_on_agent(self, volume: str, job: BackupJob) -> BackupJobReport:
        """Run the job on its agent and return the final report, with `error` set on a failure or
        timeout.
        """
        if job.kind == "restore" and find_volume_copy(self.ledger.state, volume, job.folder):
            return BackupJobReport(done=True)  # the node already has a complete copy
        clock = self.ledger.clock
        is_optional = is_optional_backup(self.ledger.state, volume, job)
        timeout_s = MAX_OPTIONAL_BACKUP_SILENCE_S if is_optional else JOB_WAIT_TIMEOUT_S
        deadline = clock.monotonic() + timeout_s

        def on_report(report: BackupJobReport) -> None:
            nonlocal deadline
            deadline = clock.monotonic() + timeout_s
            self.job_progress[job.id] = report.doing

        while True:
            if has_lost_its_deploy(self.ledger.state, job):
                return await self._abandon(job)
            if _is_cancelled(self.ledger.state, volume):
                return await self._stop_cancelled_job(job)
            try:
                if must_dump_give_way(self.ledger.state, volume, clock.wall_ms()):
                    await self._give_way(volume, job)
                if _is_current(self.ledger.state, volume, job):
                    current = self.ledger.state.backups[volume].job or job
                    job = replace(job, since_ms=current.since_ms)
                request = build_backup_job_request(
                    self.ledger.state, volume, job, self.ledger.raft_term
                )
                if report := await self._follow_until_outdated(volume, job, request, on_report):
                    return report
                if not _is_current(self.ledger.state, volume, job):
                    return BackupJobReport(done=True, error="another job has replaced it")
                continue
            except (BackupJobNotReadyError, Unavailable) as error:
                if isinstance(error, ImageRestorePendingError | MigrationPendingError):
                    deadline = clock.monotonic() + timeout_s
                if _is_abandoned(self.ledger.state, volume, job) or clock.monotonic() > deadline:
                    return BackupJobReport(done=True, error=_format_error(error))
                self.job_progress[job.id] = f"waiting: {error.what}"
            except MillError as error:
                return BackupJobReport(done=True, error=_format_error(error))
            await asyncio.sleep(RETRY_DELAY_S)

    async def _abandon(self, job: BackupJob) -> BackupJobReport:
        """Stop the job of a deploy that has ended, so that the next deploy need not wait for it."""
        cancel = CancelBackupJobRequest(term=self.ledger.raft_term, job=job.id)
        with contextlib.suppress(Unavailable):  # nothing uses the job's result
            await self.jobs.run_to_completion(job.node, cancel)
        return BackupJobReport(done=True, error=_describe_abandonment(job))

    async def _stop_cancelled_job(self, job: BackupJob) -> BackupJobReport:
        """Stop a job on its agent. A backup that is already in the store counts as made."""
        cancel = CancelBackupJobRequest(term=self.ledger.raft_term, job=job.id)
        report = BackupJobReport()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CANCEL_TIMEOUT_S):
                while not (report.done or _is_down(self.ledger.state, job.node)):
                    try:
                        report, _ = await self.jobs.run_to_completion(job.node, cancel)
                    except Unavailable:
                        await asyncio.sleep(RETRY_DELAY_S)
        return report if report.snapshot else BackupJobReport(done=True, error="it was cancelled")

    async def _give_way(self, volume: str, job: BackupJob) -> None:
        """Stop a dump, and only then let the waiting migration start."""
        cancel = CancelBackupJobRequest(term=self.ledger.raft_term, job=job.id)
        await self.jobs.run_to_completion(job.node, cancel)
        await self.ledger.propose_command(c.RequeueBackupJob(volume, job.id))

    async def _follow_until_outdated(
        self,
        volume: str,
        job: BackupJob,
        request: BackupJobRequest,
        on_report: Callable[[BackupJobReport], None],
    ) -> BackupJobReport | None:
        """Return the job's final report, or None once the job is replaced or cancelled, must give
        way, or loses its store or its deploy.
        """
        store = self.ledger.state.store

        async def follow() -> BackupJobReport:
            async with aclosing(self.jobs.stream_job_reports(job.node, request)) as reports:
                while not (report := await anext(reports)).done:
                    on_report(report)
            return report

        async def wait_until_outdated() -> None:
            while not await self.ledger.wait_until_or_timeout(
                RETRY_DELAY_S,
                lambda s: (
                    s.store != store
                    or not _is_current(s, volume, job)
                    or has_lost_its_deploy(s, job)
                    or _is_cancelled(s, volume)
                ),
            ):
                if must_dump_give_way(self.ledger.state, volume, self.ledger.clock.wall_ms()):
                    return

        following = asyncio.create_task(follow())
        outdated = asyncio.create_task(wait_until_outdated())
        try:
            await asyncio.wait({following, outdated}, return_when=asyncio.FIRST_COMPLETED)
            if outdated.done():
                outdated.result()
                return None
            return following.result()
        finally:
            following.cancel()
            outdated.cancel()
            await asyncio.gather(following, outdated, return_exceptions=True)

    async def _swap_in_restored_data(
        self, volume: str, job: BackupJob, report: BackupJobReport
    ) -> BackupJobReport:
        """Switch the volume to the restored data, once no deploy is changing it or its users."""

        def is_free(state: State) -> bool:
            waiting = find_deploy_waiting_for_restore(state, volume)
            is_blocked = find_deploy_blocking_restore(state, volume) not in ("", waiting)
            return not (is_blocked or is_being_migrated(state, volume))

        if not is_free(self.ledger.state):
            self.job_progress[job.id] = "waiting for the deploy that changes its service or data"
        await self.ledger.wait_until_or_timeout(
            JOB_WAIT_TIMEOUT_S, lambda s: _is_cancelled(s, volume) or is_free(s)
        )
        try:
            await self.ledger.propose_command(
                build_activation_command(self.ledger.state, volume, job, report)
            )
        except ProposalRejectedError as rejection:
            return replace(report, error=_format_error(rejection))
        return report

    async def _stage_restored_data(
        self, volume: str, job: BackupJob, report: BackupJobReport
    ) -> BackupJobReport:
        """Hand the restored data to a rollback, which switches all of its volumes at once."""
        activation = build_activation_command(self.ledger.state, volume, job, report)
        copy = RestoredCopy(activation.line, activation.made_ms, activation.kept_secrets)
        await self.ledger.propose_command(c.StageRestoredVolume(volume, job.id, copy))
        return replace(report, error=await self._wait_for_switch(volume, job))

    async def _wait_for_switch(self, volume: str, job: BackupJob) -> str:
        """Wait until a rollback uses the restored data. Return an error if it ends without it."""

        def is_swapped(state: State) -> bool:
            current = state.backups[volume].job
            return current is not None and current.swapped

        self.job_progress[job.id] = f"waiting for the rest of deploy {job.deploy}"
        state = await self.ledger.wait_until(lambda s: is_swapped(s) or has_lost_its_deploy(s, job))
        return "" if is_swapped(state) else _describe_abandonment(job)

    async def _wait_until_healthy(self, volume: str, job: BackupJob) -> str:
        """Wait until the volume's services are healthy. Return an error message on a timeout, or
        "".
        """
        self.job_progress[job.id] = "starting its services with the restored data"
        # A deploy that has waited for the data starts its services, and has its own time limit.
        state = await self.ledger.wait_until(
            lambda s: not deploy_using_volumes(s, [volume]) or _is_backup_awaited(s, volume)
        )
        if _is_backup_awaited(state, volume):
            return ""
        await self.ledger.wait_until_or_timeout(
            HEALTHY_TIMEOUT_S,
            lambda current: all(_find_unhealthy_services(current, volume).values()),
        )
        unhealthy = _find_unhealthy_services(self.ledger.state, volume)
        if not unhealthy:
            return ""
        return f"the data was restored, but {', '.join(unhealthy)} is not healthy: " + (
            next(filter(None, unhealthy.values()), "")
            or "check mill logs; the previous data is still listed in mill volume show"
        )


def _describe_abandonment(job: BackupJob) -> str:
    return f"it was stopped, because deploy {job.deploy} no longer waits for it"


def _is_backup_awaited(state: State, volume: str) -> bool:
    """Return True if the deploy of a volume's service needs a backup, and so this job's end."""
    deploy = state.deploys.get(deploy_using_volumes(state, [volume]))
    return deploy is not None and volume in list_missing_backups(state, deploy)


def _is_current(state: State, volume: str, job: BackupJob) -> bool:
    current = state.backups.get(volume, VolumeBackups()).job
    return current is not None and current.id == job.id


def _is_cancelled(state: State, volume: str) -> bool:
    job = state.backups.get(volume, VolumeBackups()).job
    return job is not None and job.cancellation is not None


def _get_location(store: BackupStore | None) -> str:
    return store.location if store else ""


def _is_down(state: State, node: str) -> bool:
    return node not in state.nodes or state.nodes[node].status == "down"


def _is_abandoned(state: State, volume: str, job: BackupJob) -> bool:
    """Return True if a job should stop waiting for its node.

    Only a job that needs the data on a node waits for that node. Any node can back up the cluster
    and its images, or restore a held volume.
    """
    can_move = volume in (CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY) or is_volume_held(state, volume)
    return job.node not in state.nodes or (can_move and _is_down(state, job.node))


def _find_unhealthy_services(state: State, volume: str) -> dict[str, str]:
    """Map each unhealthy service of a volume to the reason why it cannot start at all, or "".

    A service that has another held volume is left to the job that restores that volume.
    """
    reasons = {}
    for name in unhealthy_services_using_volume(state, volume):
        spec = state.live_spec(name)
        if spec and not any(is_volume_held(state, item.name) for item in persistent_volumes(spec)):
            image_hint = missing_image_hints(state).get(name)
            reasons[name] = (
                f"its image is not in any backup; {image_hint}"
                if image_hint
                else "; ".join(filter(None, constraint_blocked_reason(state, spec)))
                or _describe_lack_of_capacity(state, spec)
            )
    return reasons


def _describe_lack_of_capacity(state: State, spec: ServiceSpec) -> str:
    """Return why a service that has no container cannot get one, or ""."""
    return (
        "" if any(state.active_allocs_of_service(spec.name)) else find_start_obstacle(state, spec)
    )


def _format_error(error: MillError) -> str:
    return f"{error.what}; {error.hint}" if error.hint else error.what
