"""The `upgrade` block: an image changes only on request, after a backup, with time to start."""

from __future__ import annotations

import pytest

from tests.side_effects.migrating_apps import SLOW_START_S, STACK, WATCHED_WIKI, WIKI, AppWorld

pytestmark = pytest.mark.stored_data


def list_digests(apps: AppWorld) -> dict[str, str]:
    tasks = {name: task.digest for name, task in apps.state.tasks.items()}
    return {name: request.digest for name, request in apps.list_running().items()} | tasks


def test_moved_tag_reaches_no_workload_of_the_stack_until_pull_is_always(apps: AppWorld) -> None:
    apps.install(STACK.replace('upgrade { backup = ["pages", "rows"] }', "# block"))
    allocs, digests = apps.get_allocs(), list_digests(apps)
    apps.registry.move_tags()
    apps.change("# block", "upgrade { }")
    apps.apply()
    assert apps.get_allocs() == allocs

    apps.change('DATA = "rows"', 'DATA = "rows"; TZ = "UTC"')
    apps.change('task "digest"', 'task "new" { image = "registry.test/wiki:1" }\ntask "digest"')
    output = apps.apply()
    assert list_digests(apps) == digests | {"new": digests["wiki"]}
    assert "wiki keeps its current image" in output
    assert "this is an upgrade" not in output
    apps.write({"shop/app.mill": 'service "worker" { image = "registry.test/wiki:1"; QUICK }'})
    apps.mill("deploy")
    assert list_digests(apps)["worker"] == digests["worker"]
    assert apps.list_backups() == []

    apps.change("upgrade { }\n}\nservice", 'upgrade { }; pull = "always"\n}\nservice')
    assert "this is an upgrade of wiki" in apps.mill("plan")
    apps.apply()
    assert list_digests(apps)["wiki"] != digests["wiki"]
    assert apps.list_backups() == ["1"]


