"""The leader's backup loop, with a real ledger, agents and restic, and in-memory containers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.alarms.restore_rules import evaluate_rival_alarms
from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.cluster_backup import create_backup
from reconciler.executor.leader.volumes.new_volume_restores import restore_new_volumes
from reconciler.executor.leader.volumes.recovery_operations import RecoveryOperations
from reconciler.executor.leader.volumes.volume_work import cancel_work
from reconciler.executor.requests import BackupJobProgress
from reconciler.executor.rpc.messages import ClusterBackupRequest, VolumeBackupRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_backups import cluster_backup_lineage_id, volume_data_lineage_id
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.deploy_receipts import query_receipts
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    Deploy,
    Source,
    VolumeBackups,
    VolumeRecovery,
)
from reconciler.language.spec import Volume, VolumeBackupSpec
from reconciler.plan.backups.problems import find_backup_problems
from reconciler.plan.backups.schedule import FIRST_RETRY_DELAY_MS
from reconciler.plan.backups.store_changes import find_due_first_backups
from reconciler.plan.backups.unprotected_volumes import (
    estimate_loss_of_node,
    find_unprotected_volumes,
)
from reconciler.plan.releases.change_history import list_cluster_changes
from reconciler.util.clock import format_rfc3339
from tests.executor.agent import backup_node
from tests.executor.leader.backup_harness import DAY_MS, TIMEOUT_S, BackupHarness, backup_harness
from tests.executor.stores import init_repository
from tests.executor.world import slow_start_service
from tests.support.wait import wait_until

__all__ = ["backup_harness"]


@pytest.mark.slow
async def test_scheduled_backup_runs_once_across_leader_change(
    backup_harness: BackupHarness,
) -> None:
    backup_harness.node.containers.may_finish.clear()
    backup_harness.advance_past_next_due_time()
    backup_harness.start_leader()
    async with asyncio.timeout(TIMEOUT_S):
        await backup_harness.node.containers.output_sent.wait()
    await backup_harness.stop_leader()
    first_job = backup_harness.cluster.ledger.state.backups["db"].job
    assert first_job is not None
    backup_harness.start_leader()
    backup_harness.node.containers.may_finish.set()
    done = await backup_harness.until(lambda backups: backups.last is not None)
    assert done.last is not None
    assert (done.last.id, done.last.error, len(done.snapshots)) == (first_job.id, "", 1)
    backup_harness.advance_past_next_due_time()
    second = await backup_harness.until(lambda backups: backups.last.id != first_job.id)
    assert len(second.snapshots) == 2, "one a day"


async def test_failed_scheduled_backup_raises_alarm_until_one_succeeds(
    backup_harness: BackupHarness,
) -> None:
    backup_harness.node.containers.fails = True
    backup_harness.advance_past_next_due_time()
    backup_harness.start_leader()
    failed = await backup_harness.until(lambda backups: backups.failure)
    assert "dump ended with 1: it is broken" in failed.failure
    ledger = backup_harness.cluster.ledger
    (alarm,) = find_backup_problems(ledger.state, ledger.clock.wall_ms())
    assert "the backup of volume db failed" in alarm.text
    backup_harness.node.containers.fails = False
    backup_harness.advance_past_next_due_time()
    await backup_harness.until(lambda backups: backups.snapshots)
    assert list(find_backup_problems(ledger.state, ledger.clock.wall_ms())) == []
    await backup_harness.stop_leader()
    (missed,) = find_backup_problems(ledger.state, ledger.clock.wall_ms() + 2 * DAY_MS)
    assert "the backup of volume db was due at" in missed.text


@pytest.mark.slow
async def test_failed_backup_is_retried_and_the_retry_gives_way_to_a_user(
    backup_harness: BackupHarness,
) -> None:
    containers = backup_harness.node.containers
    containers.fails = True
    backup_harness.advance_past_next_due_time()
    backup_harness.start_leader()
    await backup_harness.until(lambda backups: backups.failure_count == 1)
    await backup_harness.advance(FIRST_RETRY_DELAY_MS)
    await backup_harness.until(lambda backups: backups.failure_count == 2)
    containers.fails = False
    containers.may_finish.clear()
    await backup_harness.advance(2 * FIRST_RETRY_DELAY_MS)
    await wait_until(lambda: containers.running_dumps == 1, TIMEOUT_S)
    job = await backup_harness.operations.start_job("backup", "db")
    containers.may_finish.set()
    done = await backup_harness.until(lambda backups: backups.last.id == job.id)
    assert (done.failure, done.failure_count) == ("", 0)


async def test_job_that_keeps_raising_fails_and_does_not_block_the_next_one(
    backup_harness: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = "reconciler.executor.leader.volumes.backup_job_driver"
    backup_harness.start_leader()
    with monkeypatch.context() as patch:
        patch.setattr(f"{module}.RETRY_DELAY_S", 0.01)
        patch.setattr(f"{module}.build_backup_job_request", lambda *_: 1 / 0)
        await backup_harness.operations.start_job("backup", "db")
        failed = await backup_harness.until(lambda backups: backups.failure)
    assert "ZeroDivisionError" in failed.failure
    await backup_harness.operations.start_job("backup", "db")
    await backup_harness.until(lambda backups: backups.snapshots and not backups.failure)


@pytest.mark.slow
@pytest.mark.parametrize("backup_harness", [2], indirect=True)
@pytest.mark.parametrize("target", [CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY])
async def test_backup_of_a_dead_leader_is_finished_by_its_successor(
    backup_harness: BackupHarness, target: str
) -> None:
    ledger = backup_harness.cluster.ledger
    await backup_harness.cluster.nodes["node-2"].down()
    await ledger.propose_command(
        c.BeginBackupJob(job="orphan", kind="backup", volume=target, node="node-2")
    )
    await ledger.propose_command(c.SetNodeStatus("node-2", "down"))
    backup_harness.start_leader()
    async with asyncio.timeout(TIMEOUT_S):
        state = await ledger.wait_until(lambda state: state.backups[target].last is not None)
    assert (state.backups[target].last.id, state.backups[target].failure) == ("orphan", "")


async def test_restore_onto_down_node_is_rejected_with_hint(backup_harness: BackupHarness) -> None:
    backup_harness.start_leader()
    await backup_harness.cluster.ledger.propose_command(c.SetNodeStatus("node-1", "down"))
    with pytest.raises(Conflict, match="db is on node-1, which is down") as caught:
        await backup_harness.operations.start_job("restore", "db")
    assert "mill volume forget --lost db" in caught.value.hint


@pytest.mark.slow
async def test_restore_can_be_undone(backup_harness: BackupHarness) -> None:
    backup_harness.start_leader()
    ledger = backup_harness.cluster.ledger
    before = ledger.state.volumes["db"].folder
    assert (await backup_harness.run_job("backup")).phase == "done"
    restored = await backup_harness.run_job("restore")
    assert (restored.phase, restored.reason) == ("done", "")
    now = ledger.state.volumes["db"]
    (alloc,) = [item for item in ledger.state.allocations.values() if item.live]
    content = (backup_harness.node.volumes / now.folder / "rows").read_text()
    assert content == f"rows{alloc.id}\n", "what was restored, and what its container wrote since"
    assert [item.folder for item in now.copies] == [before]
    (backup,) = ledger.state.backups["db"].snapshots
    assert (backup.bytes, bool(backup.verified_ms), backup.fault) == (4, False, ""), (
        "it had no test"
    )
    assert (await backup_harness.run_job("restore", before)).phase == "done"
    assert ledger.state.volumes["db"].folder == before
    missing = await backup_harness.run_job("restore", "ffff")
    assert "backup ffff not found" in missing.reason
    assert ledger.state.volumes["db"].folder == before


async def test_restore_records_its_author_in_changes_and_receipts(
    backup_harness: BackupHarness,
) -> None:
    ledger = backup_harness.cluster.ledger
    backup_harness.start_leader()
    assert (await backup_harness.run_job("backup")).phase == "done"
    job = await backup_harness.operations.start_job("restore", "db", by="dan")
    assert [step async for step in backup_harness.operations.follow_job("db", job)][
        -1
    ].phase == "done"
    change = list_cluster_changes(ledger.state)[0]
    assert (change.summary, change.by) == ("Restored volume db", "dan")
    _, acts = query_receipts(ledger.state, format_rfc3339(change.at_ms)[:4])
    assert [(act.what, act.by) for act in acts] == [("restore of volume db", "dan")]


@pytest.mark.slow
async def test_volume_seeded_from_another_volume_keeps_its_own_lineage(
    backup_harness: BackupHarness,
) -> None:
    """With the other volume's lineage, its next scheduled backup would be rejected."""
    cluster = backup_harness.cluster
    backup_harness.start_leader()
    backup = await backup_harness.run_job("backup")
    cluster.clock.step_ms += 1_000  # a lineage is named after its creation time
    settings = VolumeBackupSpec(command=("dump",), restore_file="rows")
    volume = Volume(name="copy", path="/data", size_bytes=1_000_000, backup=settings)
    await cluster.has_ended(await cluster.deploy(slow_start_service("copy", volumes=(volume,))))
    before = cluster.ledger.state
    assert volume_data_lineage_id(before, "copy") != volume_data_lineage_id(before, "db")
    job = await backup_harness.operations.start_job("restore", "copy", from_volume="db")
    *_, last_step = [step async for step in backup_harness.operations.follow_job("copy", job)]
    assert (last_step.phase, last_step.snapshot) == ("done", backup.snapshot), last_step.reason
    after = cluster.ledger.state
    assert volume_data_lineage_id(after, "copy") == volume_data_lineage_id(before, "copy")
    assert (after.backups["copy"].snapshots, after.backups["db"]) == ((), before.backups["db"])


