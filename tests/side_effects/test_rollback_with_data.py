"""`mill rollback SERVICE --with-data`, judged by the data that each version opens."""

from __future__ import annotations

import pytest

from tests.side_effects.migrating_apps import HEALTH, STACK, WATCHED_WIKI, WIKI, AppWorld, Data

pytestmark = pytest.mark.stored_data

WAY_BACK = "rollback wiki --with-data --volume rows --yes"
OLD_TAGS = dict.fromkeys(("wiki", "worker", "forum", "db"), "1")
OLD_ROWS = Data({"db": 1, "wiki": 1}, ["before"])


def upgrade_stack(apps: AppWorld, *, git: bool = False) -> None:
    apps.install(STACK, git=git)
    apps.add_note("before")
    apps.bump("2")
    apps.add_note("after")


def assert_is_back(apps: AppWorld) -> None:
    """Check the old version and data, also after the schedule has fired again."""
    apps.cluster.wait(61)
    assert apps.get_tags() == OLD_TAGS
    assert apps.get_data("rows") == OLD_ROWS
    assert apps.get_data("pages") == Data({"wiki": 1}, ["before"])
    assert apps.disks.starts[-1] == "digest wiki:1"


def test_stack_returns_with_its_data_and_stays_back_until_the_revert(apps: AppWorld) -> None:
    upgrade_stack(apps, git=True)
    allocs, upgraded = apps.get_allocs(), apps.state.volumes["rows"].folder
    output = apps.mill("rollback wiki --with-data --yes", 6)
    assert "used by db, and through that by forum, wiki" in output
    assert "all later writes are lost" in output
    assert "mill rollback wiki --with-data --volume rows" in output
    assert "--volume rows --yes" in apps.mill("rollback wiki --with-data --volume rows", 6)
    assert "did not back it up" in apps.mill(f"{WAY_BACK} --volume other", 2)
    assert apps.admin.run(f"mill {WAY_BACK.removesuffix(' --yes')}", lambda: "n\n").code == 6
    deployer = apps.create_user("ada", "--role deploy")
    assert "admin" in deployer.run(f"mill {WAY_BACK}").stderr
    assert (apps.get_allocs(), apps.state.sources["prod"].hold) == (allocs, None)

    apps.disks.job_s = 70
    during: list[object] = []
    apps.when(
        lambda: apps.disks.loaders, lambda: during.extend((apps.get_tags(), apps.disks.starts[:]))
    )
    apps.wait_until(lambda: apps.disks.starts[-1] == "digest wiki:2")
    starts = apps.disks.starts[:]
    apps.mill(WAY_BACK)
    assert during == [{"forum": "1", "db": "1"}, starts]
    assert_is_back(apps)
    assert "migrate wiki:1" not in apps.disks.starts[len(starts) :]
    assert apps.get_allocs()["forum"] == allocs["forum"]
    assert upgraded in apps.mill("volume show rows")
    assert apps.disks.directories[upgraded].notes == ["before", "after"]

    apps.add_note("back")
    allocs, deploys = apps.get_allocs(), apps.state.deploys.keys()
    assert "already done" in apps.mill(WAY_BACK)
    apps.admin.run("mill git sync prod")
    assert (apps.get_allocs(), apps.state.deploys.keys()) == (allocs, deploys)
    apps.bump("1")
    assert (apps.get_allocs(), apps.state.sources["prod"].hold) == (allocs, None)

    apps.disks.job_s = 1
    apps.bump("3")
    apps.mill(WAY_BACK)
    assert apps.get_data("rows").notes == ["before", "back"]


