"""Build the request to an agent for a backup, a restore or a test in the log."""

from __future__ import annotations

from typing import assert_never

from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.executor.leader.container_start_request import (
    alloc_start_request,
    backup_verification_start_request,
    encrypted_registry_credentials,
)
from reconciler.executor.leader.volumes.image_backups import image_job_request
from reconciler.executor.leader.volumes.restore_from_other_volume import is_other_environment
from reconciler.executor.rpc.messages import (
    BackupJobRequest,
    ClusterBackupRequest,
    EncryptedSecret,
    ResticRepositoryConfig,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.fsm.apply_backups import (
    cluster_backup_lineage_id,
    is_volume_held,
    restore_lineages,
    restored_lineage_id,
    volume_data_lineage_id,
)
from reconciler.fsm.apply_volumes import containers_using_volumes
from reconciler.fsm.backup_contents import images_to_back_up
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    STORE_KEY_LABEL,
    STORE_PASSWORD_LABEL,
    BackupJob,
    BackupStore,
    VolumeBackups,
)
from reconciler.language.backups import RestoreMethod
from reconciler.language.dump_scripts import build_dump_command, describe_command
from reconciler.plan.backups.images import services_awaiting_image_restore
from reconciler.plan.backups.methods import can_change_method, find_implied_dump
from reconciler.plan.backups.migrations import find_migration_ahead_of_dump
from reconciler.plan.backups.needs import IMPLIED_BACKUP_FORMAT
from reconciler.plan.backups.policies import (
    NO_STORE_HINT,
    NO_STORE_MESSAGE,
    VolumeBackupPolicy,
    find_backup,
    find_backup_policy,
    find_backup_policy_in_deploys,
)
from reconciler.plan.backups.retention import count_kept_weeks
from reconciler.plan.backups.store_changes import is_pruning_postponed
from reconciler.plan.backups.verification import find_backup_to_spare
from reconciler.plan.data.upgrades import (
    MAX_OPTIONAL_BACKUP_SILENCE_S,
    is_backup_for_client,
    is_optional_backup,
    list_pinned_backups,
)

CLUSTER_REPOSITORY_NAME = "cluster"


def is_recovery(state: State, volume: str, job: BackupJob) -> bool:
    """Return True if a job looks for the newest backup of a held volume."""
    return is_volume_held(state, volume) and not job.snapshot and not job.seed_volume


def is_seeded_by_user(job: BackupJob) -> bool:
    """Return True for `mill volume restore --from`, as opposed to the seeding of a new preview."""
    return bool(job.seed_volume) and not job.preview


class BackupJobNotReadyError(Conflict):
    """A backup, restore or verification job cannot run yet, for example because its service is
    unhealthy, but may be able to soon.
    """

    problem_type = "not-yet"


class ImageRestorePendingError(BackupJobNotReadyError):
    """The job needs an image that is still being restored, and waits for it without a timeout."""

    problem_type = "image-comes"


class MigrationPendingError(BackupJobNotReadyError):
    """A dump waits for a migration, which has its own timeout."""

    problem_type = "migration-pending"


def backup_repository_config(
    state: State, volume: str, location: str = "", secret: str = ""
) -> ResticRepositoryConfig:
    """Return a volume's backup repository, in the cluster's store or at the volume's own
    `location`.
    """
    store = state.store
    if store is None:
        raise Unprocessable(NO_STORE_MESSAGE, hint=NO_STORE_HINT)
    name = {CLUSTER_BACKUP_KEY: CLUSTER_REPOSITORY_NAME, IMAGES_BACKUP_KEY: "images"}.get(
        volume, f"volumes/{volume}"
    )
    if not location:
        return ResticRepositoryConfig(
            store=store.location,
            name=name,
            password=encrypted_backup_password(store),
            marked=True,
            read_only=state.drill,
            keeps_all=is_pruning_postponed(state, volume),
            key=EncryptedSecret(STORE_KEY_LABEL, store.key.nonce, store.key.sealed)
            if store.key
            else None,
        )
    if secret and secret not in state.secrets:
        raise Unprocessable(
            f"secret {secret} not found: it is required to access {location}",
            hint=f"set it with: mill secret set {secret}",
        )
    return ResticRepositoryConfig(
        store=location,
        name=name,
        password=encrypted_backup_password(store),
        key=encrypted_registry_credentials(state, secret),
        read_only=state.drill,
    )


def encrypted_backup_password(store: BackupStore) -> EncryptedSecret:
    """Return the password that encrypts all backups, in its encrypted form."""
    return EncryptedSecret(STORE_PASSWORD_LABEL, store.password.nonce, store.password.sealed)