async def collect_steps(steps: AsyncIterator[BackupJobProgress]) -> list[BackupJobProgress]:
    async with asyncio.timeout(TIMEOUT_S):
        return [step async for step in steps]


@pytest.mark.slow
async def test_lost_volume_stays_held_while_the_store_fails_and_then_gets_its_data(
    backup_harness: BackupHarness,
) -> None:
    ledger, repository = backup_harness.cluster.ledger, backup_harness.node.store / "volumes/db"
    backup_harness.start_leader()
    recovery = RecoveryOperations(backup_harness.operations)
    backup = await backup_harness.run_job("backup")
    loss = estimate_loss_of_node(ledger.state, ledger.state.volumes["db"])
    assert loss.total_reason == "the backups are on node-1 too"
    lineage = volume_data_lineage_id(ledger.state, "db")
    repository.rename(repository.with_name("away"))
    *_, failed = await collect_steps(recovery.restore_lost("db", True, "one", "dan"))
    assert failed.phase == "failed"
    assert f"the store has lost backup {backup.snapshot}" in failed.reason
    *_, failed = await collect_steps(await recovery.restore_all("two", "dan"))
    assert (failed.phase, failed.reason) == ("failed", "db")
    assert not any(alloc.live for alloc in ledger.state.active_allocs_of_service("db"))
    repository.with_name("away").rename(repository)
    *_, restored, done = await collect_steps(await recovery.restore_all("three", "dan"))
    assert (restored.phase, restored.snapshot, done.phase) == (
        "volume_done",
        backup.snapshot,
        "done",
    )
    directory = ledger.state.volumes["db"].folder
    assert (backup_harness.node.volumes / directory / "rows").read_text().startswith("rows")
    assert volume_data_lineage_id(ledger.state, "db") == lineage
    *_, done = await collect_steps(await recovery.restore_all("three", "dan"))
    assert (done.phase, ledger.state.volumes["db"].folder) == ("done", directory), "only a retry"


