"""Every rollback says what it does to data and settings, and lets the user choose a backup."""

from __future__ import annotations

import re

import pytest

from reconciler.plan.releases.history import find_release_history
from tests.docs.database_recipes import apply_excerpt, read_recipe
from tests.docs.pages import read_page
from tests.releases.world import find_form
from tests.side_effects.migrating_apps import HEALTH, STACK, WATCHED_WIKI, WIKI, AppWorld, Data

pytestmark = pytest.mark.stored_data

WAY_BACK = "rollback wiki --with-data --volume rows"
NETWORK = "10.9.9.0/24"


def list_choices(plan: str) -> list[str]:
    return re.findall(r"(--to d-\d+): made \S+ ago", plan)


def read_last_deploy_page(apps: AppWorld) -> str:
    return apps.admin.open_page(f"/deploys/{apps.state.live_revision('wiki').deploy}").text


@pytest.mark.parametrize(
    "command", ["rollback wiki", "git rollback prod", "rollback wiki --with-data"]
)
def test_rollback_keeps_an_allow_list_and_prints_the_command_that_removes_it(
    apps: AppWorld, command: str
) -> None:
    apps.install(WIKI.replace("upgrade", 'port = 80; route "a.test" { }\n  upgrade'), git=True)
    apps.bump("1-patch")
    apps.change('"a.test" { }', f'"a.test" {{ allow = ["{NETWORK}"] }}')
    apps.apply()
    if command != "rollback wiki --with-data":
        assert "nothing was changed" in apps.mill(f"{command} --yes", 6)
        history = find_release_history(apps.state, "prod")
        command += " --to " + ("1" if "wiki" in command else next(iter(history.releases)))
    kept = f'wiki keeps allow ["{NETWORK}"] on a.test/'
    assert kept in apps.mill(f"{command} --dry-run")
    output = apps.mill(f"{command} --yes")
    assert kept in output
    assert kept in read_last_deploy_page(apps)
    spec = apps.state.live_spec("wiki")
    assert (spec.image.endswith(":1"), spec.routes[0].allow) == (True, (NETWORK,))
    assert NETWORK in apps.mill(re.search("run: mill (.* --restore-access)", output)[1] + " --yes")
    assert apps.state.live_spec("wiki").routes[0].allow == ()


@pytest.mark.parametrize("page", ["/services/wiki", "/sources/prod"])
def test_form_removes_an_allow_list_only_with_its_checkbox(apps: AppWorld, page: str) -> None:
    apps.install(WIKI.replace("upgrade", 'port = 80; route "a.test" { }\n  upgrade'), git=True)
    apps.change('"a.test" { }', f'"a.test" {{ allow = ["{NETWORK}"] }}')
    apps.apply()
    form = find_form(apps.admin.open_page(page), f"{page}/rollback")
    assert "restore_access" in [field.attributes["name"] for field in form.find_all("input")]
    assert "would only remove or change access rules" in apps.admin.submit(form).text
    assert apps.admin.submit(form, restore_access="1").status_code == 303
    assert "changes the settings of wiki" in apps.mill("deploy-show -f")
    assert apps.state.live_spec("wiki").routes[0].allow == ()


def test_many_variables_are_counted_and_hide_no_route(apps: AppWorld) -> None:
    values = "; ".join(f'V{number} = "x"' for number in range(60))
    apps.install(WIKI)
    apps.change("upgrade", f'env {{ {values} }}; port = 80; route "a.test" {{ }}\n  upgrade')
    apps.apply()
    output = apps.mill("rollback wiki --yes")
    assert "route.a.test" in output
    assert re.search(r"; and \d+ more", output)


@pytest.mark.parametrize(
    "command", ["rollback wiki", "git rollback prod", "rollback wiki --with-data"]
)
def test_rollback_to_another_volume_says_where_the_writes_stay(
    apps: AppWorld, command: str
) -> None:
    apps.install(WIKI.replace("keep = 1", 'dump = "postgres"'), git=True)
    apps.bump("2")
    apps.change('"pages"', '"pages-2"')
    apps.apply(options="--allow-unsafe wiki")
    apps.get_data("pages-2").notes.append("newer")
    texts = [apps.admin.open_page(page).text for page in ("/services/wiki", "/sources/prod")]
    for text in (*texts, apps.mill(f"{command} --yes"), read_last_deploy_page(apps)):
        assert "mounts volume pages instead of volume pages-2" in text
        assert "the newer writes stay in volume pages-2" in text
    assert [mount.name for mount in apps.list_running()["wiki"].mounts] == ["pages"]
    assert apps.get_data("pages-2").notes == ["newer"]