def build_backup_job_request(
    state: State, volume: str, job: BackupJob, term: int
) -> BackupJobRequest:
    """Return the agent request for a job.

    Raises BackupJobNotReadyError if it has to wait, such as for a service, and Unprocessable if it
    cannot run.
    """
    backups = state.backups.get(
        job.seed_volume if is_seeded_by_user(job) else volume, VolumeBackups()
    )
    place = backup_repository_config(
        state, job.seed_volume or volume, backups.location, backups.secret
    )
    if volume == CLUSTER_BACKUP_KEY:
        return ClusterBackupRequest(
            term=term,
            job=job.id,
            place=place,
            line=cluster_backup_lineage_id(state),
            images=images_to_back_up(state),
            replaces=state.restore.lineage if state.restore and state.restore.finished_ms else "",
            replaced_ms=state.restore.finished_ms if state.restore else 0,
            is_first=backups.last is None,
            writer=state.backup_writer,
        )
    if volume == IMAGES_BACKUP_KEY:
        return image_job_request(
            state, job, place, backup_repository_config(state, CLUSTER_BACKUP_KEY), term
        )
    match job.kind:
        case "backup":
            return _build_backup_request(state, volume, job, place, term)
        case "restore" | "verify":
            return _build_restore_request(state, volume, job, place, term)
        case _:
            assert_never(job.kind)


def _build_backup_request(
    state: State, volume: str, job: BackupJob, place: ResticRepositoryConfig, term: int
) -> VolumeBackupRequest:
    record = state.volumes.get(volume)
    config = find_backup_policy(state, volume)
    if record is None or not record.node:
        raise Unprocessable(
            f"nothing to back up: volume {volume} has no data yet",
            hint="list volumes with: mill volume list",
        )
    if record.move is not None:
        raise BackupJobNotReadyError(
            f"cannot start the backup: volume {volume} is moving to {record.move.to}",
            hint="wait for the move to finish, then try again",
        )
    if record.node != job.node:
        raise Unprocessable(
            f"volume {volume} moved to {record.node} after the backup was requested",
            hint=f"try again: mill volume backup {volume}",
        )
    command = config.backup.command if config else ()
    dump = config.backup.dump if config else ""
    has_fallback = can_change_method(state, volume, job)
    method = job.method if has_fallback or job.deploy else ""
    if method == "dump":
        dump = find_implied_dump(state, volume)
    if config and dump and (spec := state.live_spec(config.service)):
        command = build_dump_command(dump, spec.port)
    alloc = ""
    holder_ids: tuple[str, ...] = ()
    if command:
        assert config is not None, "it has a command"
        if task := find_migration_ahead_of_dump(state, volume, job):
            raise MigrationPendingError(f"the dump starts after the migration {task}")
        alloc = next(
            (
                holder.id
                for holder in state.active_allocs_of_service(config.service)
                if holder.live and holder.status == "healthy" and holder.node == record.node
            ),
            "",
        )
        if not alloc:
            raise BackupJobNotReadyError(
                f"cannot run {describe_command(command)} for the backup: {config.service} is not "
                "healthy",
                hint=f"see why with: mill logs {config.service}",
            )
    else:
        holder_ids = tuple(
            holder.id
            for holder in containers_using_volumes(state, [volume])
            if holder.node == record.node
        )
    backups = state.backups.get(volume, VolumeBackups())
    container = alloc_start_request(state, state.allocations[alloc], term) if alloc else None
    has_block = config is not None and config.volume.backup is not None
    is_optional = is_optional_backup(state, volume, job)
    has_schedule = bool(config and config.backup.schedule)
    is_implied = job.is_implied and state.all_nodes_support_format(IMPLIED_BACKUP_FORMAT)
    is_brief = is_implied and not has_block and method != "long_pause"
    is_nightly = is_implied and bool(job.due_ms) and not has_schedule
    if config is None and not is_nightly:
        place = replace(place, keeps_all=True)  # its retention is unknown
    return VolumeBackupRequest(
        term=term,
        job=job.id,
        place=place,
        folder=record.folder,
        line=volume_data_lineage_id(state, volume),
        # An upgrade's backup is pinned only once it exists, and must displace none until then.
        keep=(config.backup.keep if config else 7) + bool(job.deploy),
        keep_daily=config.backup.keep_daily if config else 0,
        keep_weekly=count_kept_weeks(config.volume.backup if config else None),
        has_default_retention=(config is not None or is_nightly) and not has_block,
        is_for_upgrade=bool(job.deploy),
        pinned=list_pinned_backups(state, volume),
        command=command,
        alloc=alloc,
        holders=holder_ids,
        known=bool(backups.snapshots) and not _replaces_lost_repository(backups, job),
        recorded=tuple(snapshot.id for snapshot in backups.snapshots),
        last_job=backups.last.id if backups.last else "",
        anew=not job.due_ms or bool(restored_lineage_id(state, volume)),
        owner=cluster_backup_lineage_id(state),
        lines=restore_lineages(state, volume),
        cluster=backup_repository_config(state, CLUSTER_BACKUP_KEY),
        writer=state.backup_writer,
        only_if_first=job.is_implied and not job.due_ms,
        is_implied=is_implied,
        is_nightly=is_nightly,
        has_schedule=has_schedule,
        has_short_pause=is_brief or is_backup_for_client(state, job.deploy, volume),
        max_silence_s=MAX_OPTIONAL_BACKUP_SILENCE_S if is_optional else 0,
        spared=find_backup_to_spare(state, volume),
        pause=method != "unpaused" and (config is None or config.backup.pause),
        method=method,
        has_fallback=has_fallback,
        env=container.env if container else (),
        files=container.files if container else (),
        is_built_in_dump=bool(dump),
    )


