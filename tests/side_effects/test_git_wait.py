"""`mill git wait` for a commit that others have followed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.user import CommandResult
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import QUICK, REPOSITORY, World

pytestmark = pytest.mark.slow

MANIFEST = """
service "web" {
  image = "registry.test/web:%s"
  port = 80; watch = "20s"; watch_errors = 5; QUICK
  route "shop.example.com" { }
}
"""
BUILT_SERVICE = {
    "shop/site.mill": 'service "site" { build { context = "site" }; replicas = 1; QUICK }',
    "shop/site/Dockerfile": "FROM registry.test/base:1\nCOPY . /\n",
}


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        world = World(cluster, registry)
        push(world, "v1", syncs=False)
        world.run(f"mill git add prod {REPOSITORY} --path shop")
        yield world
        assert not cluster.loop.errors


def push(world: World, tag: str = "", *, syncs: bool = True) -> str:
    """Push a version of `web` or, without a tag, a commit that changes nothing."""
    if tag:
        world.write({"shop/app.mill": MANIFEST % tag})
    commit = world.push(f"Change the shop {tag}")
    if syncs:
        world.run("mill git sync prod")
    return commit


def wait(world: World, commit: str, options: str = "") -> CommandResult:
    result = world.admin.run(f"mill git wait prod --commit {commit} --timeout 1m {options}")
    assert "after 1m" not in result.text
    return result


def test_commit_whose_versions_still_run_succeeds_and_names_the_live_one(world: World) -> None:
    world.write(BUILT_SERVICE | {"shop/site/index.html": "first"})
    other_build = push(world, "v2", syncs=False)
    world.write({"shop/site/index.html": "second"})
    skipped = push(world, syncs=False)
    commit = push(world)
    world.write({"shop/more.mill": f'service "more" {{ image = "registry.test/a:1"; {QUICK} }}'})
    world.edit("shop/site.mill", "replicas = 1", "replicas = 2")
    live = push(world)
    world.admin = world.create_user("ci", "--role read")
    for awaited, options in ((commit, ""), (skipped, ""), (skipped[:7], "--watch")):
        result = wait(world, awaited, options)
        assert (result.code, live[:7] in result.stdout) == (0, True), result.text
    assert "--or-later" in wait(world, other_build).stderr
    world.admin = world.reader
    assert world.reader.get_json("/v1/sources/prod")["watch"]["result"] == "passed"

    world.edit("shop/app.mill", "web:v2", "web:hotfix")
    world.run("mill deploy")
    assert "drift" in wait(world, commit, "--or-later").stderr


def test_replaced_or_skipped_commit_fails_at_once_unless_a_later_one_counts(world: World) -> None:
    replaced = push(world, "v2")
    world.git("checkout", "-qb", "side")
    world.git("commit", "-qm", "Merge me", "--allow-empty")
    merged = world.git("rev-parse", "HEAD")
    world.git("checkout", "-q", "main")
    skipped = push(world, "v3", syncs=False)
    world.git("merge", "-q", "--no-edit", "side")
    live = push(world, "v4")
    for commit in (replaced, skipped, skipped[:7], merged):
        refused = wait(world, commit)
        assert refused.code
        assert live[:7] in refused.stderr
        assert "--or-later" in refused.stderr
        accepted = wait(world, commit, "--or-later")
        assert (accepted.code, live[:7] in accepted.stdout) == (0, True)
    assert wait(world, replaced, "--or-later --watch").code == 0

    for unseen in (push(world, "v5", syncs=False), "f" * 40):
        result = world.admin.run(f"mill git wait prod --commit {unseen} --or-later --timeout 2s")
        assert "is not running after 2s" in result.stderr


def test_rejected_or_rolled_back_commit_fails_whatever_follows(world: World) -> None:
    rejected = push(world, 'v2" oops "')
    world.cluster.has_traffic = True
    reverted = push(world, "v3-500")
    world.cluster.wait(15)
    undone = push(world, "v4")
    world.run("mill git rollback prod")
    push(world, "v5", syncs=False)
    world.run("mill git resume prod")
    for commit, reason in (
        (rejected, "it was rejected"),
        (reverted, "it was rolled back"),
        (undone, "it was rolled back"),
    ):
        result = wait(world, commit, "--or-later")
        assert (bool(result.code), reason in result.stderr) == (True, True)


def test_later_commit_must_pass_its_watch(world: World) -> None:
    skipped = push(world, "v2", syncs=False)
    push(world, "v3-500")
    world.cluster.has_traffic = True
    assert "rolled back" in wait(world, skipped, "--or-later --watch").stderr