async def test_lost_volume_without_backup_starts_empty_and_reports_a_failure(
    backup_harness: BackupHarness,
) -> None:
    backup_harness.start_leader()
    recovery = RecoveryOperations(backup_harness.operations)
    *_, last = await collect_steps(recovery.restore_lost("db", True, "", "dan"))
    assert (last.phase, "it starts empty" in last.reason) == ("failed", True)
    async with asyncio.timeout(TIMEOUT_S):
        await backup_harness.cluster.ledger.wait_until(lambda state: state.volumes["db"].has_data)


@pytest.mark.slow
async def test_volume_that_is_newer_than_the_cluster_backup_gets_its_data_when_it_is_deployed(
    backup_harness: BackupHarness,
) -> None:
    cluster, node = backup_harness.cluster, backup_harness.node
    ledger = cluster.ledger
    node.init_repositories("volumes/late")
    lost = {"line": "lost-1", "keep": 7, "command": ("dump",), "folder": "late.1"}
    place = node.backup_location("volumes/late")
    backup = await node.run_job(VolumeBackupRequest(term=1, job="old", place=place, **lost))
    origin = ClusterRestore(cluster="lost", finished_ms=1)
    cluster.replica.machine.state = replace(ledger.state, restore=origin)
    backup_harness.start_leader()
    cluster.restore_volumes = partial(restore_new_volumes, backup_harness.operations)
    await cluster.unlead()
    cluster.lead()

    async def deploy(name: str) -> Deploy:
        settings = VolumeBackupSpec(command=("dump",), restore_file="rows")
        volume = Volume(name=name, path="/data", size_bytes=1_000_000, backup=settings)
        spec = slow_start_service(name, volumes=(volume,))
        return await cluster.has_ended(await cluster.deploy(spec), TIMEOUT_S)

    def read_rows() -> str:
        return (node.volumes / ledger.state.volumes["late"].folder / "rows").read_text()

    data = node.store / "volumes/late/data"
    for broken in (node.store, data):  # the lookup fails, and then the restore
        broken.rename(broken.with_name("away"))
        failed = await deploy("late")
        assert "volume late" in failed.failure.reason
        assert failed.failure.has_external_cause, "so a source tries again"
        assert not list(ledger.state.allocs_of_deploy(failed.id))
        broken.with_name("away").rename(broken)
    deployed = await deploy("late")
    assert (deployed.outcome, read_rows()[:4]) == ("deployed", "rows")
    assert backup.snapshot in deployed.warnings[0]
    assert (await deploy("new")).outcome == "deployed", "the store has no backup of it"
    await cluster.has_ended(await cluster.deploy(remove=("late",)))
    await ledger.propose_command(c.DeleteVolume("late"))
    assert (await deploy("late")).outcome == "deployed"
    assert not read_rows().startswith("rows"), "a deleted volume does not come back"


