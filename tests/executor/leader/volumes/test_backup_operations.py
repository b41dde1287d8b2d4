"""Requests for backups and restores. No loop runs, so each test decides how a job ends."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.recovery_operations import RecoveryOperations
from reconciler.executor.rpc.messages import BackupJobReport
from reconciler.executor.rpc.peer_client import BACKUP_JOB_RPC, PeerClient
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import IMAGES_BACKUP_KEY, BackupSnapshot, Preview, VolumeRecovery
from reconciler.language.spec import EnvironmentAlias, EnvVar, SecretRef, Volume, VolumeBackupSpec
from reconciler.plan.backups.policies import NO_STORE_MESSAGE
from tests.executor.world import service, task, virtual_time_world, world
from tests.support.fake_replica import memory_ledger

PASSWORD = "a long password"
HOLD = c.MarkVolumeLost("db", True, VolumeRecovery(status="held"))


def make_operations(ledger) -> BackupOperations:
    return BackupOperations(ledger, None, "node-2", b"k" * 32, os.urandom, lambda _: "copying")


@pytest.fixture
async def operations(tmp_path: Path) -> AsyncIterator[BackupOperations]:
    """Yield the operations of the leader node-2. The volumes `db` and `files` are on node-1."""
    async with virtual_time_world(tmp_path, 2) as w:
        for name in ("db", "files"):
            volume = Volume(name=name, path="/data", size_bytes=1, backup=VolumeBackupSpec())
            await w.has_ended(await w.deploy(service(name, volumes=(volume,))))
        await w.unlead()
        operations = make_operations(w.ledger)
        await submit(operations, c.SetBackupStore(operations.describe_store("/a", "key", PASSWORD)))
        yield operations


def change_state(operations: BackupOperations, **fields: object) -> BackupOperations:
    """Return the operations of a copy of the cluster, in which these fields of the state differ."""
    ledger, replica = memory_ledger()
    replica.machine.state = replace(operations.ledger.state, index=0, **fields)
    return make_operations(ledger)


def change_services(operations: BackupOperations, **changes: dict) -> BackupOperations:
    """Return the operations of a copy of the cluster, in which these services' specs differ."""
    specs = operations.ledger.state.specs
    return change_state(
        operations,
        specs={key: replace(spec, **changes.get(spec.name, {})) for key, spec in specs.items()},
    )


async def submit(operations: BackupOperations, *commands: c.AnyCommand) -> None:
    for command in commands:
        await operations.ledger.propose_command(command)


async def record_backup(operations: BackupOperations, volume: str, dump: bool = False) -> None:
    await submit(
        operations,
        c.BeginBackupJob(job="b", kind="backup", volume=volume, node="node-1"),
        c.EndBackupJob(
            job="b", volume=volume, snapshots=(BackupSnapshot(id="aa", at_ms=1, dump=dump),)
        ),
    )


async def test_store_keeps_the_credentials_that_a_change_omits(
    operations: BackupOperations,
) -> None:
    with pytest.raises(Unprocessable, match="invalid backup location"):
        operations.describe_store("relative", None, PASSWORD)
    with pytest.raises(Unprocessable, match="invalid backup location"):
        await operations.set_backup_location("relative", None, "")
    with pytest.raises(Unprocessable, match="the password is too short"):
        await operations.set_backup_location("/b", "other", "short")
    for key, password, expected in (
        (None, "", ("key", PASSWORD)),
        ("new", "", ("new", PASSWORD)),
        ("", "another password", ("", "another password")),
    ):
        generated, _ = await operations.set_backup_location("/b", key, password, is_dry_run=True)
        assert not generated
        assert (operations.get_store_key(), operations.get_backup_password()) == expected
    for password in ("", PASSWORD):
        await operations.unset_backup_location()
        generated, _ = await operations.set_backup_location("/b", None, password, is_dry_run=True)
        assert {password, generated} == {"", operations.get_backup_password()}


@pytest.mark.parametrize(
    ("has_store", "has_backup", "password", "is_named"),
    [
        (True, False, "another password", True),
        (True, True, PASSWORD, False),
        (True, True, "", False),
        (False, True, "", True),
        (False, False, "", False),
    ],
)
async def test_new_password_names_the_volumes_with_their_own_location(
    operations: BackupOperations,
    password: str,
    *,
    has_store: bool,
    has_backup: bool,
    is_named: bool,
) -> None:
    volume = Volume(name="db", path="/data", size_bytes=1, backup=VolumeBackupSpec(to="/own"))
    operations = change_services(operations, db={"volumes": (volume,)})
    if has_backup:
        await submit(
            operations,
            c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-1", location="/own"),
            c.EndBackupJob(job="b", volume="db", snapshots=(BackupSnapshot(id="aa", at_ms=1),)),
        )
    if not has_store:
        await operations.unset_backup_location()
    _, warnings = await operations.set_backup_location("/b", None, password, is_dry_run=True)
    assert [text.split()[1] for text in warnings if "`to`" in text] == ["db"] * is_named


