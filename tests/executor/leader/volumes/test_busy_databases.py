"""A database that is too busy for the short pause is still backed up each night."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.backups import file_backups
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.spec import Volume
from reconciler.plan.backups.methods import choose_next_method
from reconciler.plan.backups.problems import find_backup_problems
from reconciler.plan.backups.restore_warnings import warn_about_restored_data
from tests.executor.leader.backup_harness import DAY_MS, BackupHarness, backup_harness
from tests.executor.world import slow_start_service, task
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow
__all__ = ["backup_harness"]


async def deploy_database(harness: BackupHarness, image: str) -> None:
    cluster = harness.cluster
    volume = Volume(name="rows", path="/data", size_bytes=10**6)
    spec = replace(slow_start_service("sql", volumes=(volume,)), image=f"registry.test/{image}:ok")
    await cluster.has_ended(await cluster.deploy(spec))
    harness.node.init_repositories("volumes/rows")
    directory = harness.node.volumes / cluster.ledger.state.volumes["rows"].folder
    (directory / "PG_VERSION").write_text("17")


async def pass_night(harness: BackupHarness) -> tuple[str, int]:
    """Return what kind of backup the night has left, and how often it has paused the database."""
    before = harness.cluster.ledger.state.backups.get("rows", VolumeBackups()).last
    harness.node.containers.paused_allocs.clear()
    await harness.advance(DAY_MS)
    backup = (await harness.until(lambda backups: backups.last != before, "rows")).newest_snapshot
    kind = "dump" if backup.dump else "unpaused" if backup.is_unpaused else "paused"
    return kind, len(harness.node.containers.paused_allocs)


def list_problems(harness: BackupHarness) -> list[str]:
    problems = find_backup_problems(harness.cluster.ledger.state, harness.cluster.clock.wall_ms())
    return [problem.text for problem in problems if problem.volume == "rows"]


@pytest.mark.parametrize(
    ("image", "nights"),
    [("postgres", [("dump", 1), ("dump", 0)]), ("app", [("paused", 2), ("paused", 1)])],
)
async def test_night_goes_on_with_another_method_and_the_next_begins_with_it(
    backup_harness: BackupHarness, monkeypatch: pytest.MonkeyPatch, image: str, nights: list
) -> None:
    await deploy_database(backup_harness, image)
    monkeypatch.setattr(file_backups, "SHORT_PAUSE_S", 0)
    monkeypatch.setattr(file_backups, "SMALL_VOLUME_FILES", 0)
    assert [await pass_night(backup_harness) for _ in nights] == nights
    stored = list(backup_harness.node.store.glob("volumes/rows/snapshots/*"))
    assert len(stored) == (2 if image == "postgres" else 4), "no first pass of a failed attempt"
    assert list_problems(backup_harness) == []


async def test_unpaused_copy_is_the_last_resort_and_the_long_pause_is_not_repeated(
    backup_harness: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deploy_database(backup_harness, "postgres")
    assert await pass_night(backup_harness) == ("paused", 1)
    monkeypatch.setattr(file_backups, "SHORT_PAUSE_S", 0)
    monkeypatch.setattr(file_backups, "MAX_PAUSE_S", 0)
    backup_harness.node.containers.fails = True
    assert [await pass_night(backup_harness) for _ in range(2)] == [
        ("unpaused", 2),
        ("unpaused", 1),
    ]
    (problem,) = list_problems(backup_harness)
    assert "unpaused copy" in problem
    assert "it is broken" in problem
    state = backup_harness.cluster.ledger.state
    (warning,) = warn_about_restored_data(state, "rows")
    assert warning.endswith(f"--at {state.backups['rows'].snapshots[0].id}")

    job = await backup_harness.operations.start_job("verify", "rows")
    *_, step = [step async for step in backup_harness.operations.follow_job("rows", job)]
    assert (step.phase, step.message) == ("done", "readable")

    backup_harness.node.containers.fails = False
    assert await pass_night(backup_harness) == ("dump", 1)
    assert list_problems(backup_harness) == []


async def test_migration_waits_for_the_dump_that_mill_has_chosen(
    backup_harness: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = backup_harness.cluster
    containers = backup_harness.node.containers
    await deploy_database(backup_harness, "postgres")
    monkeypatch.setattr(file_backups, "SHORT_PAUSE_S", 0)
    await pass_night(backup_harness)
    await backup_harness.until(lambda backups: backups.last and not backups.job)
    containers.may_finish.clear()
    await backup_harness.stop_leader()
    spec = cluster.ledger.state.live_spec("db")  # its own dump would keep the node busy
    unscheduled = replace(spec.volumes[0], backup=None, needs_backup=False)
    await cluster.has_ended(await cluster.deploy(replace(spec, volumes=(unscheduled,)), scale=True))
    await backup_harness.advance(DAY_MS)
    await wait_until(lambda: containers.running_dumps)
    migration = task("migrate", "done", run="before", depends_on=("sql",))
    deploy = await cluster.deploy(tasks=(migration,))
    state = await cluster.until(lambda state: state.runs or state.deploys[deploy].waiting_since_ms)
    assert not state.runs
    containers.may_finish.set()
    assert (await cluster.has_ended(deploy)).outcome == "deployed"


async def test_unhealthy_database_gets_the_long_pause_instead_of_a_dump(
    backup_harness: BackupHarness,
) -> None:
    await deploy_database(backup_harness, "postgres")
    await backup_harness.advance(DAY_MS)
    job = (await backup_harness.until(lambda backups: backups.job, "rows")).job
    state = backup_harness.cluster.ledger.state
    assert choose_next_method(state, "rows", job, "postgres") == "dump"
    starting = {key: replace(alloc, status="starting") for key, alloc in state.allocations.items()}
    state = replace(state, allocations=starting)
    assert choose_next_method(state, "rows", job, "postgres") == "long_pause"


async def test_chosen_dump_is_not_used_for_mongodb_on_the_same_volume(
    backup_harness: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = backup_harness.cluster
    await deploy_database(backup_harness, "postgres")
    with monkeypatch.context() as patch:
        patch.setattr(file_backups, "SHORT_PAUSE_S", 0)
        patch.setattr(file_backups, "SMALL_VOLUME_FILES", 0)
        assert await pass_night(backup_harness) == ("dump", 1)
    spec = replace(cluster.ledger.state.live_spec("sql"), image="registry.test/mongo:ok")
    await cluster.has_ended(await cluster.deploy(replace(spec, strategy="recreate")), 20)
    assert await pass_night(backup_harness) == ("paused", 1)