@pytest.mark.slow
async def test_deploy_restores_a_held_volume_with_its_own_version(
    backup_harness: BackupHarness,
) -> None:
    cluster, node, ledger = (
        backup_harness.cluster,
        backup_harness.node,
        backup_harness.cluster.ledger,
    )
    backup_harness.start_leader()
    cluster.restore_volumes = partial(restore_new_volumes, backup_harness.operations)
    await cluster.unlead()
    cluster.lead()

    async def deploy(restore_file: str) -> Deploy:
        settings = VolumeBackupSpec(command=("dump",), restore_file=restore_file)
        volume = Volume(name="db", path="/data", size_bytes=1_000_000, backup=settings)
        spec = slow_start_service("db", volumes=(volume,), strategy="recreate")
        return await cluster.has_ended(await cluster.deploy(spec), TIMEOUT_S)

    await backup_harness.run_job("backup")
    await deploy("")
    recovery = RecoveryOperations(backup_harness.operations)
    *_, failed = await collect_steps(recovery.restore_lost("db", True, "one", "dan"))
    assert "It stays held" in failed.reason
    before = set(ledger.state.allocations)
    assert "cannot restore volume db, which stays held" in (await deploy("x" * 300)).failure.reason
    assert ledger.state.volumes["db"].is_held
    fixed = await deploy("fixed")
    assert fixed.outcome == "deployed"
    assert (node.volumes / ledger.state.volumes["db"].folder / "fixed").read_text() == "rows"
    started = [alloc for alloc in ledger.state.allocations.values() if alloc.id not in before]
    assert [alloc.deploy for alloc in started] == [fixed.id], "the old version never ran on it"
    assert (await backup_harness.until(lambda backups: backups.job is None)).last.error == ""