async def test_requests_without_a_store_are_refused(operations: BackupOperations) -> None:
    await operations.unset_backup_location()
    before = operations.ledger.state
    with pytest.raises(NotFound, match=NO_STORE_MESSAGE):
        operations.get_backup_password()
    with pytest.raises(Unprocessable, match=NO_STORE_MESSAGE):
        await operations.start_job("restore", "db")
    with pytest.raises(Unprocessable, match=NO_STORE_MESSAGE):
        await anext(RecoveryOperations(operations).restore_lost("db", True, "", ""))
    assert operations.ledger.state is before


async def test_restore_from_or_into_the_wrong_volume_is_refused(
    operations: BackupOperations,
) -> None:
    copies = {name: record.folder for name, record in operations.ledger.state.volumes.items()}
    await submit(
        operations,
        c.MarkVolumeLost("db", True),
        c.MoveVolumes(("files",), "node-2"),
        c.EndVolumeMove(("files",)),
    )
    for name in (IMAGES_BACKUP_KEY, "deleted"):
        await record_backup(operations, name)
    before = operations.ledger.state
    for volume, snapshot, from_volume, message in (
        ("typo", "", None, "not found"),
        (IMAGES_BACKUP_KEY, "", None, "not found"),
        ("db", copies["db"], "deleted", "is an older copy of db"),
        ("files", copies["files"], None, "but the volume is on node-2"),
    ):
        with pytest.raises(MillError, match=message):
            await operations.start_job("restore", volume, snapshot, from_volume=from_volume)
    with pytest.raises(NotFound, match="typo"):
        await anext(RecoveryOperations(operations).restore_lost("typo", True, "", ""))
    assert operations.ledger.state is before
    for volume in ("db", "deleted"):  # neither has a node
        job = await operations.start_job("restore", volume, from_volume=volume)
        assert (job.node, job.seed_volume) == ("node-2", "")


async def test_only_a_retry_or_a_plain_restore_of_a_held_volume_joins_a_running_job(
    operations: BackupOperations,
) -> None:
    await record_backup(operations, "files")
    job = await operations.start_job("restore", "db", request="r")
    assert await operations.start_job("restore", "db", request="r") == job
    with pytest.raises(MillError, match="already in progress"):
        await operations.start_job("restore", "db")
    await submit(operations, HOLD)
    assert await operations.start_job("restore", "db") == job
    for kind, options in (
        ("verify", {}),
        ("restore", {"snapshot": "aa"}),
        ("restore", {"from_volume": "files"}),
    ):
        with pytest.raises(MillError, match="already in progress"):
            await operations.start_job(kind, "db", **options)


async def test_result_of_a_later_job_is_not_reported_as_that_of_a_restore(
    operations: BackupOperations,
) -> None:
    jobs = {name: await operations.start_job("restore", name) for name in ("db", "files")}
    for name, job in jobs.items():
        await submit(operations, c.EndBackupJob(volume=name, job=job.id, error="damaged"))
        await record_backup(operations, name)
    await operations.start_job("restore", "db")
    for name, job in jobs.items():
        with pytest.raises(NotFound, match="no longer available"):
            _ = [step async for step in operations.follow_job(name, job)]


@pytest.mark.parametrize("is_backed_up", [True, False])
async def test_restore_of_all_volumes_spares_those_that_are_not_held(
    operations: BackupOperations, is_backed_up: bool
) -> None:
    ledger, recovery = operations.ledger, RecoveryOperations(operations)
    if is_backed_up:
        await record_backup(operations, "files")
    before = ledger.state
    assert [step.phase async for step in await recovery.restore_all("q", "")] == ["done"]
    assert ledger.state is before
    await submit(operations, HOLD)
    await recovery.restore_all("r", "")
    assert ledger.state.volumes["db"].recovery.status == "requested"
    assert ledger.state.volumes["files"] == before.volumes["files"]
    assert ledger.state.backups.get("files") == before.backups.get("files")


RESTORE = c.BeginBackupJob(job="j", kind="restore", volume="db", node="node-1")
END = c.EndBackupJob(job="j", volume="db")
ACTIVATE = c.ActivateRestoredVolume("db", "j")
BACKUP, FAIL = replace(RESTORE, kind="backup"), replace(END, error="damaged")


