"""Each kind of data that a service can change, against each rule about a new image."""

from __future__ import annotations

import re

import pytest

from tests.side_effects.migrating_apps import HEALTH, AppWorld

pytestmark = pytest.mark.stored_data

DATABASE = f"""\
service "db" {{
  image = "registry.test/postgres:15"
  {HEALTH}
  volume "rows" {{ path = "/var/lib/postgresql/data"; size = "1Gi" }}
}}
"""
USES_DATABASE = 'depends_on = ["db"]; env { DATA = "rows" }'
SEARCH = f'service "search" {{ image = "registry.test/search:1"; {HEALTH} }}\n'


def app(settings: str = USES_DATABASE, name: str = "wiki") -> str:
    return f'service "{name}" {{\n  image = "registry.test/wiki:1"\n  {HEALTH}\n  {settings}\n}}\n'


def get_hinted_command(output: str) -> str:
    return re.search(r"mill (rollback \w+ --with-data[\w -]*)", output)[1]


def test_database_is_backed_up_and_goes_back_only_by_name(apps: AppWorld) -> None:
    apps.install(DATABASE + app(), git=True)
    apps.add_note("today")
    apps.bump("2")
    apps.add_note("later")
    apps.change("depends_on", 'hostname = "wiki"; depends_on')
    apps.apply()
    command = get_hinted_command(apps.mill("rollback wiki --to 1 --dry-run"))
    refusal = apps.mill("rollback wiki --with-data --yes", 6)
    assert (get_hinted_command(refusal), apps.get_tags()["wiki"]) == (command, "2")
    apps.mill(f"{command} --yes")
    assert (apps.get_tags()["wiki"], apps.get_data("rows").notes) == ("1", ["today"])


@pytest.mark.parametrize("store", [True, False])
def test_app_that_has_started_in_a_failed_deploy_is_named_with_the_way_back(
    apps: AppWorld, store: bool
) -> None:
    apps.install(DATABASE + app(), store=store)
    output = apps.bump("2-crash", 1)
    assert "any changes by wiki remain" in output
    assert ("--with-data" in output) == store
    if store:
        apps.mill(f"{get_hinted_command(output)} --yes")
        assert apps.get_data("rows").formats["wiki"] == 1


def test_without_a_backup_no_hint_recommends_a_plain_rollback(apps: AppWorld) -> None:
    apps.install(DATABASE + app(), store=False)
    apps.bump("2")
    assert "mill rollback" not in apps.mill("rollback wiki --with-data --yes", 6)
    assert "may not read its upgraded data" in apps.mill("rollback wiki --dry-run")


def test_slow_database_delays_the_release_by_at_most_two_minutes(apps: AppWorld) -> None:
    apps.install(DATABASE.replace('"1Gi"', '"1Gi"; backup { }') + app())
    apps.disks.job_s = 3600
    started_s = apps.cluster.loop.time()
    apps.set_tag("2")
    starts_s = []
    apps.when(
        lambda: any("wiki:2" in start for start in apps.disks.starts),
        lambda: starts_s.append(apps.cluster.loop.time()),
    )
    assert "volume rows is not backed up before this upgrade" in apps.apply()
    assert 100 < starts_s[0] - started_s <= 120
    apps.wait_until(lambda: not apps.has_job("rows"), 5)
    assert "backup" not in apps.mill("alarms")
    assert {request.has_short_pause for request in apps.disks.requests} == {True}


def test_database_that_is_too_busy_for_the_short_pause_raises_no_alarm(apps: AppWorld) -> None:
    apps.install(DATABASE + app())
    apps.disks.errors["backup", "rows"] = "a pause of 5 s is too short"
    apps.disks.is_too_busy = True
    assert "a pause of 5 s is too short" in apps.bump("2")
    assert "backup" not in apps.mill("alarms")


def test_automatic_rollback_says_that_the_data_stays_upgraded(apps: AppWorld) -> None:
    apps.install(DATABASE + app('depends_on = ["db"]') + SEARCH)
    apps.set_tag("2", "search")
    apps.bump("2")
    apps.disks.failing_images.add(apps.list_running()["search"].image.rpartition("/")[2])
    apps.crash("search")
    apps.wait_until(lambda: apps.get_tags() == {"db": "15", "wiki": "1", "search": "1"})
    (revert,) = (deploy for deploy in apps.state.deploys.values() if deploy.reverts)
    apps.wait_until(lambda: not apps.state.active_deploy)
    apps.mill(f"{get_hinted_command(' ; '.join(revert.warnings))} --yes")


def test_own_upgrade_of_a_database_waits_for_its_whole_backup(apps: AppWorld) -> None:
    apps.install(DATABASE + app())
    apps.disks.job_s = 200
    apps.set_tag("15-b", "postgres")
    assert "is not backed up" not in apps.bump("2")


def test_second_instance_with_its_own_database_does_not_go_back(apps: AppWorld) -> None:
    second = (DATABASE + app(name="other")).replace('"db"', '"db2"').replace("rows", "rows2")
    apps.install(DATABASE + app() + app('env { DATA = "rows" }', "worker") + second)
    apps.bump("2")
    apps.mill("rollback wiki --with-data --volume rows --yes")
    tags = apps.get_tags()
    assert (tags["wiki"], tags["worker"], tags["other"]) == ("1", "1", "2")


