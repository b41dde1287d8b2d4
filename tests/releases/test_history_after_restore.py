"""A source's releases, marks and watches survive a restore, as users see them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases import steps
from tests.releases.cluster import running_cluster
from tests.releases.forge import Files
from tests.releases.world import StoryWorld


def release(world: StoryWorld, change: str) -> None:
    steps.push(world, change)
    world.settle()
    world.ada.read("mill git approve prod")
    world.settle()


def list_releases(world: StoryWorld) -> list[tuple[str, str]]:
    rows = world.reader.get_json("/v1/sources/prod/releases")["releases"]
    return [(row["commit"], row["state"]) for row in rows]


@pytest.mark.slow
def test_releases_and_failures_are_the_same_after_two_restores(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files())
        release(world, "web+worker")
        release(world, "wrong-prod-key")
        before = list_releases(world)
        assert [state for _, state in before] == ["rolled_back", "live", "replaced"]
        for _ in range(2):
            steps.restore_cluster(world)
            world.settle()
        assert list_releases(world) == before

        release(world, "readme")
        assert "already rolled back" in world.reader.read("mill git show prod")
        assert not world.running_version("web").fails_requests

        first = world.list_deploys()[0]["id"]
        assert "deploy" in world.reader.read(f"mill deploy-show {first}")
        assert first in world.reader.open_page("/deploys").html
        assert world.reader.open_page(f"/deploys/{first}").text
        assert first in world.reader.read("mill deploys")

        assert "warning: the task" not in world.ada.read("mill git rollback prod")
        world.settle()
        assert [world.running_version(name).tag for name in ("web", "worker")] == ["v1", "v1"]
        assert not cluster.loop.errors


@pytest.mark.slow
def test_watch_that_a_restore_interrupts_passes_the_gate_only_once_repeated(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files())
        cluster.has_traffic = False
        steps.stage(world, "web")
        world.is_hurried = world.is_staging = False
        steps.restore_cluster(world)
        world.ada.read("mill git approve prod")
        world.settle()
        assert world.running_version("web").tag == "v1"
        assert "mill restart web-staging" in world.reader.read("mill git show prod")
        world.ada.read("mill restart web-staging")
        world.settle()
        assert world.running_version("web").tag == "v2"
