"""Hints can be followed, and say only what will happen, as users see them through a follower."""

# ruff: noqa: F811
from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.git.git_fixtures import git
from tests.releases.gated_world import assert_refused, push, release, running_tag, world  # noqa: F401
from tests.releases.runtime import FIRST_KEY, OTHER_KEY
from tests.releases.user import User
from tests.releases.world import StoryWorld, find_form

pytestmark = pytest.mark.slow

SERVICE = """service "%s" {
  image = "registry.test/worker:v1"; bake = "100ms"; %s
  health { command = ["check"]; interval = "1m"; deadline = "2s" }
}"""


def test_on_full_nodes_only_the_hinted_strategy_rolls_back_or_restarts(world: StoryWorld) -> None:
    release(world, worker="v2")
    release(world, worker="v3")
    nodes = world.ada.get_json("/v1/nodes")["nodes"]
    free = sorted(
        (node["memory"]["total"] - node["memory"]["used"] for node in nodes), reverse=True
    )
    for number, size in enumerate(free):
        Path("full.mill").write_text(SERVICE % (f"f{number}", f'memory = "{size // 10**6}M"'))
        world.ada.read("mill deploy full.mill")
    assert "--strategy recreate" in world.ada.open_page("/sources/prod").text
    for command, tag in (
        ("mill restart worker", "v3"),
        ("mill rollback worker --dry-run", "v3"),
        ("mill git rollback prod --dry-run", "v3"),
        ("mill git rollback prod", "v2"),
        ("mill rollback worker", "v1"),
    ):
        assert_refused(world.ada, command, "use --strategy recreate")
        world.ada.read(f"{command} --strategy recreate")
        world.settle()
        assert running_tag(world, "worker") == tag
    assert_refused(world.ada, "mill restart worker", "use --strategy recreate")
    push(world, "Change web", web="v2")
    assert_refused(world.ada, "mill plan --source staging", 'commit strategy = "recreate"')


def test_rollback_form_keeps_the_secrets_only_if_asked_to(world: StoryWorld) -> None:
    release(world, web="v2", prod_key=OTHER_KEY, staging_key=OTHER_KEY)
    for source, fields in (("prod", {"keep_secrets": "1"}), ("staging", {})):
        form = find_form(world.ada.open_page(f"/sources/{source}"), f"/sources/{source}/rollback")
        assert form is not None
        assert "keep_secrets" in [field.attributes["name"] for field in form.find_all("input")]
        assert world.ada.submit(form, **fields).status_code == 303
        world.settle()
    assert world.running_version("web") == ("v1", "a", OTHER_KEY)
    assert world.running_version("web-staging")[::2] == ("v1", FIRST_KEY)


def test_limited_token_rolls_back_without_a_secret_that_others_use(world: StoryWorld) -> None:
    release(world, web="v2", prod_key=OTHER_KEY)
    Path("bank.mill").write_text(SERVICE % ("bank", 'env { KEY = "${secret(api.key)}" }'))
    world.ada.read("mill deploy bank.mill")
    limit = "--service web --service worker --service migrate --service report"
    token = world.reader.read_json(f"mill token create --name ci {limit}")["token"]
    user = User(world.cluster, "ci", token)
    assert_refused(user, "mill git rollback prod", "secret api.key, which bank uses too")
    user.read("mill git rollback prod --keep-secrets")


def test_revert_beside_another_change_is_not_said_to_end_the_hold(world: StoryWorld) -> None:
    release(world, web="v2", worker="v2")
    world.ada.read("mill git rollback prod")
    push(world, "Revert web", web="v1")
    world.settle()
    page = world.ada.open_page("/sources/prod").text
    for text in (page, *map(world.ada.read, ("mill git show prod", "mill git approve prod"))):
        assert "deploy with mill git release prod" in text
        assert "a revert" not in text
    world.settle()
    assert world.ada.get_json("/v1/sources/prod")["status"] == "held"


def test_review_after_a_force_push_names_the_lost_commit_and_lists_none(world: StoryWorld) -> None:
    live = release(world, web="v2")
    world.forge.commits.pop()
    push(world, "Start again", web="v3")
    world.settle()
    for text in (world.ada.read("mill plan --source prod"), world.ada.open_page("/sources").text):
        assert f"does not contain the live commit {live.sha[:7]}" in text
        assert not re.search(r"\d commits? since|may be incomplete", text)


def test_scale_names_the_release_that_undoes_it_and_run_a_run_in_progress(
    world: StoryWorld,
) -> None:
    output = world.ada.read("mill scale worker=2")
    assert "the next release of prod that changes worker undoes this" in output
    release(world, worker="v2")
    assert len(world.cluster.list_versions("worker")) == 1
    first = world.ada.read_json("mill run --detach report")
    assert "warnings" not in first
    assert f"run {first['id']} of report is in progress" in world.ada.read("mill run -d report")
    world.settle()
    assert "in progress" not in world.ada.read("mill run -d report")


def test_deploy_to_staging_leaves_the_headline_to_production(world: StoryWorld) -> None:
    def read_headline(path: str) -> str:
        return next(world.ada.open_page(path).find_all("h1")).text

    before = read_headline("/")
    push(world, "Change the worker", worker="v2")
    while all(deploy["outcome"] != "running" for deploy in world.list_deploys()):
        world.cluster.wait(0.05)
    assert read_headline("/") == before
    assert "being deployed" in read_headline("/?environment=staging")
    world.settle()
    world.ada.read("mill git approve prod")
    world.settle()
    world.ada.read("mill git rollback staging")
    assert "held" not in read_headline("/")
    world.ada.read("mill git rollback prod")
    Path("bank.mill").write_text(SERVICE % ("bank", ""))
    world.ada.read("mill deploy bank.mill --detach")
    assert "prod is held" in read_headline("/")


def test_hotfix_of_a_subdirectory_names_the_other_files_of_its_source(world: StoryWorld) -> None:
    Path("work/jobs").mkdir(parents=True)
    git(Path("work"), "init", "-q")
    Path("work/web.mill").write_text(SERVICE % ("web", ""))
    Path("work/jobs/worker.mill").write_text(SERVICE % ("worker", 'command = ["fixed"]'))
    assert "leaves out work/web.mill," in world.ada.read("mill deploy work/jobs")
