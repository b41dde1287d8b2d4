"""Someone else's image with a volume keeps its digest, and is backed up before a new one."""

from __future__ import annotations

import pytest

from reconciler.fsm.apply_deploys import RETAINED_REVISIONS
from tests.side_effects.migrating_apps import HEALTH, AppWorld

pytestmark = pytest.mark.stored_data

WIKI = f"""\
service "wiki" {{
  image = "registry.test/wiki:1"
  {HEALTH}
  env {{ TZ = "0" }}
  volume "pages" {{ path = "/data"; size = "1Gi" }}
  volume "cache" {{ path = "/cache"; size = "1Gi"; backup = false }}
}}
task "migrate" {{ image = "registry.test/wiki:1"; run = "before"; env {{ DATA = "pages" }} }}
"""


def get_digest(apps: AppWorld) -> str:
    return apps.list_running()["wiki"].digest


def change_variable(apps: AppWorld) -> str:
    value = int(apps.manifest.partition('TZ = "')[2].partition('"')[0])
    apps.change(f'TZ = "{value}"', f'TZ = "{value + 1}"')
    return apps.apply()


@pytest.mark.parametrize("git", [False, True])
def test_setting_keeps_the_image_and_a_new_tag_has_a_way_back(apps: AppWorld, git: bool) -> None:
    apps.install(WIKI, git=git)
    digest = get_digest(apps)
    apps.registry.move_tags()
    change_variable(apps)
    assert (get_digest(apps), apps.state.tasks["migrate"].digest) == (digest, digest)
    assert apps.list_backups() == []

    apps.add_note("today")
    apps.bump("2")
    assert (apps.list_backups(), apps.list_backups("cache")) == (["1 today"], [])
    apps.add_note("later")
    change_variable(apps)
    apps.get_data("cache").formats.clear()  # the stand-in app migrates its cache too
    apps.mill("rollback wiki --with-data --yes")
    assert (get_digest(apps), apps.get_data().notes) == (digest, ["today"])


@pytest.mark.parametrize("fault", ["error", "silence", "other job"])
def test_release_goes_on_without_its_backup_and_names_the_newest(
    apps: AppWorld, fault: str
) -> None:
    apps.install(WIKI)
    apps.mill("volume backup pages")
    (newest,) = apps.disks.backups["pages"]
    if fault == "error":
        apps.disks.errors["backup", "pages"] = "the store is full"
    elif fault == "silence":
        apps.disks.is_store_silent = True
    else:
        apps.disks.job_s = 3600
        apps.change('size = "1Gi" }', 'size = "1Gi"; backup { schedule = "* * * * *" } }')
        apps.apply()
        apps.wait_until(apps.has_job)
    started_s = apps.cluster.loop.time()
    assert f"its newest backup is {newest}" in apps.bump("2")
    assert apps.cluster.loop.time() - started_s < 60
    assert apps.get_tags() == {"wiki": "2"}
    assert "has no backup of volume pages" in apps.mill("rollback wiki --with-data --yes", 6)


def test_block_of_another_service_still_stops_the_release(apps: AppWorld) -> None:
    front = f'service "front" {{ image = "registry.test/front:1"; {HEALTH}\n'
    apps.install(WIKI + front + '  upgrade { backup = ["pages"] } }\n')
    apps.disks.errors["backup", "pages"] = "the store is full"
    apps.set_tag("2", "front")
    assert "before the upgrade of front, so nothing was changed" in apps.bump("2", 1)
    assert apps.get_tags() == {"wiki": "1", "front": "1"}


def test_pull_always_follows_after_a_backup_until_it_is_removed(apps: AppWorld) -> None:
    apps.install(WIKI.replace("env { TZ", 'pull = "always"\n  env { TZ'))
    first = get_digest(apps)
    apps.registry.move_tags()
    apps.apply()
    second = get_digest(apps)
    assert (second != first, apps.list_backups()) == (True, ["1"])
    apps.change('pull = "always"', "")
    apps.apply()
    apps.registry.move_tags()
    change_variable(apps)
    assert get_digest(apps) == second


def test_service_that_has_followed_its_tag_goes_on_following_it(apps: AppWorld) -> None:
    apps.admin.read("mill secret set login user:password")
    apps.install(WIKI.replace("env { TZ", 'registry_auth = "login"\n  env { TZ'))
    first = get_digest(apps)
    apps.registry.move_tags()
    change_variable(apps)
    second = get_digest(apps)
    assert (second != first, apps.list_backups()) == (True, []), "the team's own image"

    apps.change('registry_auth = "login"', "")
    for _ in range(RETAINED_REVISIONS + 1):
        change_variable(apps)
    apps.registry.move_tags()
    change_variable(apps)
    assert (get_digest(apps) != second, apps.list_backups()) == (True, ["1"])


def test_cluster_without_a_store_upgrades_without_a_warning(apps: AppWorld) -> None:
    apps.install(WIKI, store=False)
    assert "backed up" not in apps.bump("2")