def _replaces_lost_repository(backups: VolumeBackups, job: BackupJob) -> bool:
    """Return True if a user backs up a volume whose backups are known to be gone.

    A volume's own location is left out, because nothing shows whether its disk is mounted.
    """
    is_manual = not (job.due_ms or job.is_implied or job.deploy)
    newest = backups.newest_snapshot
    return is_manual and not backups.location and bool(newest and newest.id in backups.missing)


def _choose_check(
    state: State, volume: str, job: BackupJob, policy: VolumeBackupPolicy
) -> tuple[str, ...]:
    """Return the `check` of a test. That of a dump needs a server, which a copy of files lacks."""
    if job.kind != "verify":
        return ()
    backup = find_backup(state, volume, job.snapshot)
    needs_server = policy.backup.dump or policy.restore_method.command
    return () if needs_server and backup and not backup.dump else policy.backup.check


def _format_restore_command(volume: str, job: BackupJob) -> str:
    """Return the command that repeats a restore, or "" for a test or a preview."""
    if job.kind != "restore" or job.preview:
        return ""
    source = f" --from {job.seed_volume}" if job.seed_volume else ""
    return f"mill volume restore {volume}{source}"


def _build_restore_request(
    state: State, volume: str, job: BackupJob, place: ResticRepositoryConfig, term: int
) -> VolumeRestoreRequest:
    # A dump is loaded by the volume's own service, so that the database gets that service's
    # password. A new preview has no service yet, and borrows the one of the original volume.
    loaded_as = job.seed_volume if job.preview else volume
    config = find_backup_policy(state, loaded_as)
    record = state.volumes.get(loaded_as)
    if config is None or job.deploy or is_volume_held(state, loaded_as):
        config = find_backup_policy_in_deploys(state, loaded_as) or config
    if config and not config.deploy and config.service in services_awaiting_image_restore(state):
        raise ImageRestorePendingError(
            f"the image of {config.service} must be restored from backup first"
        )
    restore_settings = config.restore_method if config else RestoreMethod()
    revision = state.live_revision(config.service) if config and not config.deploy else None
    backups = state.backups.get(job.seed_volume or volume, VolumeBackups())
    return VolumeRestoreRequest(
        term=term,
        job=job.id,
        place=place,
        into=job.folder,
        snapshot=job.snapshot,
        like=record.folder if record else "",
        command=restore_settings.command,
        file=restore_settings.file,
        check=_choose_check(state, volume, job, config) if config else (),
        trial=backup_verification_start_request(
            state,
            config.service,
            job.node,
            term,
            job.id,
            config.volume,
            job.folder,
            deploy=config.deploy,
        )
        if config
        else None,
        verify=job.kind == "verify",
        lines=restore_lineages(state, job.seed_volume or volume),
        owner=cluster_backup_lineage_id(state),
        writer=state.backup_writer,
        cluster=backup_repository_config(state, CLUSTER_BACKUP_KEY),
        user_command=_format_restore_command(volume, job),
        only_lines=is_recovery(state, volume, job),
        is_command_inferred=bool(config and not config.backup.restore_command),
        is_command_for_built_in_dump=bool(config and config.backup.overrides_load),
        is_other_environment=bool(job.preview)
        or is_other_environment(state, volume, job.seed_volume or volume),
        deployed_ms=revision.at_ms if revision and not job.seed_volume else 0,
        dump_sizes={item.id: item.bytes for item in backups.snapshots if item.dump},
    )