def test_container_that_has_come_back_keeps_running(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("2")
    apps.mill("rollback wiki --with-data --yes")
    apps.cluster.wait(10)
    assert apps.disks.starts == ["wiki wiki:1", "wiki wiki:2", "wiki wiki:1"]


def test_upgraded_database_loads_its_dump_with_its_old_image(apps: AppWorld) -> None:
    apps.install(STACK)
    apps.add_note("before")
    apps.set_tag("2", "db")
    apps.bump("2")
    apps.mill(WAY_BACK)
    assert sorted(apps.disks.loaders) == ["db:1", "wiki:1"]
    assert_is_back(apps)
    assert "already done" in apps.mill("rollback db --with-data --yes")


def test_workloads_that_are_newer_than_the_upgrade_get_the_old_image(apps: AppWorld) -> None:
    upgrade_stack(apps)
    added = (
        f'service "mail" {{ image = "registry.test/wiki:2"; env {{ DATA = "rows" }}; {HEALTH} }}'
    )
    apps.change('service "forum"', f'{added}\nservice "forum"')
    apps.apply()
    apps.mill(WAY_BACK)
    assert apps.get_tags() == OLD_TAGS | {"mail": "1"}
    assert apps.get_data("rows") == OLD_ROWS


@pytest.mark.parametrize("block", ["upgrade { }", ""])
def test_second_instance_with_its_own_data_keeps_the_new_image(apps: AppWorld, block: str) -> None:
    second = WIKI.replace('"wiki"', '"docs"').replace("pages", "texts")
    apps.install(WIKI + second.replace("upgrade { }", block))
    apps.bump("2")
    apps.mill("rollback wiki --with-data --yes")
    assert apps.get_tags() == {"wiki": "1", "docs": "2"}


@pytest.mark.parametrize("git", [False, True])
def test_failed_upgrade_and_its_retry_return_to_the_first_backup(apps: AppWorld, git: bool) -> None:
    apps.install(WIKI, git=git)
    apps.add_note("before")
    apps.bump("2-crash", code=1)
    apps.bump("3-crash", code=1)
    assert apps.get_tags() == {}
    assert "later attempt" in apps.mill("rollback wiki --with-data --yes")
    assert (apps.get_tags(), apps.get_data()) == ({"wiki": "1"}, Data({"wiki": 1}, ["before"]))


def test_retry_after_a_harmless_failure_keeps_the_writes_in_between(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("2-broken", code=1)
    apps.add_note("between")
    apps.bump("2")
    apps.mill("rollback wiki --with-data --yes")
    assert apps.get_data() == Data({"wiki": 1}, ["between"])


def test_attempt_that_made_no_backup_does_not_lead_past_the_upgrade_before(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("2")
    apps.disks.errors["backup", "pages"] = "the store is full"
    apps.bump("3", code=1)
    assert "--to 1" in apps.mill("rollback wiki --with-data --yes", 6)


def test_watch_never_returns_the_new_image_to_the_restored_data(apps: AppWorld) -> None:
    apps.install(WATCHED_WIKI)
    apps.bump("1-2")
    apps.mill("rollback wiki")
    assert apps.state.deploys_in_post_deploy_watch()
    apps.mill(WAY_BACK)
    apps.disks.starts.clear()
    apps.crash("wiki")
    apps.cluster.wait(20)
    assert ({*apps.disks.starts}, apps.get_tags()["wiki"]) == ({"wiki wiki:1"}, "1")
    assert not any(deploy.reverts for deploy in apps.state.deploys.values())


def test_image_that_was_rolled_back_is_an_upgrade_again(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("3")
    apps.mill("rollback wiki --with-data --yes")
    apps.bump("2")
    apps.add_note("on-2")
    apps.bump("3")
    apps.mill("volume backup pages")
    apps.mill("rollback wiki --with-data --yes")
    assert (apps.get_tags(), apps.get_data()) == ({"wiki": "2"}, Data({"wiki": 2}, ["on-2"]))


def test_failed_revert_does_not_change_the_way_back(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.add_note("before")
    apps.bump("2")
    apps.bump("1", code=1)
    apps.mill("rollback wiki --with-data --yes")
    assert (apps.get_tags(), apps.get_data()) == ({"wiki": "1"}, Data({"wiki": 1}, ["before"]))

    apps.mill("rollback wiki --to 2")
    assert "without a backup" in apps.mill("rollback wiki --with-data --yes", 6)


@pytest.mark.parametrize("fault", ["backup", "room", "image", "image of a stopped service"])
def test_failed_check_stops_nothing(apps: AppWorld, fault: str) -> None:
    apps.install(WIKI, git=True)
    apps.bump("2")
    if fault == "backup":
        apps.disks.backups["pages"].clear()
    elif fault == "room":
        apps.disks.errors["check", "pages"] = "no space left"
    else:
        apps.disks.missing_images.add("wiki:1")
    if fault == "image of a stopped service":
        apps.mill("scale wiki=0")
    allocs = apps.get_allocs()
    output = apps.mill("rollback wiki --with-data --yes", 1)
    assert ("no space left" if fault == "room" else "not found") in output
    assert (apps.get_allocs(), apps.state.sources["prod"].hold) == (allocs, None)
    assert apps.get_data().formats == {"wiki": 2}


@pytest.mark.parametrize("interruption", ["failure", "cancel"])
def test_interrupted_restore_replaces_no_volume_and_can_be_repeated(
    apps: AppWorld, interruption: str
) -> None:
    upgrade_stack(apps, git=True)
    tags = apps.get_tags()
    apps.disks.job_s = 5
    if interruption == "failure":
        apps.disks.errors["restore", "rows"] = "the load failed"
    else:
        apps.when(lambda: apps.has_job() and "wiki" not in apps.get_tags(), apps.cancel_deploy)
    apps.mill(WAY_BACK, 1)
    assert apps.get_tags() == tags
    assert apps.get_data("pages").notes == apps.get_data("rows").notes == ["before", "after"]
    assert apps.state.sources["prod"].hold is not None

    apps.disks.errors.clear()
    apps.mill(WAY_BACK)
    assert_is_back(apps)
    assert [copy.reason for copy in apps.state.volumes["pages"].copies] == ["replaced"]


@pytest.mark.parametrize("moment", ["check", "restore", "staged", "switch"])
def test_new_leader_finishes_the_rollback(apps: AppWorld, moment: str) -> None:
    upgrade_stack(apps)

    def has_reached() -> bool:
        deploy, job = apps.state.oldest_running_deploy(), apps.state.backups["pages"].job
        return (
            deploy is not None
            and {
                "check": deploy.pulls_done,
                "restore": job is not None,
                "staged": job is not None and job.staged is not None,
                "switch": deploy.committed,
            }[moment]
        )

    apps.disks.extra_s["rows"] = 5
    apps.when(has_reached, lambda: apps.cluster.kill_leader(0))
    apps.mill(WAY_BACK)
    assert apps.cluster.log.term > 1
    assert_is_back(apps)
    assert len(apps.state.volumes["rows"].copies) == 1


def test_old_version_that_does_not_start_keeps_the_restored_data(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("2")
    apps.disks.failing_images.add("wiki:1")
    assert "wiki is not healthy" in apps.mill("rollback wiki --with-data --yes", 1)
    apps.disks.failing_images.clear()
    apps.add_note("later")
    apps.mill("rollback wiki --with-data --yes")
    assert (apps.get_tags(), apps.get_data()) == ({"wiki": "1"}, Data({"wiki": 1}, ["later"]))


def test_commands_that_overlap_an_upgrade_or_its_way_back(apps: AppWorld) -> None:
    upgrade_stack(apps)
    apps.disks.job_s = 20
    apps.set_tag("3")
    apps.mill("deploy --detach")
    apps.wait_until(apps.has_job)
    assert "is backing up volume" in apps.mill(WAY_BACK, 6)
    apps.cluster.loop.run(apps.cancel_deploy())
    apps.wait_until(lambda: apps.cluster.is_idle)

    stale = apps.start_way_back({"to": 1, "volumes": ["rows"], "expected_upgrade": "d-1"})
    assert "was upgraded again" in stale.text
    assert "belongs to db" in apps.start_way_back({"to": 1}).text
    first = apps.start_way_back({"to": 1, "volumes": ["rows"]}).json()["id"]
    apps.wait_until(lambda: "wiki" not in apps.get_tags())
    assert "is restoring its data" in apps.mill("run digest", 6)
    assert "already in progress" in apps.mill("volume backup rows", 6)
    assert first in apps.mill("deploy --no-wait", 6)
    apps.mill(f"{WAY_BACK} --to 1")
    assert apps.state.live_revision("wiki").deploy == first
    assert_is_back(apps)