async def test_retried_restore_of_all_volumes_restores_only_the_held_one_and_only_once(
    operations: BackupOperations,
) -> None:
    recovery = RecoveryOperations(operations)
    await record_backup(operations, "files")
    await submit(operations, HOLD, replace(RESTORE, kind="verify"))
    progress = await recovery.restore_all("r", "")
    next_step = asyncio.ensure_future(anext(progress))
    done, _ = await asyncio.wait([next_step], timeout=2)  # of virtual time
    assert not done, "the verification is not reported as the restore"
    await submit(operations, END, RESTORE, ACTIVATE, END)
    await next_step
    before = operations.ledger.state.backups
    retried = await recovery.restore_all("r", "")
    assert operations.ledger.state.backups == before
    assert [step.phase async for step in retried] == ["volume_done", "done"]


@pytest.mark.parametrize(
    ("history", "phase", "reason"),
    [
        (
            [c.SetBackupStore(None)],
            "failed",
            "restored by itself after: mill volume store LOCATION",
        ),
        ([RESTORE, FAIL], "failed", "retry with: mill volume restore db"),
        ([c.MarkVolumeLost("db")], "failed", "it is no longer held"),
        ([RESTORE, ACTIVATE, FAIL], "failed", "damaged"),
        ([RESTORE, ACTIVATE, END, BACKUP, FAIL, replace(BACKUP, job="k")], "done", ""),
    ],
)
async def test_restore_of_a_lost_volume_reports_its_own_result(
    operations: BackupOperations, history, phase: str, reason: str
) -> None:
    await submit(operations, HOLD)
    progress = RecoveryOperations(operations).restore_lost("db", True, "r", "")
    await anext(progress)
    assert operations.ledger.state.volumes["db"].recovery.status == "requested"
    await submit(operations, *history)
    *_, last = [step async for step in progress]
    assert last.phase == phase
    assert last.reason.endswith(reason)


async def test_restore_reports_each_step_once_and_ends_only_with_its_job(
    operations: BackupOperations,
) -> None:
    async def collect(progress) -> list[tuple[str, str]]:
        return [(step.phase, step.message) async for step in progress]

    messages: dict[str, str] = {}
    operations = replace(operations, job_progress=messages.get)
    progress = RecoveryOperations(operations).restore_lost("db", True, "r", "")
    await anext(progress)
    await submit(operations, RESTORE, ACTIVATE)
    job = operations.ledger.state.backups["db"].job
    followers = [
        asyncio.create_task(collect(steps))
        for steps in (progress, operations.follow_job("db", job))
    ]
    for message in ("copying", ""):  # a new leader does not know the job's progress yet
        messages[job.id] = message
        done, _ = await asyncio.wait(followers, timeout=2)  # of virtual time
        assert not done
    await submit(operations, END)
    for follower in followers:
        assert await follower == [("begun", "restore"), ("doing", "copying"), ("done", "")]
    retried = await collect(RecoveryOperations(operations).restore_lost("db", True, "r", ""))
    assert (retried[-1][0], operations.ledger.state.volumes["db"].folder) == ("done", job.folder)


async def test_volume_of_a_preview_is_not_backed_up(
    operations: BackupOperations,
) -> None:
    state = operations.ledger.state
    operations = change_state(
        operations,
        volumes=state.volumes | {"db": replace(state.volumes["db"], preview="shop-v2")},
        preview_sources={"shop-v2": Preview(parent_source="shop", ref="v2", slug="v2")},
    )
    with pytest.raises(Conflict, match="is deleted with preview shop-v2"):
        await operations.start_job("backup", "db")
    assert not operations.ledger.state.backups
    assert await operations.start_job("restore", "db"), "a user may restore it by name"


async def test_restore_of_all_volumes_is_left_to_the_next_leader(
    operations: BackupOperations,
) -> None:
    for name in ("db", "files"):
        await record_backup(operations, name)
    await submit(operations, HOLD)
    ledger, replica = memory_ledger()
    replica.machine.state, replica.leading = replace(operations.ledger.state, index=0), False
    with pytest.raises(Unavailable):  # the client retries this, but not a failed volume
        await RecoveryOperations(make_operations(ledger)).restore_all("r", "ada")
    assert not replica.entries


async def test_store_is_spared_from_pruning_only_if_it_had_backups_before_the_change(
    tmp_path: Path,
) -> None:
    report = BackupJobReport(done=True)

    async def open_store(_request) -> AsyncIterator[BackupJobReport]:
        yield report

    async with world(tmp_path, 1) as w:
        await w.nodes["node-1"].restart_as_faulty_peer({BACKUP_JOB_RPC: open_store})
        jobs = BackupJobClient(PeerClient(w.ledger, w.nodes["node-1"].credentials))
        operations = replace(make_operations(w.ledger), jobs=jobs, local_node="node-1")

        async def set_store(location: str) -> tuple[str, ...]:
            return (await operations.set_backup_location(location, None, PASSWORD))[1]

        assert [await set_store("/a"), await set_store("/b")] == [(), ()]
        report = replace(report, has_existed=True, write_error="read-only")
        spared, read_only = await set_store("/a")
        assert "nothing in it is pruned" in spared
        assert read_only == "restores will work, but backups will fail: read-only"


