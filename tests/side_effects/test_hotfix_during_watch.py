"""A hotfix of one service leaves the watch of another running, if its rollback spares that fix."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from tests.releases.forge import SOPS_FILES
from tests.releases.runtime import FIRST_KEY, OTHER_KEY
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World

pytestmark = pytest.mark.slow

WATCH_S = 40
MANIFEST = """
secret "api.key" { from = "secrets.yaml" }
service "web" {
  image = "registry.test/web:v1"
  port = 80; watch = "40s"; watch_errors = 5; QUICK
  route "shop.example.com" { }
}
service "api" {
  image = "registry.test/api:v1"
  port = 80; watch_errors = 5; watch = "10s"; QUICK
  env { API_KEY = "${secret(api.key)}" }
  route "api.example.com" { }
}
service "worker" { image = "registry.test/worker:v1"; replicas = 1; QUICK }
task "report" { image = "registry.test/report:v1"; schedule = "0 3 1 1 *" }
"""
CACHE = 'service "cache" { image = "registry.test/cache:v1"; QUICK }\nservice "worker"'


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        world = World(cluster, registry)
        secrets = SOPS_FILES[FIRST_KEY].decode()
        world.write({"shop/app.mill": MANIFEST, "shop/secrets.yaml": secrets})
        world.push("Add the shop")
        world.run(f"mill git add prod {REPOSITORY} --path shop --suspended")
        world.run("mill git key prod", "mill git resume prod")
        yield world
        assert not cluster.loop.errors


def change(world: World, *edits: str) -> None:
    """Apply edits of the form `old → new` to the manifest."""
    for edit in edits:
        world.edit("shop/app.mill", *edit.split(" → "))


def release(world: World, *edits: str) -> str:
    """Deploy a commit that changes all three services, and return it during its watch."""
    change(world, "web:v1 → web:v2", "api:v1 → api:v2", "worker:v1 → worker:v2", *edits)
    commit = world.push("Change the shop")
    world.run("mill git sync prod", f"mill git wait prod --commit {commit}")
    return commit


def hotfix(world: World, *edits: str) -> str:
    change(world, *edits)
    return world.run("mill deploy")


def crash(world: World, service: str, tag: str) -> None:
    for runtime in world.cluster.runtimes.values():
        for request in runtime.list_running():
            if (request.service, runtime.versions[request.alloc].tag) == (service, tag):
                runtime.by_alloc[request.alloc].mark_exited(ContainerExit(1, oom=False))
    world.cluster.wait(3)
    world.settle()


def list_tags(world: World) -> str:
    """Return the tags that web, api and worker run."""
    versions = (world.cluster.list_versions(name) for name in ("web", "api", "worker"))
    return " ".join(",".join(sorted({item.tag for item in items})) for items in versions)


def test_rollback_says_that_it_ends_the_watch_of_the_hotfix(world: World) -> None:
    release(world)
    hotfix(world, "api:v2 → api:h1")
    crash(world, "web", "v2")
    rollback, fix, *_ = json.loads(world.run("mill deploys --json"))["deploys"]
    shown = world.run(f"mill deploy-show {rollback['id']}")
    assert f"ends the watch of hotfix {fix['id']}" in shown


@pytest.mark.parametrize("changes_leader", [False, True])
def test_watch_rolls_back_the_other_services_and_keeps_the_hotfix(
    world: World, changes_leader: bool
) -> None:
    first = world.git("rev-parse", "HEAD")
    release(world)
    assert "continues without api" in hotfix(world, "api:v2 → api:h1")
    world.run("mill scale api=2")
    if changes_leader:
        world.cluster.loop.run(world.cluster.kill_leader(0))
        world.cluster.wait(5)
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 h1 v1"
    assert "api is not rolled back, because it runs a hotfix" in world.run("mill deploy-show")
    source = world.reader.get_json("/v1/sources/prod")
    assert (source["applied"], source["release"]["hotfix"]) == (first, ["api"])
    assert "api" in world.run("mill hotfix list")
    if changes_leader:
        world.run("mill git rollback prod")
    else:
        world.git("checkout", "-qf", first, "--", ".")
        world.push("Revert the change")
        world.run("mill git sync prod --discard-hotfix")
    assert list_tags(world) == "v1 v1 v1"


def test_hotfix_that_keeps_a_workers_containers_survives_the_rollback(world: World) -> None:
    release(world)
    assert "the watch" not in hotfix(world, "replicas = 1 → replicas = 2")
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 v1 v2"
    assert len(world.cluster.list_versions("worker")) == 2


@pytest.mark.parametrize(("failing", "tags"), [("web", "v1 v2 v1"), ("api", "v1 v1 v1")])
def test_hotfix_that_keeps_watched_containers_is_undone_only_by_their_failure(
    world: World, failing: str, tags: str
) -> None:
    release(world)
    assert "the watch" not in hotfix(world, "api.example → fixed.example")
    crash(world, failing, "v2")
    assert list_tags(world) == tags
    assert ("fixed.example" in world.run("mill routes")) == (failing == "web")


def test_committed_hotfix_survives_the_rollback(world: World) -> None:
    release(world)
    hotfix(world, "api:v2 → api:h1")
    world.push("Fix the api")
    world.run("mill git sync prod")
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 h1 v1"


@pytest.mark.parametrize("fault", ["crash", "errors"])
def test_failing_hotfix_is_rolled_back_alone_and_returns_to_the_watch(
    world: World, fault: str
) -> None:
    release(world)
    hotfix(world, "api:v2 → api:h1-500")
    if fault == "crash":
        crash(world, "api", "h1-500")
    else:
        world.cluster.has_traffic = True
        world.cluster.wait(10)
    assert list_tags(world) == "v2 v2 v2"
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 v1 v1"


def test_errors_of_the_version_that_a_hotfix_is_replacing_roll_nothing_back(world: World) -> None:
    release(world, "api:v2 → api:v2-500")
    change(world, "api:v2-500 → api:h1")
    world.edit("shop/app.mill", 'watch = "10s"; bake = "100ms"', 'watch = "10s"; bake = "8s"')
    world.cluster.has_traffic = True
    world.run("mill deploy")
    assert list_tags(world) == "v2 h1 v2"
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 h1 v1"


def test_watch_beside_a_hotfix_passes_and_leaves_no_old_container(world: World) -> None:
    release(world)
    hotfix(world, "api:v2 → api:h1")
    world.cluster.wait(WATCH_S)
    assert "interrupted" not in world.run("mill alarms", "mill git show prod")
    assert not world.cluster.has_standby


@pytest.mark.parametrize(
    ("committed", "hotfixed", "reason"),
    [
        ("api:v2 → api:v2", "web:v2 → web:h1 | worker:v2 → worker:h1", "service api"),
        ("report:v1 → report:v2", "report:v2 → report:h1", "task report"),
        (f'service "worker" → {CACHE}', 'env { → depends_on = ["cache"]; env {', "service cache"),
        ("shop.example → new.example", "api.example → shop.example", "host shop.example.com"),
        ("secret", "api:h1 → api:h2", "secret api.key"),
    ],
)
def test_watch_ends_if_its_rollback_would_harm_the_hotfix(
    world: World, committed: str, hotfixed: str, reason: str
) -> None:
    if committed == "secret":
        world.write({"shop/secrets.yaml": SOPS_FILES[OTHER_KEY].decode()})
        release(world)
    else:
        release(world, committed)
    output = hotfix(world, "api:v2 → api:h1", *hotfixed.split(" | "))
    assert "ends the watch" in output
    assert f"because it changes {reason}" in output


def test_second_hotfix_takes_only_its_own_service_out_of_the_watch(world):
    release(world)
    hotfix(world, "api:v2 → api:h1")
    assert "continues without worker" in hotfix(world, "worker:v2 → worker:h1")
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 h1 h1"


def test_commit_that_only_updates_a_task_leaves_the_watch_running(world):
    release(world, "report:v1 → report:v2")
    change(world, "report:v2 → report:v3")
    commit = world.push("Change the report")
    world.run("mill git sync prod", f"mill git wait prod --commit {commit}")
    crash(world, "web", "v2")
    assert list_tags(world) == "v1 v1 v1"
