"""Run backups, restores and backup checks on a node, as jobs that outlive their callers.

A job continues if the leader changes, and the new leader requests it by the same name. If this
process restarts, the job starts again and finds any completed snapshot in the store.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import secrets
import shutil
import threading
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import assert_never

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import MillError, Unprocessable, printable
from reconciler.executor.agent.backups import expiry, restic, writers
from reconciler.executor.agent.backups import lineage as backup_lineage
from reconciler.executor.agent.backups.cluster_backups import (
    ClusterExporter,
    back_up_cluster,
    fetch_cluster_backup,
    find_rival_clusters,
    stream_backup,
)
from reconciler.executor.agent.backups.commands import BackupCommandRunner, ChunkConsumer
from reconciler.executor.agent.backups.containers import BackupContainerController
from reconciler.executor.agent.backups.dump_origin import (
    DumpOrigin,
    build_origin_tags,
    read_dump_origin,
)
from reconciler.executor.agent.backups.dump_stream import report_omissions
from reconciler.executor.agent.backups.file_backups import FileBackup, PauseTooLongError
from reconciler.executor.agent.backups.image_backups import ImageBackups
from reconciler.executor.agent.backups.loader import (
    STAGING_DIR,
    STAGING_TRASH_DIR,
    BackupCheckMissingError,
    BackupLoader,
    warn_of_unused_command,
)
from reconciler.executor.agent.backups.restic import (
    COMPLETE_TAG,
    DUMP_TAG,
    FIRST_PASS_TAG,
    filter_complete_snapshots,
    get_snapshot_lineage,
    select_snapshot,
    snapshot_lineage_tag,
)
from reconciler.executor.agent.backups.restore_room import NoRoomForRestoreError, RestoreRoomGuard
from reconciler.executor.agent.backups.store_directory import (
    call_store,
    check_store_directory,
    remove_partial_packs,
)
from reconciler.executor.agent.backups.store_room import back_up_within_room
from reconciler.executor.agent.backups.temporary_instances import BackupCheckNotRunError
from reconciler.executor.agent.container_runtime_interface import (
    ContainerRuntime,
    ContainerStartError,
)
from reconciler.executor.agent.volumes import measure_disk_usage, sync_filesystem
from reconciler.executor.containerd.client import RuntimeUnavailableError, ShimDiedError
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    BackupJobRequest,
    CancelBackupJobRequest,
    ClusterBackupRequest,
    FetchClusterBackupRequest,
    ImageBackupRequest,
    ImageRestoreRequest,
    OpenBackupStoreRequest,
    ResticRepositoryConfig,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.fsm.secret_encryption import decrypt_secret_value
from reconciler.language.dump_scripts import describe_command
from reconciler.util.clock_jumps import settled_time_ms
from reconciler.util.files import sync_directory

log = structlog.get_logger()

MAX_FINISHED_JOBS = 100
"""How many finished jobs are remembered, so that a new leader can ask for their results."""
MAX_JOB_WARNINGS = 200
"""They are stored in the replicated state."""
MAX_NAMED_BACKUPS = 5
MAX_CONCURRENT_RESTORES = 4
"""Each restic process takes about 100 MB, and a rebuild requests all volumes at once."""


class _BackupJob(msgspec.Struct):
    """A running or finished backup or restore job. `updated` is set on each new progress report."""

    place: ResticRepositoryConfig
    step: str = ""
    is_abandoned: bool = False
    has_paused: bool = False
    method: str = ""
    listed: tuple[str, ...] | None = None
    reports: list[BackupJobReport] = msgspec.field(default_factory=list)
    warnings: list[str] = msgspec.field(default_factory=list)
    updated: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    stored: BackupJobReport | None = None
    """The result of a backup, set once its snapshot exists. It can then no longer be cancelled."""

    def publish(self, report: BackupJobReport) -> None:
        """Add a progress or result report of this backup job, for all current and
        future listeners.
        """
        self.reports.append(
            replace(report, has_paused=self.has_paused, listed=self.listed if report.done else None)
        )
        self.updated.set()
        self.updated = asyncio.Event()

    def report_progress(self, message: str) -> None:
        """Publish a progress message, or keep it for the final report if it starts with "warning:".

        The leader shows only the latest progress message, so a warning could get lost among them.
        """
        if message.startswith("warning: "):
            self.warnings.append(printable(message.removeprefix("warning: ")))
            log.info("job_warning", repository=self.place.name, text=self.warnings[-1])
            return
        self.step = message
        self.publish(BackupJobReport(doing=message))

    def report_store_status(self, status: str) -> None:
        """Publish the current step together with restic's progress or error."""
        self.publish(BackupJobReport(doing=": ".join(filter(None, (self.step, status)))))