def test_way_back_of_a_database_names_the_migration_to_repeat(apps: AppWorld) -> None:
    apps.install(STACK, git=True)
    apps.set_tag("2", "db")
    apps.apply()
    assert "mill run" not in apps.mill("rollback db --with-data --dry-run")
    apps.bump("2")
    assert "mill run" not in apps.mill(f"{WAY_BACK} --dry-run"), "the task goes back too"
    assert "mill run migrate" in apps.mill("rollback db --with-data --yes")
    apps.mill("run migrate --detach")
    apps.cluster.wait(5)
    assert apps.get_data("rows").formats == {"db": 1, "wiki": 2}


def test_each_backup_of_several_attempts_can_be_chosen(apps: AppWorld) -> None:
    apps.install(WATCHED_WIKI)
    apps.bump("2-broken", code=1)
    assert list_choices(apps.mill(f"{WAY_BACK} --dry-run")) == []
    apps.add_note("between")
    apps.bump("2")
    first, second = list_choices(apps.mill(f"{WAY_BACK} --dry-run"))
    assert f"{second} --volume rows --yes" in apps.mill(f"{WAY_BACK} {second}", 6)
    assert second in apps.mill(f"{WAY_BACK} --to d-1 --yes", 6)
    assert "requires --with-data" in apps.mill(f"rollback wiki {second}", 2)
    assert apps.start_way_back({"to": 1, "upgrade": second.split()[1]}).status_code == 422

    for choice, notes in (("", []), (second, ["between"]), (first, [])):
        apps.mill(f"{WAY_BACK} {choice} --yes")
        apps.add_note("later")
        assert "already done" in apps.mill(f"{WAY_BACK} {choice} --yes")
        assert (apps.get_tags()["wiki"], apps.get_data("rows").notes) == ("1", [*notes, "later"])


def test_dump_of_an_unused_volume_is_refused_and_not_advised(apps: AppWorld) -> None:
    apps.install(STACK, git=True)
    apps.bump("1-patch")
    apps.change('"rows"', '"rows-2"')
    apps.apply(options="--allow-unsafe db")
    allocs = apps.get_allocs()
    assert "no service uses volume rows" in apps.mill(f"{WAY_BACK} --yes", 6)
    assert (apps.get_allocs(), apps.state.sources["prod"].hold) == (allocs, None)
    assert "--with-data" not in apps.mill("rollback wiki --to 1 --yes")


