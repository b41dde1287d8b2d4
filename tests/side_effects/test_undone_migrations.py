"""A restore undoes the record of a migration, and only the right commands run it again."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from tests.side_effects.migrating_apps import HEALTH, AppWorld

pytestmark = pytest.mark.stored_data

ROWS = 'volume "rows" { path = "/data"; size = "1Gi"; shared = true; backup { verify = false } }'
SHARED_ROWS = ROWS.replace("; backup { verify = false }", "")
OTHERS = f"""\
service "other" {{ image = "registry.test/other:1"; {HEALTH} }}
task "assets" {{ image = "registry.test/schema:1"; run = "before" }}
"""
SERVER = f"""\
service "db" {{ image = "registry.test/db:1"; {HEALTH}; {ROWS} }}
task "migrate" {{
  image = "registry.test/schema:1"; run = "before"; depends_on = ["db"]; env {{ DATA = "rows" }}
}}
{OTHERS}"""
EMBEDDED = f"""\
service "db" {{ image = "registry.test/db:1"; {HEALTH}; {ROWS}; upgrade {{ }} }}
task "migrate" {{ image = "registry.test/schema:1"; run = "before"; {SHARED_ROWS} }}
{OTHERS}"""
each_stack = pytest.mark.parametrize("stack", [SERVER, EMBEDDED], ids=["server", "embedded"])


def get_schema(apps: AppWorld) -> int:
    return apps.get_data("rows").formats.get("schema", 1)  # a simulated move copies nothing


def migrate_after_backup(apps: AppWorld, stack: str, *, git: bool = False) -> None:
    database = stack.partition("\n")[0]
    apps.install(database, git=git)
    apps.change(database, stack)
    apps.apply()
    if apps.state.volumes["rows"].node == "node-1":
        apps.run("mill volume move rows node-3")
    apps.mill("volume backup rows")
    apps.set_tag("2", "schema")
    apps.apply()
    apps.disks.starts.clear()


@each_stack
@pytest.mark.parametrize("git", [False, True])
def test_only_mill_deploy_repeats_what_a_restore_has_undone(
    apps: AppWorld, stack: str, git: bool
) -> None:
    migrate_after_backup(apps, stack, git=git)
    assert "the next `mill deploy` runs it" in apps.mill("volume restore rows")
    apps.mill("volume backup rows")  # newer than the migration, but without it
    apps.mill("volume restore rows")
    apps.mill("restart other")
    if git:
        apps.set_tag("2", "other")
        apps.apply()
    assert get_schema(apps) == 1
    apps.disks.starts.clear()
    assert "migrate runs again: the restore of volume rows" in apps.mill("deploy")
    assert (get_schema(apps), apps.disks.starts) == (2, ["migrate schema:2"])
    assert "no changes" in apps.mill("deploy")
    assert "hotfix" not in apps.mill("status")


def test_undoing_the_restore_brings_the_record_back(apps: AppWorld) -> None:
    migrate_after_backup(apps, SERVER)
    folder = apps.state.volumes["rows"].folder
    apps.mill("volume restore rows")
    apps.mill(f"volume restore rows --at {folder}")
    assert "no changes" in apps.mill("deploy")


@each_stack
@pytest.mark.parametrize("fails", [False, True])
def test_lost_volume_is_migrated_at_once_and_only_once(
    apps: AppWorld, stack: str, fails: bool
) -> None:
    migrate_after_backup(apps, stack)
    node = apps.state.volumes["rows"].node
    apps.cluster.power_off(node)
    apps.wait_until(lambda: apps.state.nodes[node].status == "down")
    apps.disks.failing_images = {"schema:2"} if fails else set()
    output = apps.mill("volume forget rows --lost", code=int(fails))
    assert (get_schema(apps), "mill run migrate" in output) == (1 if fails else 2, fails)
    apps.cluster.wait(60)
    assert [start for start in apps.disks.starts if "schema" in start] == ["migrate schema:2"]


@each_stack
@pytest.mark.parametrize("changes_database", [False, True])
def test_deploy_during_a_restore_migrates_the_restored_data(
    apps: AppWorld, stack: str, changes_database: bool
) -> None:
    migrate_after_backup(apps, stack)
    apps.add_note("after the backup")
    apps.disks.extra_s["rows"] = 30
    leader = apps.cluster.processes[apps.cluster.log.leader].node.ledger
    begin = c.BeginBackupJob(
        job="restore", kind="restore", volume="rows", node=apps.state.volumes["rows"].node
    )
    apps.when(lambda: True, lambda: leader.propose_command(begin))
    apps.wait_until(lambda: apps.has_job("rows"))
    apps.set_tag("3", "schema")
    if changes_database:
        apps.set_tag("2", "db")
    assert "waits for the restore of volume rows" in apps.apply()
    apps.wait_until(lambda: not apps.has_job("rows") and "db" in apps.list_running())
    assert (get_schema(apps), apps.get_data("rows").notes) == (3, [])
    assert apps.list_running()["db"].mounts[0].folder == apps.state.volumes["rows"].folder
    assert "no changes" in apps.mill("deploy")


def test_recovery_ends_although_its_migration_cannot_start(apps: AppWorld) -> None:
    migrate_after_backup(apps, SERVER.replace('["db"]', '["db", "other"]'))
    apps.mill("scale other=0")
    node = apps.state.volumes["rows"].node
    apps.cluster.power_off(node)
    apps.wait_until(lambda: apps.state.nodes[node].status == "down")
    assert "task migrate will run once" in apps.mill("volume forget rows --lost")
    apps.mill("scale other=1")
    apps.wait_until(lambda: get_schema(apps) == 2)