def create_second_store(node: backup_node.BackupTestNode) -> Path:
    store = node.store.with_name("second")
    for name in ("cluster", "volumes/db"):
        init_repository(store / name, backup_node.PASSWORD_TEXT)
    return store


@pytest.mark.slow
async def test_cancelled_first_backup_in_a_new_store_is_not_repeated_at_once(
    backup_harness: BackupHarness,
) -> None:
    node, cluster = backup_harness.node, backup_harness.cluster
    backup_harness.start_leader()
    await backup_harness.run_job("backup")
    node.containers.may_finish.clear()
    await backup_harness.operations.set_backup_location(str(create_second_store(node)), None, "")
    await backup_harness.until(lambda backups: backups.job)
    await cancel_work(backup_harness.operations, cluster.volumes, "db", "ada", "")
    state = cluster.ledger.state
    assert find_due_first_backups(state, state.time_ms) == []
    assert find_due_first_backups(state, state.time_ms + 2 * 3_600_000) == ["db"]


@pytest.mark.slow
async def test_volume_is_unprotected_in_a_new_store_until_mill_has_backed_it_up_there(
    backup_harness: BackupHarness,
) -> None:
    node, ledger = backup_harness.node, backup_harness.cluster.ledger
    second = create_second_store(node)
    backup_harness.start_leader()
    old = [(await backup_harness.run_job("backup")).snapshot for _ in range(2)]
    node.containers.may_finish.clear()
    _, warnings = await backup_harness.operations.set_backup_location(str(second), None, "")
    assert "no recorded backup of db" in warnings[0]
    await backup_harness.until(lambda backups: backups.job)
    assert [volume.name for volume in find_unprotected_volumes(ledger.state, 0)] == ["db"]
    loss = estimate_loss_of_node(ledger.state, ledger.state.volumes["db"])
    assert str(node.store) in loss.total_reason
    refused = await backup_harness.run_job("restore")  # it replaces the automatic backup
    assert f"mill volume store {node.store}" in refused.reason
    node.containers.may_finish.set()
    await backup_harness.until(lambda backups: backups.snapshots)
    assert list(find_unprotected_volumes(ledger.state, 0)) == []
    assert len(list((second / "volumes/db/snapshots").iterdir())) == 1

    settings = VolumeBackupSpec(command=("dump",), restore_file="rows", keep=1)
    volume = Volume(name="db", path="/data", size_bytes=1_000_000, backup=settings)
    cluster = backup_harness.cluster
    spec = slow_start_service("db", volumes=(volume,), strategy="recreate")
    await cluster.has_ended(await cluster.deploy(spec))
    await backup_harness.operations.set_backup_location(str(node.store), None, "")
    assert (await backup_harness.run_job("restore")).snapshot == old[-1]
    newest = (await backup_harness.run_job("backup")).snapshot
    stored = {path.name[:8] for path in (node.store / "volumes/db/snapshots").iterdir()}
    assert stored == {*old, newest}, "a rescue prunes nothing"
    cluster.clock.step_ms += 8 * DAY_MS
    newest = (await backup_harness.run_job("backup")).snapshot
    stored = {path.name[:8] for path in (node.store / "volumes/db/snapshots").iterdir()}
    assert stored == {newest}


