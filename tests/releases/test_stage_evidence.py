"""A watch opens the gate `--after` only if staging ran exactly the commit throughout."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.releases.hotfix_commands import run
from tests.releases.watched_world import WATCH_S, interrupt_watch, stage, world
from tests.releases.world import StoryWorld, find_commands

pytestmark = pytest.mark.slow

__all__ = ["world"]


def deploy_worker(world: StoryWorld, tag: str) -> None:
    """Change only staging's worker by hand, which leaves the watch of `web` running."""
    Path("work").mkdir(exist_ok=True)
    for name, data in world.forge.head.files.render().items():
        Path("work", name).write_bytes(data.replace(b"worker:v1", f"worker:{tag}".encode()))
    assert "ends the watch" not in world.bob.read("mill deploy --yes work --environment staging")


def push(world: StoryWorld, **tags: str) -> None:
    world.forge.push("Change the shop", replace(world.forge.head.files, **tags)).check = "success"
    world.settle()


def approve_head(world: StoryWorld) -> str:
    """Approve the head once all watches have ended, and return production's tag of `web`."""
    world.settle()
    run(world, f"mill git approve prod --commit {world.forge.head.sha}")
    return world.running_version("web").tag


def read_reason(world: StoryWorld) -> str:
    return world.reader.get_json("/v1/sources/prod")["reason"]


@pytest.mark.parametrize("watch", ["later", "repeated", "extended", "running"])
def test_watch_beside_a_hotfix_opens_no_gate_until_it_is_repeated(
    world: StoryWorld, watch: str
) -> None:
    if watch == "later":
        deploy_worker(world, "h1")
        push(world, web="v2")
    else:
        stage(world, "v2")
    if watch == "repeated":
        interrupt_watch(world.cluster)
        world.settle()
        world.ada.read("mill restart web-staging")
    elif watch == "extended":
        world.cluster.wait(WATCH_S - 5)
        world.ada.read("mill restart web-staging")
        world.cluster.wait(10)
    if watch != "later":
        deploy_worker(world, "h1")
    assert approve_head(world) == "v1"
    assert "a hotfix of worker-staging masks it" in read_reason(world)

    run(world, "mill hotfix discard worker-staging")
    assert world.running_version("web").tag == "v1"
    (hint,) = find_commands(read_reason(world))
    world.ada.read(hint)
    world.cluster.wait(WATCH_S - 5)
    assert world.running_version("web").tag == "v1"
    world.settle()
    assert world.running_version("web").tag == "v2"


def test_scaling_during_a_watch_and_a_hotfix_after_it_void_nothing(world: StoryWorld) -> None:
    stage(world, "v2")
    run(world, "mill scale worker-staging=2")
    deploy_worker(world, "h1")
    run(world, "mill hotfix discard worker-staging")
    assert approve_head(world) == "v2"


@pytest.mark.parametrize(("worker", "promoted"), [("h1", "v2"), ("v3", "v1")])
def test_next_commit_shares_a_watch_only_if_it_contains_the_hotfix(
    world: StoryWorld, worker: str, promoted: str
) -> None:
    deploy_worker(world, "h1")
    push(world, web="v2")
    push(world, worker=worker)
    assert approve_head(world) == promoted


def test_hotfix_that_was_undone_by_hand_voids_no_later_watch(world: StoryWorld) -> None:
    deploy_worker(world, "h1")
    deploy_worker(world, "v1")
    stage(world, "v2")
    assert approve_head(world) == "v2"