async def test_volume_that_is_only_declared_or_that_no_service_uses_can_be_restored(
    operations: BackupOperations,
) -> None:
    for fields, node in (({"volumes": {}}, "node-2"), ({"services": {}}, "node-1")):
        assert (await change_state(operations, **fields).start_job("restore", "db")).node == node


async def test_held_volume_is_restored_on_the_node_of_its_older_copy_or_else_where_it_fits(
    operations: BackupOperations,
) -> None:
    copy = operations.ledger.state.volumes["db"].folder
    await submit(operations, HOLD)
    for drained, snapshot in (("node-2", ""), ("node-1", copy)):
        cluster = change_state(operations)
        await submit(cluster, c.DrainNode(drained))
        assert (await cluster.start_job("restore", "db", snapshot)).node == "node-1"


async def follow_to_end(operations: BackupOperations, job, error: str = "") -> list:
    """End a job of the volume `db`, and return all of its steps."""
    await submit(operations, c.EndBackupJob(volume="db", job=job.id, error=error))
    return [step async for step in operations.follow_job("db", job)]


def list_warnings(steps: list) -> list[str]:
    return [step.message for step in steps if step.message.startswith("warning: ")]


def dump_with(*command: str) -> tuple[Volume]:
    backup = VolumeBackupSpec(command=command, restore_command=command and ("load",))
    return (Volume(name="db", path="/data", size_bytes=1, backup=backup),)


@pytest.mark.parametrize(("kind", "warnings", "size"), [("backup", 1, 0), ("verify", 0, -1)])
async def test_only_a_backup_reports_its_size_and_warns_about_an_incomplete_dump(
    operations: BackupOperations, kind: str, warnings: int, size: int
) -> None:
    operations = change_services(operations, db={"volumes": dump_with("pg_dump", "app")})
    await record_backup(operations, "db")
    steps = await follow_to_end(operations, await operations.start_job(kind, "db"))
    assert ["leaves out" in text for text in list_warnings(steps)] == [True] * warnings
    assert (steps[-1].snapshot, steps[-1].bytes) == ("aa", size)


@pytest.mark.parametrize(
    ("secret", "command", "subjects"),
    [("shared", (), []), ("own", (), ["files keep"]), ("own", ("dump",), ["dump may keep"])],
)
async def test_seeding_from_another_environment_warns_only_if_the_secrets_differ(
    operations: BackupOperations, secret: str, command: tuple[str, ...], subjects: list[str]
) -> None:
    def describe(environment: str, secret: str) -> dict:
        env = (EnvVar("PASSWORD", (SecretRef(secret),)),)
        return {"environment": EnvironmentAlias(environment, "db"), "env": env}

    operations = change_services(
        operations,
        db=describe("dev", secret) | {"volumes": dump_with(*command)},
        files=describe("staging", "shared"),
    )
    with pytest.raises(Unprocessable, match="files has no backup"):
        await operations.start_job("restore", "db", from_volume="files")
    await record_backup(operations, "files", dump=bool(command))
    job = await operations.start_job("restore", "db", from_volume="files")
    await submit(operations, c.ActivateRestoredVolume("db", job.id))
    warnings = list_warnings(await follow_to_end(operations, job))
    assert [text.partition(" the passwords of files")[0] for text in warnings] == [
        f"warning: the {subject}" for subject in subjects
    ]


async def test_restore_advises_a_migration_only_if_it_has_replaced_the_data(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        migrate = task("migrate", run="before", depends_on=("db",))
        await w.has_ended(await w.deploy(service("db", volumes=dump_with())))
        await w.has_ended(await w.deploy(tasks=(migrate,)))
        await w.unlead()
        operations = make_operations(w.ledger)
        await submit(operations, c.SetBackupStore(operations.describe_store("/a", None, PASSWORD)))
        for error in ("damaged", ""):
            job = await operations.start_job("restore", "db")
            steps = await follow_to_end(operations, job, error)
            advice = [text.rpartition(": ")[2] for text in list_warnings(steps)]
            assert advice == ([] if error else ["mill run migrate"])
        await submit(operations, HOLD)
        progress = await RecoveryOperations(operations).restore_all("", "")
        await submit(operations, RESTORE, ACTIVATE, END)
        (warning,) = list_warnings([step async for step in progress])
        assert warning.endswith("mill run migrate")
