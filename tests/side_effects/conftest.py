from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.side_effects import outside
from tests.side_effects.migrating_apps import AppWorld, running_apps
from tests.side_effects.monorepo import Monorepo
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import World


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        world = World(cluster, registry)
        world.set_up()
        yield world
        assert not cluster.loop.errors


@pytest.fixture
def apps(tmp_path: Path) -> Iterator[AppWorld]:
    with running_apps(tmp_path) as world:
        yield world


@pytest.fixture
def undeployed(tmp_path: Path) -> Iterator[Monorepo]:
    registry = outside.Registry()
    with outside.running_cluster(tmp_path, registry) as cluster:
        repo = Monorepo(cluster, registry)
        repo.set_up()
        yield repo


@pytest.fixture
def repo(undeployed: Monorepo) -> Monorepo:
    """Production runs images that it has kept through a commit to the documentation."""
    undeployed.add_source("prod")
    with undeployed.expect_work():
        undeployed.commit(docs="kept")
    assert undeployed.show_source()["applied"] == undeployed.live
    return undeployed