def test_app_and_its_worker_wait_for_a_slow_neighbour_but_not_for_their_dependents(
    apps: AppWorld,
) -> None:
    front = SEARCH.replace("search", "front").replace("bake", 'depends_on = ["wiki"]; bake')
    manifest = DATABASE + app() + app('env { DATA = "rows" }', "worker") + SEARCH + front
    apps.install(manifest.replace('"10s"', '"55s"'))
    for program in ("search", "front"):
        apps.set_tag("2-slow", program)
    apps.disks.starts.clear()
    apps.bump("2-slow")
    order = [start.split()[0] for start in apps.disks.starts]
    assert (order[0], {*order[1:]}) == ("search", {"wiki", "worker", "front"})


PAGES = 'volume "pages" { path = "/data"; size = "1Gi"%s }'
FOLDER = 'folder "media" { path = "/media"%s }'
MIGRATION = 'task "migrate" { image = "registry.test/%s"; run = "before" }\n'
CACHE = DATABASE.replace("postgres:15", "redis:8").replace("/var/lib/postgresql", "")
DUMPED = DATABASE.replace("postgres:", "sql:").replace('"1Gi"', '"1Gi"; backup { dump = "mysql" }')
DECLINED = DATABASE.replace('"1Gi"', '"1Gi"; backup = false')
DEPENDS = 'depends_on = ["db"]; '
KINDS = {
    # The manifest, the volumes that are backed up, and the other rules that apply.
    "nothing": (app(""), "", "watched"),
    "volume": (app(PAGES % ""), "pages", "pinned warned"),
    "declined volume": (app(PAGES % "; backup = false"), "", "pinned warned"),
    "read-only volume": (app(PAGES % "; read_only = true; shared = true"), "", "watched"),
    "ephemeral volume": (app('volume "t" { path = "/t"; ephemeral = true }'), "", "watched"),
    "folder": (app(FOLDER % ""), "", "pinned warned"),
    "read-only folder": (app(FOLDER % "; read_only = true"), "", "watched"),
    "database": (DATABASE + app(DEPENDS), "rows", "last watched warned"),
    "both": (DATABASE + app(DEPENDS + PAGES % ""), "pages rows", "last pinned warned"),
    "dumped database": (DUMPED + app(DEPENDS), "rows", "last watched warned"),
    "declined database": (DECLINED + app(DEPENDS), "", "last watched warned"),
    "unrelated database": (DATABASE + app(""), "", "watched"),
    "cache": (CACHE + app(DEPENDS), "", "watched"),
    "own migration": (DATABASE + app(DEPENDS) + MIGRATION % "wiki:1", "", "watched"),
    "other task": (DATABASE + app(DEPENDS) + MIGRATION % "tool:1", "rows", "last watched warned"),
    "private image": (DATABASE + app(DEPENDS + 'registry_auth = "login"'), "", "watched"),
    "empty block": (DATABASE + app(DEPENDS + "upgrade { }"), "rows", "last pinned warned"),
    "empty list": (DATABASE + app(DEPENDS + "upgrade { backup = [] }"), "", "last pinned warned"),
}
IN_QUICK_TESTS = ("database", "folder", "own migration")


@pytest.mark.parametrize(
    "kind",
    [
        kind if kind in IN_QUICK_TESTS else pytest.param(kind, marks=pytest.mark.slow)
        for kind in KINDS
    ],
)
def test_kind_of_data_gets_exactly_its_rules(apps: AppWorld, kind: str) -> None:
    manifest, backed_up, expected = KINDS[kind]
    apps.admin.read("mill secret set login user:password")
    apps.admin.read("mill folder set media /srv/media --nodes node-1 --for wiki")
    apps.install(manifest + SEARCH)
    rules = set()

    apps.set_tag("2-broken", "search")
    apps.bump("2", 1)
    if not any(start.startswith("wiki wiki:2") for start in apps.disks.starts):
        rules.add("last")
    assert " ".join(sorted(filter(apps.disks.backups.get, apps.disks.backups))) == backed_up

    apps.set_tag("1", "search")
    apps.bump("3")
    deploy = apps.state.deploys[apps.state.live_revision("wiki").deploy]
    if deploy.find_service_change("wiki").watch_ms:
        rules.add("watched")
    if "may not read its upgraded data" in apps.mill("rollback wiki --to 1 --dry-run"):
        rules.add("warned")

    digest = apps.state.live_revision("wiki").digest
    apps.registry.move_tags()
    apps.change('service "wiki" {', 'service "wiki" {\n  workdir = "/srv"')
    apps.apply()
    if apps.state.live_revision("wiki").digest == digest:
        rules.add("pinned")
    assert rules == {*expected.split()}


def test_own_app_that_declines_every_backup_is_rolled_back_without_a_warning(
    apps: AppWorld,
) -> None:
    apps.admin.read("mill secret set login user:password")
    apps.install(DATABASE + app(DEPENDS + 'registry_auth = "login"; upgrade { backup = [] }'))
    apps.bump("2")
    assert "may not read its upgraded data" not in apps.mill("rollback wiki --dry-run")