def test_advice_after_a_failed_upgrade_leads_to_the_image_of_the_rollback(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.bump("2")
    apps.bump("3-broken", code=1)
    assert "only loses writes" in apps.mill("rollback wiki --with-data --dry-run")
    pattern = r"mill (rollback wiki --with-data[\w -]*)"
    (command,) = set(re.findall(pattern, apps.mill("rollback wiki", 1)))
    apps.mill(f"{command} --yes")
    assert (apps.get_tags(), apps.get_data()) == ({"wiki": "1"}, Data({"wiki": 1}))


@pytest.mark.parametrize(
    ("program", "tag", "is_advised"),
    [("postgres", "17-6", False), ("postgres", "18-1", True), ("mysql", "17-6", True)],
)
def test_only_minor_versions_of_postgres_need_no_advice_on_data(
    apps: AppWorld, program: str, tag: str, is_advised: bool
) -> None:
    apps.install(WIKI.replace("wiki:1", f"{program}:17-5"))
    apps.set_tag(tag, program)
    apps.apply(options="--allow-unsafe wiki")
    apps.disks.failing_images.add(f"{program}:17-5")
    assert ("--with-data" in apps.mill("rollback wiki", 1)) == is_advised


FORUM = f'service "forum" {{ image = "registry.test/forum:1"; depends_on = ["wiki"]; {HEALTH} }}\n'


def roll_forward(apps: AppWorld, *, git: bool = True) -> None:
    apps.install(WIKI + FORUM, git=git)
    apps.add_note("before")
    apps.set_tag("2-broken", "forum")
    apps.bump("2", code=1)
    apps.set_tag("1", "forum")
    assert apps.get_tags()["wiki"] == "2"


def assert_revert_is_refused(apps: AppWorld) -> None:
    allocs = apps.get_allocs()
    assert "this version of wiki failed when it returned" in apps.bump("1", code=1)
    assert '"repeat"' in apps.mill("git show prod --json")
    assert apps.get_allocs() == allocs


@pytest.mark.parametrize("git", [False, True])
def test_alarm_after_a_roll_forward_names_the_ways_out(apps: AppWorld, git: bool) -> None:
    roll_forward(apps, git=git)
    alarms = " ".join(apps.mill("alarms").split())
    assert "either keep that image" in alarms
    assert "mill rollback wiki --with-data" in alarms


@pytest.mark.parametrize("way", ["rollback", "restore"])
def test_revert_waits_until_the_data_is_restored(apps: AppWorld, way: str) -> None:
    roll_forward(apps)
    assert_revert_is_refused(apps)
    if way == "rollback":
        apps.mill("rollback wiki --with-data --yes")
    else:
        apps.run("mill scale wiki=0", "mill volume restore pages --yes")
    apps.mill("git sync prod")
    apps.cluster.wait(10)
    assert apps.state.sources["prod"].status == "synced", apps.mill("git show prod")
    assert (apps.get_tags()["wiki"], apps.get_data()) == ("1", Data({"wiki": 1}, ["before"]))
    assert "did not start" not in apps.mill("alarms")


@pytest.mark.parametrize(
    "way", ["setting", "deploy --yes", "rollback wiki", "git sync prod --retry"]
)
def test_old_image_can_still_be_deployed_on_purpose(apps: AppWorld, way: str) -> None:
    roll_forward(apps)
    assert_revert_is_refused(apps)
    apps.get_data().formats["wiki"] = 1
    if way == "setting":
        apps.change("upgrade", 'env { FORCE = "1" }\n  upgrade')
        apps.apply()
    else:
        apps.mill(way)
    apps.wait_until(lambda: apps.get_tags().get("wiki") == "1")


def test_revert_is_refused_after_a_commit_has_kept_the_new_image(apps: AppWorld) -> None:
    roll_forward(apps)
    apps.apply()
    assert "did not start" not in apps.mill("alarms")
    assert_revert_is_refused(apps)


def test_revert_after_a_failed_rollback_waits_for_all_volumes(apps: AppWorld) -> None:
    apps.install(STACK, git=True)
    apps.bump("2")
    apps.mill("rollback wiki", 1)
    apps.mill("volume restore pages --yes")
    assert_revert_is_refused(apps)


def test_second_database_of_the_guide_may_use_the_secret_of_a_source(apps: AppWorld) -> None:
    block = read_page("docs/guides/lost-data.md").split("```hcl")[1].partition("```")[0]
    database = read_recipe().replace('"postgres:17"', '"registry.test/postgres:15"')
    copy = apply_excerpt(database.partition("\n")[2], block.strip())
    apps.install(database, git=True)
    apps.add_note("before")
    apps.mill("volume backup db-data")
    apps.add_note("after")
    apps.write({"copy.mill": copy})
    apps.run("mill deploy ../copy.mill", "mill volume restore db-copy --from db-data --yes")
    assert apps.get_data("db-copy").notes == ["before"]
    assert apps.get_data("db-data").notes == ["before", "after"]


def test_long_route_does_not_hide_the_allow_list_that_it_loses(apps: AppWorld) -> None:
    target = 'forward_auth = "http://${service.sso.address}/' + "x" * 200 + '"'
    sso = 'service "sso" { image = "registry.test/sso:1"; port = 80 }\n'
    apps.install(
        sso + WIKI.replace("upgrade", f'port = 80; route "a.test" {{ {target} }}\n  upgrade')
    )
    apps.change(target, f'{target}; allow = ["{NETWORK}"]')
    apps.apply()
    assert NETWORK in apps.mill("rollback wiki --restore-access --dry-run")
    assert NETWORK in apps.mill("rollback wiki --restore-access --yes")


def test_failed_pull_of_the_old_image_says_nothing_about_the_data(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    apps.bump("1-patch")
    apps.disks.missing_images.add("wiki:1")
    assert "may have upgraded" not in apps.mill("rollback wiki --yes --no-hold", 1)
    apps.disks.missing_images.clear()
    apps.bump("1")
    assert apps.get_tags() == {"wiki": "1"}
