from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.releases.cluster import running_cluster
from tests.releases.forge import Files, StoryCommit
from tests.releases.user import User
from tests.releases.world import StoryWorld


@pytest.fixture
def world(tmp_path: Path) -> Iterator[StoryWorld]:
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files())
        yield world
        assert not cluster.loop.errors


def push(world: StoryWorld, subject: str, **changes: object) -> StoryCommit:
    commit = world.forge.push(subject, replace(world.forge.head.files, **changes))
    commit.check = "success"
    return commit


def release(world: StoryWorld, **changes: object) -> StoryCommit:
    commit = push(world, "Change the shop", **changes)
    world.settle()
    world.ada.read("mill git approve prod")
    world.settle()
    return commit


def running_tag(world: StoryWorld, service: str = "web") -> str:
    version = world.running_version(service)
    return version.tag if version else ""


def assert_refused(user: User, command: str, message: str = "is protected") -> None:
    result = user.run(command)
    assert result.code != 0, f"{command}: {result.text}"
    assert message in result.stderr, f"{command}: {result.text}"