def test_renamed_service_keeps_its_digest(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    digest = list_digests(apps)["wiki"]
    apps.registry.move_tags()
    apps.change('"wiki"', '"docs"')
    apps.apply()
    assert list_digests(apps) == {"docs": digest}
    assert apps.list_backups() == []


def test_service_that_is_renamed_with_a_new_image_is_backed_up_first(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    apps.add_note("today")
    apps.change('"wiki"', '"docs"')
    apps.bump("2-slow")
    assert apps.get_tags() == {"docs": "2-slow"}
    assert apps.list_backups() == ["1 today"]
    assert "no upgrade" in apps.mill("rollback docs --with-data --yes", 6)


def test_upgrade_that_fails_its_watch_displaces_no_backup(apps: AppWorld) -> None:
    apps.install(WATCHED_WIKI)
    for version in (2, 3, 4):
        apps.cluster.wait(11)
        apps.add_note(f"before-{version}")
        apps.bump(f"1-{version}")
    apps.mill("volume backup rows")
    apps.crash("wiki")
    apps.wait_until(lambda: apps.get_tags().get("wiki") == "1-3" and apps.cluster.is_idle)
    apps.add_note("later")
    apps.mill("volume backup rows")
    assert apps.list_backups("rows") == ["1 before-2", "1 before-3", "1 before-4", "1 later"]


def test_backups_precede_the_migration_and_do_not_count_towards_the_deadline(
    apps: AppWorld,
) -> None:
    apps.install(STACK.replace('schedule = "* * * * *"; ', ""))
    apps.add_note("today")
    apps.set_tag("2")
    allocs = apps.get_allocs()
    (line,) = (line for line in apps.mill("plan").splitlines() if "backs up" in line)
    assert line.endswith("backs up volume pages, volume rows")
    assert "warning" not in line
    apps.disks.job_s = 100
    apps.change('deadline = "10s"', 'deadline = "1s"')
    apps.change('run = "before"', 'run = "before"; timeout = "1s"')
    apps.change("depends_on", 'stop_timeout = "1s"; depends_on')
    apps.mill("deploy --detach --timeout 1s")
    apps.wait_until(apps.has_job)
    (deploy,) = apps.state.running_deploys()
    apps.cluster.wait(90)
    assert apps.get_allocs() == allocs
    apps.mill(f"deploy-show {deploy.id} -f")
    assert apps.state.deploys[deploy.id].deadline_ms > deploy.deadline_ms + 90_000
    assert apps.list_backups("pages") == apps.list_backups("rows") == ["1 today"]
    assert apps.get_tags()["wiki"] == "2"
    assert "from registry.test/wiki:1" in apps.mill("volume show rows")


def test_failed_backup_changes_nothing_and_a_hotfix_may_skip_it(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    allocs = apps.get_allocs()
    apps.disks.errors["backup", "pages"] = "the store is full"
    assert "backup = []" in apps.bump("2", code=1)
    apps.cluster.wait(700)
    assert sum(bool(deploy.failure) for deploy in apps.state.deploys.values()) == 2
    output = apps.mill("deploy --yes", 1)
    assert "the store is full" in output
    assert "backup = []" in output
    assert (apps.get_allocs(), apps.get_data().formats) == (allocs, {"wiki": 1})

    apps.change("upgrade { }", "upgrade { backup = [] }")
    assert "no volume is backed up" in apps.mill("deploy --yes")
    assert apps.get_tags() == {"wiki": "2"}
    assert "has no backup" in apps.mill("rollback wiki --with-data --yes", 6)


def test_failed_backups_do_not_count_against_the_version(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    apps.disks.errors["backup", "pages"] = "the store is full"
    apps.bump("2", code=1)
    apps.cluster.wait(310)
    apps.disks.errors.clear()
    apps.apply()
    assert apps.get_tags() == {"wiki": "2"}


def test_upgrade_without_a_store_warns_and_goes_on(apps: AppWorld) -> None:
    apps.install(WIKI, store=False)
    assert "volume pages is not backed up before this upgrade" in apps.bump("2")
    assert apps.get_tags() == {"wiki": "2"}


def test_upgrade_with_a_stopped_database_warns_and_has_no_way_back(apps: AppWorld) -> None:
    apps.install(STACK)
    apps.mill("scale db=0")
    assert "db is down, so it cannot be dumped" in apps.bump("2")
    output = apps.mill("rollback wiki --with-data --volume rows --yes", 6)
    assert "has no backup of volume rows" in output


def test_upgrade_waits_for_a_dump_that_began_after_the_deploy(apps: AppWorld) -> None:
    """Such a dump would otherwise wait for the deploy's migration, which waits for the backup."""
    apps.install(STACK.replace('dump = "postgres"', 'dump = "postgres"; schedule = "* * * * *"'))
    apps.disks.job_s = 50
    apps.disks.pull_s = 70
    apps.bump("2")
    assert apps.get_tags()["wiki"] == "2"
    assert "from registry.test/wiki:1" in apps.mill("volume show rows")


def test_cancel_ends_the_backup_and_frees_the_service_at_once(apps: AppWorld) -> None:
    apps.install(WIKI)
    allocs = apps.get_allocs()
    apps.disks.job_s = 3600
    apps.set_tag("2")
    apps.mill("deploy --detach")
    apps.wait_until(apps.has_job)
    apps.mill(f"cancel {apps.state.running_deploys()[0].id}")
    apps.wait_until(lambda: apps.cluster.is_idle and not apps.has_job(), timeout_s=5)
    assert apps.get_allocs() == allocs
    assert "failed" not in apps.mill("volume show pages")

    apps.disks.job_s = 1
    apps.apply()
    assert apps.list_backups() == ["1"]


def test_manual_deploy_goes_ahead_of_a_commit_that_is_backing_up(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    apps.disks.job_s = 3600
    apps.set_tag("2")
    apps.push("Bump the wiki")
    apps.admin.run("mill git sync prod")
    apps.wait_until(apps.has_job)
    apps.change("upgrade { }", "upgrade { backup = [] }")
    apps.mill("deploy --yes")
    assert apps.get_tags() == {"wiki": "2"}


@pytest.mark.parametrize("moment", ["backup", "start"])
def test_new_leader_makes_one_backup_of_the_old_data(apps: AppWorld, moment: str) -> None:
    apps.install(WIKI)
    apps.disks.job_s = 5
    has_started = lambda: "wiki wiki:2-slow" in apps.disks.starts  # noqa: E731
    apps.when(
        apps.has_job if moment == "backup" else has_started, lambda: apps.cluster.kill_leader(1)
    )
    apps.bump("2-slow")
    assert apps.cluster.log.term > 1
    assert apps.list_backups() == ["1"]


def test_only_an_upgrade_gets_the_time_of_a_first_start(apps: AppWorld) -> None:
    apps.install(WIKI)
    assert "This is an upgrade, so it gets 100 s" in apps.bump("2-slow")
    apps.bump("3")
    began_s = apps.cluster.loop.time()
    assert "exit" in apps.bump("4-broken", code=1)
    assert apps.cluster.loop.time() - began_s < SLOW_START_S / 5
    apps.change("upgrade { }", "")
    assert "not healthy within 10 s" in apps.bump("3-slow", code=1)


def test_last_two_upgrades_keep_their_backups_and_versions(apps: AppWorld) -> None:
    apps.install(WIKI)
    for version in (2, 3, 4):
        apps.add_note(f"before-{version}")
        apps.bump(str(version))
    apps.add_note("later")
    for tag in ("5-broken", "6-broken", "7-broken", "5-broken"):
        apps.bump(tag, code=1)
    apps.set_tag("4")
    for number in range(6):
        apps.write(
            {"shop/app.mill": apps.manifest.replace("bake", f'env {{ N = "{number}" }}; bake')}
        )
        apps.mill("deploy")
    apps.add_note("newest")
    apps.mill("volume backup pages")
    assert apps.list_backups() == ["2 before-3", "3 before-4", "4 later", "4 later", "4 newest"]

    apps.mill("rollback wiki --with-data --to 2 --yes")
    assert (apps.get_tags(), apps.get_data().notes) == ({"wiki": "2"}, ["before-2", "before-3"])


def bump_digest(apps: AppWorld, tag: str) -> None:
    """Pin the newest build of a tag, as a bot does."""
    apps.registry.move_tags()
    apps.add_note(f"before-{apps.registry.moves}")
    apps.bump(f"{tag}@{apps.registry.get_digest(f'registry.test/wiki:{tag}')}")


def test_last_upgrade_of_the_tag_stays_reachable_through_bumps_of_the_digest(
    apps: AppWorld,
) -> None:
    apps.install(WIKI)
    for tag in "12333333":
        bump_digest(apps, tag)
    apps.bump("4-broken", code=1)
    for tag in "333":
        bump_digest(apps, tag)
    apps.add_note("newest")
    apps.mill("volume backup pages")
    assert apps.list_backups() == ["2 before-3", "3 before-10", "3 before-11", "3 newest"]

    assert "--to 3 (registry.test/wiki:2@" in apps.mill("rollback wiki --with-data --to 1 --yes", 6)
    apps.mill("rollback wiki --with-data --to 3 --yes")
    assert (apps.get_tags(), apps.get_data().notes[-1]) == ({"wiki": "2"}, "before-3")


def test_setup_command_runs_on_the_volume_before_the_first_start(apps: AppWorld) -> None:
    apps.install(WIKI.replace("upgrade", "replicas = 0\n  upgrade"), git=True)
    apps.mill("run --detach --volumes wiki -- generate")
    apps.wait_until(lambda: apps.disks.starts)
    apps.add_note("generated")
    apps.change("replicas = 0", "")
    apps.apply()
    assert (apps.get_tags(), apps.get_data().notes) == ({"wiki": "1"}, ["generated"])


def test_revert_of_the_commit_that_added_the_block_keeps_the_way_back(apps: AppWorld) -> None:
    own_image = WIKI.replace("upgrade { }", 'registry_auth = "login"')
    assert apps.admin.run("mill secret set login user:password").code == 0
    apps.install(own_image)
    apps.change('"login"', '"login"; upgrade { }')
    apps.bump("1-patch")
    apps.change("; upgrade { }", "")
    apps.bump("1")
    apps.mill("volume backup pages")
    assert len(apps.list_backups()) == 2


def test_rollback_takes_no_backup_and_removing_the_block_releases_them(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("1-patch")
    assert "mill rollback wiki --with-data" in apps.mill("rollback wiki --to 1 --dry-run")
    apps.mill("rollback wiki")
    assert len(apps.list_backups()) == 1
    apps.apply()
    apps.change("upgrade { }", "")
    apps.apply()
    apps.mill("volume backup pages")
    assert len(apps.list_backups()) == 1
