"""A hotfix is one release of its source, as users see it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.releases.cluster import running_cluster
from tests.releases.forge import BLOG_MANIFEST, Files
from tests.releases.hotfix_commands import run
from tests.releases.world import StoryWorld, find_form

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[StoryWorld]:
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files())
        cluster.has_traffic = False
        yield world
        assert not cluster.loop.errors


def release(world: StoryWorld, **changes: str | int) -> None:
    world.forge.push(
        "Change the shop", replace(world.forge.head.files, **changes)
    ).check = "success"
    world.settle()
    run(world, "mill git approve prod")


def hotfix(world: StoryWorld, options: str = "", setting: str = "", **changes: str) -> str:
    """Deploy the head with some changes, and return the deploy's id."""
    Path("work").mkdir(exist_ok=True)
    for name, data in replace(world.forge.head.files, **changes).render().items():
        Path("work", name).write_bytes(data.replace(b'"web" {', b'"web" {\n' + setting.encode()))
    run(world, f"mill deploy --yes work {options}")
    return [d["id"] for d in world.list_deploys() if d["origin"]["kind"] == "manual"][-1]


def list_tags(world: StoryWorld) -> str:
    """Return the tags of production's `web`, `worker` and `report`."""
    tasks = {row["name"]: row["image"] for row in world.reader.get_json("/v1/tasks")["tasks"]}
    tags = [world.running_version(name).tag for name in ("web", "worker")]
    return " ".join((*tags, tasks["report"].partition("@")[0].rpartition(":")[2]))


def test_hotfix_is_one_entry_and_is_discarded_as_a_whole(world: StoryWorld) -> None:
    release(world, web="v2")
    deploy = hotfix(world, web="h1", worker="h1")
    run(world, "mill scale worker=2")
    run(world, "mill restart web")
    live, *earlier = world.reader.get_json("/v1/sources/prod/releases")["releases"]
    assert (live["id"], live["state"], live["author"], len(earlier)) == (deploy, "live", "bob", 2)
    assert live["hotfix"] == ["migrate", "report", "web", "worker"]
    assert f"hotfix of migrate, report, web, worker ({deploy})" in run(world, "mill git show prod")
    page = world.ada.open_page("/sources/prod")
    lists = {item.attributes.get("class"): item.html for item in page.find_all("ol")}
    for kind in ("places", "commit-list"):
        assert lists[kind].count(f'"/deploys/{deploy}"') == 1

    assert "migrate, report, worker" in run(world, "mill hotfix discard web")
    assert list_tags(world) == "v2 v1 v1"
    assert not world.reader.get_json("/v1/hotfixes")["hotfixes"]
    assert "web:v1" in run(world, "mill rollback web --dry-run")
    run(world, "mill git rollback prod")
    assert list_tags(world) == "v1 v1 v1"


def test_rollbacks_go_back_through_commits_and_hotfixes(world: StoryWorld) -> None:
    first = hotfix(world, worker="h1")
    hotfix(world, worker="h2")
    release(world, web="v2")
    release(world, worker="v3")
    for tags in ("v2 h2 h2", "v1 h2 h2", "v1 h1 h1"):
        assert "the hotfix of migrate, report, worker runs" in run(world, "mill git rollback prod")
        assert list_tags(world) == tags
    assert "push a fix that includes the hotfix" in run(world, "mill git show prod")
    assert f"to hotfix {first}" in world.ada.open_page("/sources/prod").text
    assert f"undoes hotfix {first}" in run(world, "mill git rollback prod")
    assert list_tags(world) == "v1 v1 v1"


def test_rollback_of_a_hotfix_blames_no_commit(world: StoryWorld) -> None:
    hotfix(world, web="h1")
    hotfix(world, setting="replicas = 2", web="h1")
    for tag in ("h1", "v1"):
        assert "earlier settings" not in run(world, "mill git rollback prod")
        assert [version.tag for version in world.cluster.list_versions("web")] == [tag]
    assert "revert" not in run(world, "mill git show prod")
    assert world.forge.statuses[world.forge.head.sha, "mill/prod"]["state"] != "failure"
    run(world, "mill git resume prod")
    source = world.reader.get_json("/v1/sources/prod")
    assert (source["status"], source.get("out_of_sync")) == ("synced", None)


