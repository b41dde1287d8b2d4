"""The backup and restore requests sent to an agent, derived from the state only."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.leader.volumes.backup_job_requests import (
    BackupJobNotReadyError,
    backup_repository_config,
    build_backup_job_request,
)
from reconciler.executor.rpc.messages import VolumeBackupRequest, VolumeRestoreRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    BackupJob,
    BackupJobKind,
    BackupSnapshot,
    BackupStore,
    EncryptedText,
)
from reconciler.language.spec import Volume, VolumeBackupSpec
from tests.fsm.machine import FsmDriver, make_cluster, make_service


def machine_with_backup(backup: VolumeBackupSpec | None, store: bool = True) -> FsmDriver:
    """Return a state machine with `db` on node-1, in its own network, with a volume and scratch
    space.
    """
    machine = make_cluster()
    if store:
        assert not machine.submit(
            c.SetBackupStore(BackupStore(location="/mnt/a", password=EncryptedText(b"", b"")))
        )
    machine.deploy(
        make_service(
            "db",
            network="inside",
            volumes=(
                Volume(name="db", path="/data", size_bytes=1_000_000, backup=backup),
                Volume(name="tmp", path="/scratch", ephemeral=True),
            ),
        )
    )
    return machine


def start_job_and_get_request(machine: FsmDriver, kind: BackupJobKind) -> object:
    assert not machine.submit(c.BeginBackupJob(job="1a2b", kind=kind, volume="db", node="node-1"))
    job = machine.state.backups["db"].job
    assert job is not None
    return build_backup_job_request(machine.state, "db", job, 1)


def test_file_backup_pauses_containers_that_use_the_volume() -> None:
    machine = machine_with_backup(VolumeBackupSpec())
    request = start_job_and_get_request(machine, "backup")
    assert isinstance(request, VolumeBackupRequest)
    (alloc,) = machine.state.allocations
    assert (request.command, request.alloc, request.holders) == ((), "", (alloc,))


@pytest.mark.parametrize("deploy", ["", "d-1"])
def test_request_has_keep_daily_and_marks_the_backup_of_an_upgrade(deploy: str) -> None:
    state = machine_with_backup(VolumeBackupSpec(keep_daily=30)).state
    job = BackupJob(id="1a2b", kind="backup", node="node-1", deploy=deploy)
    request = build_backup_job_request(state, "db", job, 1)
    assert (request.keep_daily, request.is_for_upgrade) == (30, bool(deploy))


def test_dump_waits_for_healthy_container() -> None:
    machine = machine_with_backup(VolumeBackupSpec(command=("pg_dump", "-Fc", "app")))
    (alloc,) = machine.state.allocations
    request = start_job_and_get_request(machine, "backup")
    assert isinstance(request, VolumeBackupRequest)
    assert (request.alloc, request.holders) == (alloc, ())
    machine.advance_alloc(alloc, "running")
    job = machine.state.backups["db"].job
    assert job is not None
    with pytest.raises(
        BackupJobNotReadyError, match="cannot run pg_dump for the backup: db is not healthy"
    ):
        build_backup_job_request(machine.state, "db", job, 1)


def test_verification_container_has_no_network_or_other_data() -> None:
    machine = machine_with_backup(
        VolumeBackupSpec(command=("pg_dump", "-Fc", "app"), check=("psql",))
    )
    request = start_job_and_get_request(machine, "restore")
    assert isinstance(request, VolumeRestoreRequest)
    assert request.command[0] == "pg_restore"
    assert request.check == (), "that is for a trial"
    verification = request.trial
    assert verification is not None
    assert (verification.address, verification.network, verification.leased) == ("", "", False)
    assert [(mount.path, mount.folder) for mount in verification.mounts] == [
        ("/data", request.into),
        ("/scratch", ""),
    ]
    assert verification.alloc not in machine.state.allocations


def test_missing_store_error_hints_how_to_configure_one() -> None:
    with pytest.raises(Unprocessable) as caught:
        start_job_and_get_request(machine_with_backup(VolumeBackupSpec(), store=False), "backup")
    assert "mill volume store LOCATION" in caught.value.hint


@pytest.mark.parametrize(("is_dump", "check"), [(True, ("psql",)), (False, ())])
def test_check_of_a_dump_is_skipped_for_a_copy_of_files(is_dump: bool, check: tuple) -> None:
    machine = machine_with_backup(VolumeBackupSpec(dump="postgres", check=("psql",)))
    assert not machine.submit(c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-1"))
    snapshot = BackupSnapshot(id="aa", at_ms=1, dump=is_dump)
    assert not machine.submit(c.EndBackupJob(volume="db", job="b", snapshots=(snapshot,)))
    assert start_job_and_get_request(machine, "verify").check == check


def test_backup_does_not_start_if_its_volume_is_gone_or_elsewhere() -> None:
    machine = machine_with_backup(VolumeBackupSpec())
    start_job_and_get_request(machine, "backup")
    job = machine.state.backups["db"].job
    with pytest.raises(Unprocessable, match="volume db has no data yet"):
        build_backup_job_request(replace(machine.state, volumes={}), "db", job, 1)
    with pytest.raises(Unprocessable, match="moved to node-1 after the backup was requested"):
        build_backup_job_request(machine.state, "db", replace(job, node="node-2"), 1)
    assert not machine.submit(c.MoveVolumes(("db",), "node-2"))
    with pytest.raises(BackupJobNotReadyError, match="is moving to node-2"):
        build_backup_job_request(machine.state, "db", job, 1)


def test_own_store_of_a_volume_is_not_used_without_its_secret() -> None:
    state = machine_with_backup(VolumeBackupSpec()).state
    with pytest.raises(Unprocessable, match="secret key not found: it is required to access"):
        backup_repository_config(state, "db", "/mnt/b", "key")