class BackupJobRunner:
    """The backup and restore jobs of one node.

    `restic_dir` holds restic's own files. `export_cluster` creates a cluster backup encrypted with
    a passphrase. `images` backs up and restores images.
    """

    def __init__(
        self,
        containers: BackupContainerController,
        restorer: VolumeRestorer,
        volumes_dir: Path,
        restic_dir: Path,
        cluster_key: bytes,
        export_cluster: ClusterExporter,
        images: ImageBackups,
    ) -> None:
        self._images = images
        self._containers = containers
        self._restorer = restorer
        self._volumes_dir = volumes_dir
        self._restic_dir = restic_dir
        self._key = cluster_key
        self._export_cluster = export_cluster
        self._jobs: dict[str, _BackupJob] = {}
        self._implied_backups: dict[str, _BackupJob] = {}
        self._restore_slots = asyncio.Semaphore(MAX_CONCURRENT_RESTORES)
        self._lookup_slots = asyncio.Semaphore(MAX_CONCURRENT_RESTORES)

    async def stream_reports(
        self, request: BackupJobRequest | CancelBackupJobRequest
    ) -> AsyncGenerator[BackupJobReport]:
        """Yield all progress and result reports of a backup or restore job, starting the job if it
        is new. If its store, key or method has changed, it starts again.
        """
        job = self._jobs.get(request.job)
        if isinstance(request, CancelBackupJobRequest):
            if job and job.task:
                job.is_abandoned = job.is_abandoned or job.task.cancel()
                await asyncio.wait({job.task})
            yield job.stored if job and job.stored else BackupJobReport(done=True)
            return
        if isinstance(request, FetchClusterBackupRequest) and request.is_whole:
            # It may be too large to keep for later listeners, so it is no job.
            repository = await self._open_repository(request.place)
            async with contextlib.aclosing(stream_backup(repository, request.snapshot)) as chunks:
                async for chunk in chunks:
                    yield BackupJobReport(data=chunk)
            yield BackupJobReport(done=True)
            return
        is_backup = isinstance(request, VolumeBackupRequest)
        is_implied = isinstance(request, VolumeBackupRequest) and (
            request.is_implied or request.only_if_first
        )
        method = request.method if isinstance(request, VolumeBackupRequest) else ""
        if (
            job is None
            or job.is_abandoned
            or job.method != method
            or self._has_changed(job.place, request.place)
        ):
            # Any backup replaces an implied one, as it does in the replicated state.
            replaced = job or (
                self._implied_backups.pop(request.place.name, None) if is_backup else None
            )
            previous = replaced.task if replaced else None
            job = self._jobs[request.job] = _BackupJob(request.place, method=method)
            job.task = asyncio.create_task(self._run_job(request, job, previous))
            if is_implied:
                self._implied_backups[request.place.name] = job
            self._prune_finished_jobs()
        sent_count = 0
        try:
            while True:
                updated = job.updated
                while sent_count < len(job.reports):  # more may arrive while the reader handles one
                    report = job.reports[sent_count]
                    sent_count += 1
                    yield report
                    if report.done:
                        return
                await updated.wait()
        finally:
            if isinstance(request, VolumeRestoreRequest) and request.is_background and job.task:
                job.task.cancel()
            elif is_implied and job.task and not job.is_abandoned:  # a restore may have replaced it
                job.is_abandoned = job.task.cancel()

    async def close(self) -> None:
        """Cancel all running jobs. The leader requests them again after the agent restarts."""
        tasks = [job.task for job in self._jobs.values() if job.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _prune_finished_jobs(self) -> None:
        finished = [name for name, job in self._jobs.items() if job.task and job.task.done()]
        for name in finished[:-MAX_FINISHED_JOBS]:
            del self._jobs[name]

    def _has_changed(self, old: ResticRepositoryConfig, new: ResticRepositoryConfig) -> bool:
        """Return True if the location or the key differs. Setting a key again changes its nonce."""
        return old != new and (
            old.store != new.store or self._decrypt_key(old) != self._decrypt_key(new)
        )

    def _decrypt_key(self, config: ResticRepositoryConfig) -> str:
        return decrypt_secret_value(self._key, config.key.name, config.key) if config.key else ""

    async def _run_job(
        self, request: BackupJobRequest, job: _BackupJob, previous: asyncio.Task[None] | None
    ) -> None:
        """Run a job and always publish a final report, because the leader waits for it.

        `previous` is an earlier attempt, which must clean up first.
        """
        if previous is not None:
            previous.cancel()
            await asyncio.gather(previous, return_exceptions=True)
        try:
            report = await self._dispatch(request, job)
            if isinstance(
                request, VolumeBackupRequest | ClusterBackupRequest | OpenBackupStoreRequest
            ):
                store = request.place.store
                with contextlib.suppress(restic.StoreTimeoutError):  # the work itself is done
                    is_remote = partial(restic.is_remote_store, store)
                    report = replace(report, is_remote=await call_store(store, is_remote, math.inf))
            if job.warnings[MAX_JOB_WARNINGS:]:
                job.warnings[MAX_JOB_WARNINGS:] = ["more warnings are in the node's log"]
            job.publish(replace(report, warnings=tuple(job.warnings)))
        except MillError as error:
            log.warning("job_failed", job=request.job, reason=str(error))
            has_dump_failed = job.method == "dump" and not isinstance(
                error, restic.BackupStoreError
            )
            job.publish(
                BackupJobReport(
                    done=True,
                    error=_format_error(error),
                    problem_type=error.problem_type,
                    has_method_failed=has_dump_failed or isinstance(error, PauseTooLongError),
                    database=error.database if isinstance(error, PauseTooLongError) else "",
                )
            )
        except TimeoutError:
            reason = "a node or its containerd did not respond in time; find it with: mill nodes"
            log.warning("job_failed", job=request.job, reason=reason, exc_info=True)
            job.publish(BackupJobReport(done=True, error=reason))
        except Exception as error:
            log.exception("job_broke", job=request.job)
            job.publish(BackupJobReport(done=True, error=f"{type(error).__name__}: {error}"))

    async def _dispatch(self, request: BackupJobRequest, job: _BackupJob) -> BackupJobReport:
        is_restore = isinstance(request, VolumeRestoreRequest | ImageRestoreRequest)
        max_silence_s = math.inf
        if isinstance(request, VolumeBackupRequest) and request.max_silence_s:
            max_silence_s = request.max_silence_s
        repository = dataclasses.replace(
            await self._open_repository(request.place, max_silence_s),
            read_only=request.place.read_only or is_restore,
            on_status=job.report_store_status,
        )
        match request:
            case OpenBackupStoreRequest():
                return await _open_store(repository, create=request.new)
            case VolumeBackupRequest():
                return await self._back_up_volume(request, repository, job)
            case ClusterBackupRequest(only_list=True):
                snapshots = await restic.list_snapshots(repository)
                rivals = find_rival_clusters(snapshots, request.line, frozenset(request.writer))
                return BackupJobReport(done=True, rivals=rivals)
            case ClusterBackupRequest():
                return await back_up_cluster(request, repository, self._export_cluster)
            case FetchClusterBackupRequest():
                try:
                    return await fetch_cluster_backup(
                        repository, request.cluster, request.snapshot, job.publish
                    )
                finally:  # the listener has the data, and a fetch is never repeated
                    self._jobs.pop(request.job, None)
            case VolumeRestoreRequest():
                async with self._lookup_slots if request.only_find else self._restore_slots:
                    return await self._restore(request, repository, job)
            case ImageBackupRequest():
                return await self._images.back_up(
                    request,
                    repository,
                    await self._open_repository(request.cluster),
                    job.report_progress,
                    settled_time_ms(),
                )
            case ImageRestoreRequest():
                return await self._images.restore(request, repository, job.report_progress)
            case _:
                assert_never(request)

    async def _open_repository(
        self, config: ResticRepositoryConfig, max_silence_s: float = math.inf
    ) -> restic.ResticRepository:
        """Return the repository with its credentials decrypted. Raises BackupStoreError if a local
        store is not usable.
        """
        store = config.store
        if store.startswith("/"):
            await check_store_directory(config, max_silence_s)
        password = decrypt_secret_value(self._key, config.password.name, config.password)
        return restic.ResticRepository(
            store,
            self._restic_dir,
            password,
            self._decrypt_key(config),
            config.read_only,
            config.keeps_all,
            max_silence_s=max_silence_s,
        ).in_subdirectory(config.name)

    # -- volumes ---------------------------------------------------------------------------------

    async def _back_up_volume(
        self, request: VolumeBackupRequest, repository: restic.ResticRepository, job: _BackupJob
    ) -> BackupJobReport:
        try:
            snapshots = await self._list_snapshots_or_init(repository, must_exist=request.known)
        except restic.RepositoryNotFoundError:
            job.listed = ()
            raise
        job.listed = _list_ids(snapshots)
        history = await self._select_history(request, snapshots)
        snapshot_id = next(
            (snapshot.short_id for snapshot in history if request.job in snapshot.tags), ""
        )
        own = backup_lineage.find_newest_of_lineages(history, [request.line])
        if request.only_if_first and own is not None:
            snapshot_id = own.short_id
            repository = dataclasses.replace(repository, keeps_all=True)
        sizes = {}
        if not snapshot_id:
            earlier = backup_lineage.find_newest_of_other_clusters(history, request.owner)
            if earlier is not None and own is None and not request.anew:
                raise Unprocessable(
                    "this volume was created empty, but the backup store has backups of an earlier "
                    f"volume with the same name, the latest from {earlier.time:%Y-%m-%d %H:%M} UTC",
                    hint="restore the earlier data with: mill volume restore NAME; or back up the "
                    "current data with: mill volume backup NAME",
                )
            tags = (
                COMPLETE_TAG,
                request.job,
                *_lineage_tags(request),
                *backup_lineage.build_missed_backup_tags(request, own),
                *((DUMP_TAG,) if request.command else ()),
                *((restic.UPGRADE_TAG,) if request.is_for_upgrade else ()),
                *((restic.NIGHTLY_TAG,) if request.is_nightly else ()),
                *restic.order_tags(snapshots, round(time.time() * 1000)),
            )
            started_at = datetime.now(UTC)  # restic dates a snapshot by its start, too
            store = self._store_dump if request.command else self._store_files
            back_up = partial(store, request, repository, tags, job)
            is_gentle = request.is_implied or request.max_silence_s
            if is_gentle and repository.location.startswith("/"):
                min_bytes = 0 if snapshots else await self._estimate_first_backup_bytes(request)
                back_up = partial(back_up_within_room, repository, back_up, min_bytes)
            try:
                summary = await back_up()
            except MillError as error:
                # A deploy must not wait for the cleanup, and the next method reuses the upload.
                goes_on = isinstance(error, PauseTooLongError) and request.has_fallback
                is_hung = isinstance(error, restic.StoreTimeoutError)
                if not (goes_on or is_hung or request.is_for_upgrade):
                    job.report_progress("removing the failed upload")
                    await self._remove_failed_upload(request, repository)
                raise
            tags += (restic.UNPAUSED_TAG,) if summary.is_unpaused else ()
            snapshot_id = summary.snapshot_id
            sizes[snapshot_id] = summary.total_bytes_processed
            taken_at = summary.taken_at or started_at
            snapshots.append(restic.ResticSnapshot(snapshot_id, snapshot_id, taken_at, tags))
            history.append(snapshots[-1])
        build_records = partial(
            backup_lineage.build_volume_backup_records,
            history=history,
            lineage=request.line if request.owner else "",
            sizes=sizes,
        )
        job.stored = BackupJobReport(
            done=True, snapshot=snapshot_id, snapshots=build_records(snapshots)
        )
        if not repository.keeps_all:
            expired_ids = expiry.find_own_surplus(request, history)
            expired_ids |= await self._find_expired_inheritance(request, history)
            snapshots = await self._prune_snapshots(repository, snapshots, expired_ids)
            job.stored = replace(job.stored, snapshots=build_records(snapshots))
        return job.stored

    async def _estimate_first_backup_bytes(self, request: VolumeBackupRequest) -> int:
        """Return the size of a volume's files, or 0 for a dump, which may be far smaller."""
        if request.command:
            return 0
        return max(0, await measure_disk_usage(self._volumes_dir / request.folder))

    async def _select_history(
        self,
        request: VolumeBackupRequest | VolumeRestoreRequest,
        snapshots: list[restic.ResticSnapshot],
    ) -> list[restic.ResticSnapshot]:
        """Return the snapshots without those of clusters that run on a copied disk."""
        writer = frozenset(request.writer)
        cluster_backups: list[restic.ResticSnapshot] = []
        # Only the cluster backups show whether another cluster changed its address or was copied.
        if request.cluster and any(
            backup_lineage.get_snapshot_owner(item) != request.owner
            and not writers.get_writer(item) <= writer
            for item in snapshots
        ):
            try:
                cluster_backups = await self._list_cluster_backups(request.cluster)
            except restic.BackupStoreError:
                if isinstance(request, VolumeRestoreRequest) and not request.snapshot:
                    raise
        return backup_lineage.exclude_snapshots_of_disk_copies(
            snapshots, cluster_backups, request.owner, writer
        )

    async def _list_cluster_backups(
        self, config: ResticRepositoryConfig
    ) -> list[restic.ResticSnapshot]:
        repository = await self._open_repository(replace(config, read_only=True))
        return await restic.list_snapshots(repository)

    async def _find_expired_inheritance(
        self, request: VolumeBackupRequest, history: list[restic.ResticSnapshot]
    ) -> set[str]:
        """Return the IDs of the expired snapshots of a volume's previous lineages and writers."""
        now_ms = settled_time_ms()
        outdated = expiry.find_outdated_inheritance(request, history, now_ms)
        if not outdated or request.cluster is None:
            return set()
        try:
            cluster_backups = await self._list_cluster_backups(request.cluster)
        except restic.BackupStoreError as error:
            log.warning("not_forgotten", count=len(outdated), reason=error.what)
            return set()
        expired = backup_lineage.exclude_snapshots_of_running_clusters(
            outdated, cluster_backups, request.owner, request.lines, now_ms
        )
        expired = backup_lineage.exclude_snapshots_of_running_writers(
            expired, cluster_backups, request.owner, frozenset(request.writer), now_ms
        )
        return {snapshot.id for snapshot in expired}

    async def _list_snapshots_or_init(
        self, repository: restic.ResticRepository, *, must_exist: bool
    ) -> list[restic.ResticSnapshot]:
        """List the snapshots, creating the repository if it is missing and has never existed."""
        try:
            return await restic.list_snapshots(repository)
        except restic.RepositoryNotFoundError:
            if must_exist:
                raise
        await restic.ensure_repository(repository)
        return []

    async def _store_dump(
        self,
        request: VolumeBackupRequest,
        repository: restic.ResticRepository,
        tags: tuple[str, ...],
        job: _BackupJob,
    ) -> restic.ResticSummary:
        job.report_progress(f"running {describe_command(request.command)} in {request.alloc}")
        source = self._containers.stream_output(request.alloc, request.command)
        source = report_omissions(source, job.report_progress)
        tags += build_origin_tags(request, self._key, repository.password)
        return await restic.back_up_stream(repository, source, tags)

    async def _store_files(
        self,
        request: VolumeBackupRequest,
        repository: restic.ResticRepository,
        tags: tuple[str, ...],
        job: _BackupJob,
    ) -> restic.ResticSummary:
        backup = FileBackup(
            repository=repository,
            directory=self._volumes_dir / request.folder,
            tags=tags,
            first_pass_tags=(FIRST_PASS_TAG, *_lineage_tags(request)),
            pause=partial(self._containers.pause_volume, request.folder) if request.pause else None,
            has_short_pause=request.has_short_pause,
            on_progress=job.report_progress,
        )
        try:
            return await backup.run()
        finally:
            job.has_paused = backup.has_paused

    async def _remove_failed_upload(
        self, request: VolumeBackupRequest, repository: restic.ResticRepository
    ) -> None:
        """Delete what failed backups have uploaded, so that failing nights do not add up."""
        try:
            history = await self._select_history(request, await restic.list_snapshots(repository))
            if ids := expiry.find_failed_first_passes(request, history):
                await restic.delete_snapshots(repository, ids)
            elif request.command or filter_complete_snapshots(history):
                await restic.remove_unused_data(repository)
            await remove_partial_packs(repository)
        except restic.BackupStoreError as error:
            log.warning("not_forgotten", count=0, reason=error.what)

    async def _prune_snapshots(
        self,
        repository: restic.ResticRepository,
        snapshots: list[restic.ResticSnapshot],
        expired_ids: set[str],
    ) -> list[restic.ResticSnapshot]:
        """Delete expired snapshots and return the rest.

        A failure is only logged, because the backup itself has succeeded.
        """
        try:
            await restic.delete_snapshots(repository, sorted(expired_ids))
        except restic.BackupStoreError as error:
            log.warning("not_forgotten", count=len(expired_ids), reason=error.what)
            return snapshots
        return [snapshot for snapshot in snapshots if snapshot.id not in expired_ids]

    async def _restore(
        self, request: VolumeRestoreRequest, repository: restic.ResticRepository, job: _BackupJob
    ) -> BackupJobReport:
        try:
            snapshots = await restic.list_snapshots(repository, require_all=not request.snapshot)
        except restic.RepositoryNotFoundError as error:
            if request.place.marked and not request.place.store.startswith("/"):
                # Without the cluster's repository the store itself is gone, not only this volume's.
                cluster = await self._open_repository(
                    replace(request.place, name="cluster", read_only=True)
                )
                await restic.ensure_repository(cluster, create=False)
            job.listed = ()
            message = _format_error(error)
            if request.verify:
                command = _format_backup_command(request.place)
                message = (
                    f"{error.what}; if the volume has never had a backup, run: {command}; "
                    f"otherwise, {error.hint}"
                )
            return BackupJobReport(done=True, error=message, no_backup=True)
        job.listed = _list_ids(snapshots)
        history = await self._select_history(request, snapshots)
        snapshot = (
            select_snapshot(snapshots, request.snapshot)
            if request.snapshot
            else backup_lineage.find_newest_of_lineages(history, request.lines)
        )
        no_backup = snapshot is None and not request.snapshot
        if no_backup and not request.only_lines:
            snapshot = backup_lineage.find_newest_of_other_clusters(history, request.owner)
        if snapshot is None:
            return BackupJobReport(
                done=True, error=_describe_missing_backup(request, snapshots), no_backup=no_backup
            )
        if request.only_find:
            return BackupJobReport(
                done=True,
                snapshot=snapshot.short_id,
                no_backup=no_backup,
                needed_bytes=await self._restorer.check_room(request, repository, snapshot),
            )
        if request.user_command and not request.snapshot:
            skipped = backup_lineage.list_skipped_backups(snapshots, snapshot, request.lines)
            job.warnings.extend(_describe_skipped_backups(request, skipped, history))
            if missed := backup_lineage.find_missed_backup(snapshots, snapshot):
                job.warnings.append(_describe_missed_backup(request, snapshot, missed))
        job.report_progress(
            f"restoring {snapshot.short_id} from {snapshot.time:%Y-%m-%d %H:%M} UTC"
        )
        try:
            if request.read_back_bytes:
                await restic.read_back(repository, snapshot.id, request.read_back_bytes)
                return BackupJobReport(done=True, snapshot=snapshot.short_id)
            origin = read_dump_origin(request, snapshot, self._key, repository.password)
            kept_secrets = await self._restorer.restore(
                request, repository, snapshot, job.report_progress, origin
            )
        except MillError as error:  # report which backup failed
            log.warning("restore_failed", job=request.job, reason=str(error))
            return BackupJobReport(
                done=True,
                error=_format_error(error),
                snapshot=snapshot.short_id,
                problem_type=error.problem_type,
                is_conclusive=_is_conclusive(error, request),
            )
        owner = backup_lineage.get_snapshot_owner(snapshot)
        # The lineage that the next restore uses by default.
        current = (
            snapshot
            if owner == request.owner and not request.verify
            else backup_lineage.find_newest_of_lineages(
                history, request.lines if request.verify else request.lines[:1]
            )
            or snapshot
        )
        return BackupJobReport(
            done=True,
            snapshot=snapshot.short_id,
            line=get_snapshot_lineage(snapshot),
            owner=owner,
            kept_secrets=kept_secrets,
            snapshots=backup_lineage.build_volume_backup_records(
                snapshots, history, get_snapshot_lineage(current) if request.owner else ""
            ),
        )


def _is_conclusive(error: MillError, request: VolumeRestoreRequest) -> bool | None:
    """Return whether the backup or its service caused an error, as opposed to this node. Return
    None for an error of the store, which may or may not have damaged the backup.
    """
    match error:
        case restic.BackupStoreError():
            return None
        case NoRoomForRestoreError() | RuntimeUnavailableError() | ShimDiedError():
            return False
        case BackupCheckMissingError():
            return False
        case ContainerStartError():
            return not error.node_fault
        case BackupCheckNotRunError():  # Only a dump's load needs the temporary instance.
            return request.trial is not None and not request.file
        case _:
            return True


async def _open_store(repository: restic.ResticRepository, *, create: bool) -> BackupJobReport:
    """Open or create a store. One that cannot be written is still good for restores."""
    try:
        has_existed = await restic.ensure_repository(repository, create=create)
    except (
        restic.RepositoryNotFoundError,
        restic.WrongStorePasswordError,
        restic.StoreTimeoutError,
    ):
        raise
    except restic.BackupStoreError as error:
        try:
            await restic.ensure_repository(
                dataclasses.replace(repository, read_only=True), create=False
            )
        except restic.BackupStoreError:
            raise error from None
        is_busy = isinstance(error, restic.StoreLockedError)
        return BackupJobReport(
            done=True, has_existed=True, write_error="" if is_busy else error.what
        )
    return BackupJobReport(done=True, has_existed=has_existed)


def _list_ids(snapshots: list[restic.ResticSnapshot]) -> tuple[str, ...]:
    return tuple(item.short_id for item in filter_complete_snapshots(snapshots))


def _lineage_tags(request: VolumeBackupRequest) -> tuple[str, ...]:
    return (
        snapshot_lineage_tag(request.line),
        *backup_lineage.owner_tags(request.owner, request.lines),
        writers.writer_tag(request.writer),
        *((backup_lineage.DEFAULT_RETENTION_TAG,) if request.has_default_retention else ()),
    )


def _describe_skipped_backups(
    request: VolumeRestoreRequest,
    skipped: list[restic.ResticSnapshot],
    history: list[restic.ResticSnapshot],
) -> Iterator[str]:
    """Yield a warning for each other cluster that has newer backups than the restored one."""
    by_origin: dict[str, list[restic.ResticSnapshot]] = {}
    for item in skipped:
        owner = backup_lineage.get_snapshot_owner(item)
        name = restic.get_cluster_name(owner)
        if item not in history:
            name = writers.format_writer_name(name, writers.get_writer(item))
            origin = f"{name}, which ran on another copy of the server's disk"
        elif owner not in ("", request.owner):
            origin = f"{name}, from which this cluster was rebuilt"
        else:
            continue
        by_origin.setdefault(origin, []).append(item)
    for origin, items in by_origin.items():
        ids = ", ".join(item.short_id for item in items[-MAX_NAMED_BACKUPS:])
        yield (
            f"skipped the newer backups of cluster {origin}: {ids}; if you need that cluster's "
            f"data of {items[-1].time:%Y-%m-%d %H:%M} UTC instead, run: {request.user_command} "
            f"--at {items[-1].short_id}"
        )


def _describe_missed_backup(
    request: VolumeRestoreRequest, chosen: restic.ResticSnapshot, missed: restic.ResticSnapshot
) -> str:
    return (
        f"if this server has started from a disk snapshot, backup {chosen.short_id} lacks what the "
        "original server wrote after that snapshot; in that case, to restore that server's last "
        f"backup, of {missed.time:%Y-%m-%d %H:%M} UTC, run: {request.user_command} "
        f"--at {missed.short_id}"
    )


def _format_backup_command(config: ResticRepositoryConfig) -> str:
    """Return the command that backs up a repository's volume."""
    return f"mill volume backup {config.name.removeprefix('volumes/')}"


def _describe_missing_backup(
    request: VolumeRestoreRequest, snapshots: list[restic.ResticSnapshot]
) -> str:
    latest_ids = ", ".join(
        item.short_id for item in filter_complete_snapshots(snapshots)[-MAX_NAMED_BACKUPS:]
    )
    if not latest_ids:
        hint = f"create one with: {_format_backup_command(request.place)}"
    elif request.snapshot:
        hint = f"choose one of the latest backups: {latest_ids}"
    else:
        hint = f"to use another cluster's, choose it with --at: {latest_ids}"
    missing = f"backup {request.snapshot} not found" if request.snapshot else "no backup found"
    return f"{missing}; {hint}"


def _format_error(error: MillError) -> str:
    return f"{error.what}; {error.hint}" if error.hint else error.what


# -- restoring: into a staging directory, which is renamed once it is complete ---------------------


class VolumeRestorer:
    """Restores backups as volumes, through a staging directory that a restarted agent clears.

    `claim_container` protects a temporary container, which has no allocation, from removal as
    drift.
    """

    def __init__(
        self,
        runtime: ContainerRuntime,
        commands: BackupCommandRunner,
        volumes_dir: Path,
        claim_container: Callable[[str], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self._loader = BackupLoader(runtime, commands, volumes_dir, claim_container)
        self._room = RestoreRoomGuard(volumes_dir)
        self._volumes_dir = volumes_dir

    def clear_staging(self) -> None:
        """Move unfinished restores aside and delete them in the background, since they may be
        large.
        """
        staging_dir = self._volumes_dir / STAGING_DIR
        trash_dir = self._volumes_dir / STAGING_TRASH_DIR
        if staging_dir.is_dir():
            trash_dir.mkdir(mode=0o700, exist_ok=True)
            staging_dir.rename(trash_dir / secrets.token_hex(4))
        if trash_dir.is_dir():
            threading.Thread(target=shutil.rmtree, args=(trash_dir, True), daemon=True).start()

    async def check_room(
        self,
        request: VolumeRestoreRequest,
        repository: restic.ResticRepository,
        snapshot: restic.ResticSnapshot,
    ) -> int:
        """Return the room that a restore needs, or 0 if the request does not ask for it.

        Raises NoRoomForRestoreError if the disk lacks that room.
        """
        if request.claimed_bytes is None:
            return 0
        size_bytes = await _find_size_bytes(request, repository, snapshot)
        if DUMP_TAG in snapshot.tags and not request.file:
            # Only the load shows the size. The dump may be much smaller, or much larger.
            used_bytes = await measure_disk_usage(self._volumes_dir / request.like)
            size_bytes = min(size_bytes, max(0, used_bytes))
        await self._room.wait_for_room(request.claimed_bytes + size_bytes)
        return size_bytes

    async def restore(
        self,
        request: VolumeRestoreRequest,
        repository: restic.ResticRepository,
        snapshot: restic.ResticSnapshot,
        on_progress: Callable[[str], None],
        origin: DumpOrigin,
    ) -> tuple[bytes, ...]:
        """Restore a backup snapshot as the volume directory `request.into`. Return the nonces of
        the secrets that are known to be passwords in the restored data.

        With `request.verify`, the backup is only tested and the restored data is discarded.
        """
        target_dir = self._volumes_dir / request.into
        if target_dir.is_dir() and not request.verify:
            return ()  # an earlier agent finished the restore but exited before reporting it
        staged_dir = self._volumes_dir / STAGING_DIR / request.into
        await _remove_tree(staged_dir)
        staged_dir.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        is_dump = DUMP_TAG in snapshot.tags
        restore = partial(self._restore_dump, origin) if is_dump else self._restore_files
        size_bytes = await _find_size_bytes(request, repository, snapshot)
        repository = dataclasses.replace(repository, restore_bytes=size_bytes)
        # A loaded database may be much smaller than its dump.
        min_bytes = size_bytes if request.file or not is_dump else 0
        try:
            kept_secrets = await self._room.run(
                lambda: restore(request, repository, snapshot, staged_dir, on_progress),
                min_bytes,
                repository.state_dir,
            )
            if not request.verify:
                # The cluster switches to this data, so a power cut must not lose any of it.
                await sync_filesystem(staged_dir)
                staged_dir.rename(target_dir)
                await asyncio.to_thread(sync_directory, self._volumes_dir)
        finally:
            await _remove_tree(staged_dir)
        return kept_secrets

    async def _restore_files(
        self,
        request: VolumeRestoreRequest,
        repository: restic.ResticRepository,
        snapshot: restic.ResticSnapshot,
        staged_dir: Path,
        on_progress: Callable[[str], None],
    ) -> tuple[bytes, ...]:
        warn_of_unused_command(request, "this backup is a copy of files", on_progress)
        parts = staged_dir.with_name(f"{staged_dir.name}.parts")
        await _remove_tree(parts)
        try:
            await restic.restore_directory(repository, snapshot.id, parts, verify=request.verify)
            (restored_dir,) = parts.iterdir()
            restored_dir.rename(staged_dir)
        finally:
            await _remove_tree(parts)
        await self._loader.check_files(request, on_progress)
        return ()

    async def _restore_dump(
        self,
        origin: DumpOrigin,
        request: VolumeRestoreRequest,
        repository: restic.ResticRepository,
        snapshot: restic.ResticSnapshot,
        staged_dir: Path,
        on_progress: Callable[[str], None],
    ) -> tuple[bytes, ...]:
        async def produce(consume: ChunkConsumer) -> None:
            await restic.restore_stream(repository, snapshot.id, consume)

        return await self._loader.load_dump(request, produce, staged_dir, on_progress, origin)


async def _find_size_bytes(
    request: VolumeRestoreRequest,
    repository: restic.ResticRepository,
    snapshot: restic.ResticSnapshot,
) -> int:
    size_bytes = request.dump_sizes.get(snapshot.short_id)
    return size_bytes or await restic.measure_restore_bytes(repository, snapshot)


async def _remove_tree(directory: Path) -> None:
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
