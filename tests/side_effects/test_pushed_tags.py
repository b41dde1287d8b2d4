"""A manual deploy runs the image that was last pushed to a tag, unless it was rolled back."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.fsm.apply_deploys import RETAINED_REVISIONS
from reconciler.fsm.commands import PushImage
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.state import State
from tests.side_effects.outside import Registry, make_digest, running_cluster
from tests.side_effects.world import REPOSITORY, World

pytestmark = pytest.mark.slow

IMAGE = 'image = "images.mill/app:latest"'
SHOP = f"""\
service "web" {{ {IMAGE}; QUICK; env {{ STEP = "0" }} }}
service "notes" {{ {IMAGE}; QUICK; volume "notes" {{ path = "/data"; size = "1Gi" }} }}
task "migrate" {{ {IMAGE}; run = "before" }}
task "report" {{ {IMAGE} }}
service "cache" {{ image = "registry.test/cache:1"; QUICK }}
"""
USERS = ("web", "notes", "migrate", "report")
VERSIONS = {make_digest(name): name for name in ("old", "bad", "fixed")}


class Shop(World):
    @property
    def state(self) -> State:
        return self.cluster.processes[self.cluster.log.leader].node.ledger.state

    def push_image(self, version: str) -> None:
        cluster = self.cluster
        command = PushImage(
            repository="app",
            tag="latest",
            digest=make_digest(version),
            size_bytes=1,
            nodes=(*cluster.processes,),
        )
        cluster.loop.run(cluster.processes[cluster.log.leader].node.ledger.propose_command(command))

    def list_versions(self, *names: str) -> set[str]:
        return {VERSIONS[workload_image_and_digest(self.state, name)[1]] for name in names or USERS}


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        shop = Shop(cluster, registry)
        shop.write({"shop/app.mill": SHOP})
        shop.push_image("old")
        yield shop


def test_manual_deploy_follows_only_the_clusters_own_tags(shop: Shop) -> None:
    shop.run("mill deploy")
    cache = shop.state.live_revision("cache")
    shop.push_image("fixed")
    shop.registry.move_tags()
    shop.run("mill restart web", "mill scale web=2")
    assert shop.list_versions() == {"old"}
    output = shop.run("mill deploy")
    assert (shop.list_versions(), shop.state.live_revision("cache")) == ({"fixed"}, cache)
    assert not [line for line in output.splitlines() if "warning" in line and "images.mill" in line]
    shop.push_image("old")
    shop.run("mill scale web=2", "mill deploy")
    assert shop.list_versions() == {"old"}


@pytest.mark.parametrize("way", ["user", "watch"])
def test_rolled_back_image_stays_out_until_it_is_pushed_again(shop: Shop, way: str) -> None:
    shop.run("mill deploy")
    shop.push_image("bad")
    if way == "user":
        shop.run("mill deploy", "mill rollback web")
    else:
        shop.edit("shop/app.mill", "env {", 'watch = "5m"; env {')
        shop.run("mill deploy")
        for _ in range(20):
            for runtime in shop.cluster.runtimes.values():
                for container in list(runtime.by_alloc.values()):
                    request = container.request
                    if (request.service, VERSIONS.get(request.digest)) == ("web", "bad"):
                        container.mark_exited(ContainerExit(1, oom=False))
            shop.cluster.wait(5.0)
    assert shop.list_versions("web") == {"old"}
    assert "push it again" in shop.run("mill deploy")
    for step in range(2 * RETAINED_REVISIONS):
        shop.edit("shop/app.mill", f'STEP = "{step}"', f'STEP = "{step + 1}"')
        shop.run("mill deploy")
        assert shop.list_versions("web") == {"old"}
    shop.push_image("bad")
    shop.run("mill deploy")
    assert shop.list_versions() == {"bad"}


def test_rollback_of_another_image_does_not_keep_a_pushed_fix_out(shop: Shop) -> None:
    shop.run("mill deploy")
    shop.push_image("bad")
    shop.run("mill deploy")
    shop.push_image("fixed")
    shop.run("mill rollback web")
    assert shop.list_versions("web") == {"old"}
    shop.run("mill deploy")
    assert shop.list_versions() == {"fixed"}


def test_return_to_an_earlier_manifest_keeps_the_pushed_image(shop: Shop) -> None:
    shop.run("mill deploy")
    shop.push_image("fixed")
    for old, new in ("01", "10"):
        shop.edit("shop/app.mill", f'STEP = "{old}"', f'STEP = "{new}"')
        shop.run("mill deploy")
        assert shop.list_versions() == {"fixed"}


def test_upgrade_block_keeps_its_digest(shop: Shop) -> None:
    shop.edit("shop/app.mill", 'volume "notes"', 'upgrade { backup = [] }; volume "notes"')
    shop.run("mill deploy")
    shop.push_image("fixed")
    shop.run("mill deploy")
    assert shop.list_versions() == {"old"}


def test_commit_keeps_its_digest(shop: Shop) -> None:
    shop.push("Add the shop")
    shop.run(f"mill git add prod {REPOSITORY} --path shop", "mill git wait prod")
    shop.push_image("fixed")
    shop.edit("shop/app.mill", "cache:1", "cache:2")
    commit = shop.push("Change the cache")
    shop.run("mill git sync prod", f"mill git wait prod --commit {commit}")
    assert shop.list_versions() == {"old"}