async def test_lost_volume_stays_held_if_only_the_previous_store_has_its_backup(
    backup_harness: BackupHarness,
) -> None:
    node, ledger = backup_harness.node, backup_harness.cluster.ledger
    backup_harness.start_leader()
    await backup_harness.run_job("backup")
    node.containers.fails = True
    await backup_harness.operations.set_backup_location(str(create_second_store(node)), None, "")
    await backup_harness.until(lambda backups: backups.failure)
    recovery = RecoveryOperations(backup_harness.operations)
    *_, failed = await collect_steps(recovery.restore_lost("db", True, "one", "dan"))
    assert f"only in the previous store {node.store}" in failed.reason
    assert ledger.state.volumes["db"].is_held


@pytest.mark.slow
async def test_cluster_backup_that_was_chosen_by_its_id_resumes_no_source(
    backup_harness: BackupHarness,
) -> None:
    ledger = backup_harness.cluster.ledger
    await ledger.propose_command(c.PutSource(Source(name="prod", url="file:///app")))
    backup_harness.node.export_cluster = lambda password: create_backup(
        ledger.state, backup_node.KEY, password, os.urandom
    )
    backup_harness.start_leader()
    async with asyncio.timeout(TIMEOUT_S):
        state = await ledger.wait_until(lambda s: bool(s.backups.get("", VolumeBackups()).last))
    for at, resumed in (("", ("prod",)), (state.backups[""].snapshots[0].id, ())):
        backup, origin = await backup_harness.operations.fetch_cluster_backup(state.store, at)
        assert backup.contents.running_sources == resumed
        assert not origin.tokens_omitted, "it is the newest backup"


@pytest.mark.slow
async def test_change_during_a_cluster_backup_is_backed_up_after_a_leader_change(
    backup_harness: BackupHarness,
) -> None:
    node, ledger = backup_harness.node, backup_harness.cluster.ledger
    node.export_cluster = lambda password: create_backup(
        ledger.state, backup_node.KEY, password, os.urandom
    )
    # The previous leader started a backup, but did not record its end.
    await ledger.propose_command(c.BeginBackupJob(job="a", kind="backup", volume="", node="node-1"))
    place, line = node.backup_location("cluster"), cluster_backup_lineage_id(ledger.state)
    await node.run_job(ClusterBackupRequest(term=1, job="a", place=place, line=line))
    await ledger.propose_command(c.PutSource(Source(name="prod", url="file:///app")))
    backup_harness.cluster.clock.step_ms += 60_000
    backup_harness.start_leader()
    async with asyncio.timeout(TIMEOUT_S):
        state = await ledger.wait_until(lambda state: len(state.backups[""].snapshots) == 2)
    backup, _ = await backup_harness.operations.fetch_cluster_backup(state.store, "")
    assert backup.contents.running_sources == ("prod",)


async def test_cluster_that_was_replaced_raises_an_alarm_for_a_day(
    backup_harness: BackupHarness,
) -> None:
    node, ledger = backup_harness.node, backup_harness.cluster.ledger
    original, place = cluster_backup_lineage_id(ledger.state), node.backup_location("cluster")
    await node.run_job(
        ClusterBackupRequest(term=1, job="other", place=place, line="new", replaces=original)
    )
    await ledger.propose_command(c.BeginBackupJob(job="a", kind="backup", volume="", node="node-1"))
    await ledger.propose_command(c.EndBackupJob(volume="", job="a"))
    backup_harness.cluster.clock.step_ms += 60_000
    backup_harness.start_leader()
    async with asyncio.timeout(TIMEOUT_S):
        state = await ledger.wait_until(lambda state: bool(state.backups[""].rivals))
    (alarm,) = evaluate_rival_alarms(state, state.time_ms)
    assert (alarm.subject, "to replace it" in alarm.summary) == ("new", True)
    assert list(evaluate_rival_alarms(state, state.time_ms + 2 * DAY_MS)) == []