def test_discard_leaves_another_hotfix_and_returns_with_no_commit(world: StoryWorld) -> None:
    hotfix(world, web="h1")
    hotfix(world, web="h1", worker="h2")
    run(world, "mill hotfix discard web")
    assert list_tags(world) == "v1 h2 h2"
    release(world, worker="v2")
    for tags in ("v1 h2 h2", "v1 v1 v1"):
        run(world, "mill git rollback prod")
        assert list_tags(world) == tags


@pytest.mark.parametrize("command", ["mill git rollback prod", "mill rollback web", "to"])
def test_overtaken_rollback_is_refused_unless_it_names_its_target(
    world: StoryWorld, command: str
) -> None:
    hotfix(world, web="h1")
    hotfix(world, web="h2")
    form = find_form(world.ada.open_page("/sources"), "/sources/prod/rollback")
    assert world.click(world.ada, "/sources", form)
    if command == "to":
        run(world, f"mill git rollback prod --to {world.forge.head.sha}")
    else:
        assert "already rolled back by ada in deploy" in world.bob.run(command).stderr
    world.settle()
    assert world.running_version("web").tag == ("v1" if command == "to" else "h1")


@pytest.mark.parametrize("tag", ["h1", "v2"])
def test_hotfix_on_staging_lets_no_commit_pass(world: StoryWorld, tag: str) -> None:
    """The hotfix replaces the containers, or changes only a setting."""
    commit = world.forge.push("Change the shop", Files(web="v2"))
    commit.check = "success"
    world.ada.read(f"mill git wait staging --commit {commit.sha}")
    hotfix(world, "--environment staging", "replicas = 2", web=tag)
    run(world, "mill restart web-staging")
    world.ada.run(f"mill git approve prod --commit {commit.sha}")
    world.settle()
    assert list_tags(world) == "v1 v1 v1"


def test_only_an_admin_restores_an_ungated_hotfix_in_a_protected_source(world: StoryWorld) -> None:
    deploy = hotfix(world, worker="h1")
    release(world, worker="v2")
    world.admin.read("mill git gate prod --protected --approvers ada")
    assert "no current admin" in world.bob.run(f"mill git rollback prod --to {deploy}").stderr
    assert "is skipped" in run(world, "mill git rollback prod --dry-run")
    world.admin.read("mill git rollback prod")
    assert list_tags(world) == "v1 h1 h1"


def test_committed_hotfix_outlives_the_rollback_and_revert_of_its_commit(world: StoryWorld) -> None:
    hotfix(world, web="h1")
    release(world, web="h1", worker="v2")
    run(world, "mill git rollback prod")
    assert "web" not in world.reader.get_json("/v1/sources/prod")["running"]
    release(world, web="v1", worker="v1")
    assert list_tags(world) == "h1 v1 v1"
    release(world, web="h1")
    source = world.reader.get_json("/v1/sources/prod")
    assert (source["status"], source.get("out_of_sync")) == ("synced", None)
    release(world, worker="v3")
    assert "hotfix" not in run(world, "mill git rollback prod --dry-run")


@pytest.mark.parametrize("command", ["mill git rollback prod", "mill hotfix discard web"])
def test_service_that_a_hotfix_added_stays_and_is_named(world: StoryWorld, command: str) -> None:
    Path("work").mkdir()
    Path("work/blog.mill").write_text(BLOG_MANIFEST % 1)
    hotfix(world, web="h1")
    warning = "blog belongs to no source and stays; remove it with: mill delete blog"
    assert warning in run(world, command)
    assert (list_tags(world), world.running_version("blog").tag) == ("v1 v1 v1", "v1")
