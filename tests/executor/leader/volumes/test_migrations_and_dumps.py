"""A migration and a dump of its database never overlap. The containers are in memory."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.fsm import commands as c
from reconciler.fsm.events import DeployWarningEvent
from reconciler.plan.backups.migrations import (
    GIVE_WAY_AFTER_MS,
    describe_wait_of_deploy,
    must_dump_give_way,
)
from reconciler.plan.backups.undone_migrations import list_volumes_that_lack_task
from tests.executor.leader.backup_harness import DAY_MS, TIMEOUT_S, BackupHarness, backup_harness
from tests.executor.world import service, task
from tests.support.wait import wait_until
from tests.upgrade.versions import WAY_BACK_FORMAT

pytestmark = pytest.mark.slow

__all__ = ["backup_harness"]


async def start_endless_dump(harness: BackupHarness, *, is_scheduled: bool = False) -> None:
    harness.node.containers.may_finish.clear()
    if is_scheduled:
        harness.advance_past_next_due_time()
    harness.start_leader()
    if not is_scheduled:
        await harness.operations.start_job("backup", "db")
    await asyncio.wait_for(harness.node.containers.output_sent.wait(), TIMEOUT_S)


async def deploy_migration(harness: BackupHarness, tag: str = "done", **options: int) -> str:
    migration = task("migrate", tag, run="before", depends_on=("db",))
    return await harness.cluster.deploy(tasks=(migration,), **options)


async def wait_for_notice(harness: BackupHarness, deploy: str) -> str:
    state = await harness.cluster.until(
        lambda state: isinstance(state.deploy_events[deploy][-1].data, DeployWarningEvent)
    )
    return state.deploy_events[deploy][-1].data.message


async def test_migration_waits_for_manual_dump_beyond_its_deadline_and_under_a_new_leader(
    backup_harness: BackupHarness,
) -> None:
    cluster = backup_harness.cluster
    await start_endless_dump(backup_harness)
    unrelated = await cluster.deploy(service("web"), tasks=(task("other", "done", run="before"),))
    assert (await cluster.has_ended(unrelated)).outcome == "deployed"
    deploy = await deploy_migration(backup_harness)
    notice = await wait_for_notice(backup_harness, deploy)
    assert "migrate waits for the backup of volume db until it ends" in notice
    deadline_ms = cluster.ledger.state.deploys[deploy].deadline_ms

    cluster.clock.step_ms += 3_600_000
    await cluster.unlead()
    cluster.lead()
    await wait_until(lambda: cluster.links.get_if_connected("node-1"))
    assert [run.name for run in cluster.ledger.state.runs.values()] == ["other"]
    assert not must_dump_give_way(cluster.ledger.state, "db", cluster.clock.wall_ms())

    backup_harness.node.containers.may_finish.set()
    ended = await cluster.has_ended(deploy)
    assert ended.outcome == "deployed"
    assert ended.deadline_ms >= deadline_ms + 3_600_000
    assert cluster.ledger.state.backups["db"].snapshots


async def test_wait_does_not_run_down_the_leaders_timer(backup_harness: BackupHarness) -> None:
    await start_endless_dump(backup_harness)
    deploy = await deploy_migration(backup_harness, budget_ms=4_000)
    with pytest.raises(TimeoutError):
        await backup_harness.cluster.has_ended(deploy, timeout_s=5)
    backup_harness.node.containers.may_finish.set()
    assert (await backup_harness.cluster.has_ended(deploy)).outcome == "deployed"


async def test_scheduled_dump_gives_way_once_and_is_repeated_after_the_migration(
    backup_harness: BackupHarness,
) -> None:
    cluster, containers = backup_harness.cluster, backup_harness.node.containers
    await start_endless_dump(backup_harness, is_scheduled=True)
    job = cluster.ledger.state.backups["db"].job
    deploy = await deploy_migration(backup_harness, "ok")
    assert "for at most 2 minutes" in await wait_for_notice(backup_harness, deploy)
    assert not must_dump_give_way(cluster.ledger.state, "db", cluster.clock.wall_ms())

    cluster.clock.step_ms += GIVE_WAY_AFTER_MS
    state = await cluster.until(lambda s: any(run.started_ms for run in s.runs.values()))
    await wait_until(lambda: "migration migrate" in backup_harness.operations.job_progress(job.id))
    assert containers.running_dumps == 0
    (run,) = state.runs
    cluster.nodes["node-1"].runtime.ended[run].set_result(ContainerExit(0, oom=False))
    assert (await cluster.has_ended(deploy)).outcome == "deployed"
    await wait_until(lambda: containers.running_dumps == 1)

    second = await deploy_migration(backup_harness)
    assert "until it ends" in await wait_for_notice(backup_harness, second)
    assert not must_dump_give_way(cluster.ledger.state, "db", cluster.clock.wall_ms() + DAY_MS)
    containers.may_finish.set()
    assert (await cluster.has_ended(second)).outcome == "deployed"
    backups = cluster.ledger.state.backups["db"]
    assert (backups.last.id, backups.failure, len(backups.snapshots)) == (job.id, "", 1)
    assert cluster.ledger.state.format <= WAY_BACK_FORMAT


async def test_manual_run_of_migration_that_names_no_database_waits_too(
    backup_harness: BackupHarness,
) -> None:
    cluster = backup_harness.cluster
    tasks = (task("migrate", "done", run="before"), task("report", "done", depends_on=("db",)))
    database = cluster.ledger.state.live_spec("db")
    await cluster.has_ended(await cluster.deploy(database, scale=True, tasks=tasks))
    await start_endless_dump(backup_harness)
    for name in ("migrate", "report"):
        record = cluster.ledger.state.tasks[name]
        fields = {"spec_hash": record.spec_hash, "digest": record.digest, "node": "node-1"}
        await cluster.ledger.propose_command(c.StartRun(run=f"{name}-1", name=name, **fields))
    await cluster.until(lambda state: state.runs["report-1"].has_succeeded)
    assert "migrate-1" not in cluster.nodes["node-1"].runtime.started
    backup_harness.node.containers.may_finish.set()
    await cluster.until(lambda state: state.runs["migrate-1"].has_succeeded)


@pytest.mark.parametrize("changes_database", [False, True])
async def test_migration_waits_for_a_restore_even_if_its_deploy_changes_the_database(
    backup_harness: BackupHarness, changes_database: bool
) -> None:
    cluster = backup_harness.cluster
    backup_harness.start_leader()
    await backup_harness.run_job("backup")
    await backup_harness.stop_leader()
    await backup_harness.operations.start_job("restore", "db")
    database = replace(cluster.ledger.state.live_spec("db"), strategy="recreate")
    changed = [database] if changes_database else []
    migration = task("migrate", "done", run="before", depends_on=("db",))
    deploy = await cluster.deploy(*changed, tasks=(migration,))
    state = await cluster.until(lambda s: s.runs or s.deploys[deploy].waiting_since_ms)
    assert not state.runs
    assert not describe_wait_of_deploy(state, "d-0"), "another deploy does not wait"
    notice = await wait_for_notice(backup_harness, deploy)
    assert "waits for the restore of volume db" in notice
    assert f"mill cancel {deploy}" in notice

    backup_harness.start_leader()
    restore = (await backup_harness.until(lambda backups: backups.job is None)).last
    assert (restore.swapped, restore.error) == (True, "")
    assert (await cluster.has_ended(deploy)).outcome == "deployed"
    (run,) = cluster.ledger.state.runs.values()
    assert run.scheduled_ms >= cluster.ledger.state.backups["db"].restores[0].at_ms
    assert not list_volumes_that_lack_task(cluster.ledger.state, "migrate")


async def test_restore_does_not_come_between_a_migration_and_its_end(
    backup_harness: BackupHarness,
) -> None:
    cluster = backup_harness.cluster
    backup_harness.start_leader()
    await backup_harness.run_job("backup")
    deploy = await deploy_migration(backup_harness, "ok")
    (run,) = (await cluster.until(lambda s: any(r.started_ms for r in s.runs.values()))).runs
    job = await backup_harness.operations.start_job("restore", "db")
    await wait_until(lambda: "for the deploy" in backup_harness.operations.job_progress(job.id))
    cluster.nodes["node-1"].runtime.ended[run].set_result(ContainerExit(0, oom=False))
    assert (await cluster.has_ended(deploy)).outcome == "deployed"
    assert (await backup_harness.until(lambda backups: backups.job is None)).last.error == ""
    assert list_volumes_that_lack_task(cluster.ledger.state, "migrate") == ["db"]