async def test_leader_learns_which_containers_are_paused(backup_harness: BackupHarness) -> None:
    cluster = backup_harness.cluster
    (alloc,) = cluster.ledger.state.allocations
    agent = cluster.links.get("node-1")
    with cluster.nodes["node-1"].supervisor.mark_paused([alloc]):
        await wait_until(lambda: agent.heartbeat.paused, timeout_s=TIMEOUT_S)
        assert agent.heartbeat.paused == (alloc,)
    await wait_until(lambda: not agent.heartbeat.paused, timeout_s=TIMEOUT_S)


@pytest.mark.slow
async def test_restore_of_all_volumes_gives_each_volume_of_a_node_its_own_data(
    backup_harness: BackupHarness,
) -> None:
    cluster, node = backup_harness.cluster, backup_harness.node
    volume = replace(cluster.ledger.state.live_spec("db").volumes[0], name="other")
    await cluster.has_ended(await cluster.deploy(slow_start_service("other", volumes=(volume,))))
    node.init_repositories("volumes/other")
    backup_harness.start_leader()
    operations = backup_harness.operations
    for name in ("db", "other"):
        node.containers.output_chunks = (f"rows of {name}".encode(),)
        await collect_steps(operations.follow_job(name, await operations.start_job("backup", name)))
    for name in ("db", "other"):
        held = c.MarkVolumeLost(name, True, VolumeRecovery(status="held"))
        await cluster.ledger.propose_command(held)
    *_, last = await collect_steps(await RecoveryOperations(operations).restore_all("key", "dan"))
    assert last.phase == "done"
    for name, record in cluster.ledger.state.volumes.items():
        assert (node.volumes / record.folder / "rows").read_text().startswith(f"rows of {name}")


async def test_store_that_cannot_be_opened_does_not_replace_the_current_one(
    backup_harness: BackupHarness, tmp_path: Path
) -> None:
    backup_harness.start_leader()
    await backup_harness.stop_leader()
    ledger, before = backup_harness.cluster.ledger, backup_harness.cluster.ledger.state.store
    init_repository(tmp_path / "taken/cluster", "somebody else's password")
    (tmp_path / "file").touch()
    for name, password, hint in (
        ("taken", "", "--password-file"),
        ("taken", "a wrong password", "check the password"),
        ("file", "", ""),
    ):
        with pytest.raises(MillError) as caught:
            await backup_harness.operations.set_backup_location(
                str(tmp_path / name), None, password
            )
        assert (caught.value.problem_type == "store-taken") == (name == "taken")
        assert not hint or hint in caught.value.hint
        assert ledger.state.store == before


@pytest.mark.parametrize("backup_harness", [3], indirect=True)
async def test_first_store_warns_about_running_nodes_that_cannot_use_it(
    backup_harness: BackupHarness,
) -> None:
    backup_harness.start_leader()
    await backup_harness.stop_leader()
    await backup_harness.cluster.unlead()
    operations, ledger = backup_harness.operations, backup_harness.cluster.ledger
    await ledger.propose_command(c.SetNodeStatus("node-3", "down"))
    await operations.unset_backup_location()
    for password in (backup_node.PASSWORD_TEXT, ""):
        _, warnings = await operations.set_backup_location(
            backup_harness.node.location, None, password
        )
        assert [text.split()[0] for text in warnings if "cannot use" in text] == ["node-2"]
        assert "is on the disk of node-1" in warnings[-1]
        assert not any("backups will fail" in text for text in warnings)
        assert not ledger.state.store.returned_ms, "the cluster has had no other store"
