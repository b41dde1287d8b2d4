from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from reconciler.plan.watch.handover import make_early_watch_end
from tests.releases import forge
from tests.releases.cluster import StoryCluster, running_cluster
from tests.releases.forge import Files
from tests.releases.world import StoryWorld

WATCH_S = 20


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StoryWorld]:
    monkeypatch.setattr(forge, "WATCH_S", WATCH_S)
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files())
        world.admin.read("mill secret set smtp old")
        cluster.has_traffic = False
        yield world
        assert not cluster.loop.errors


def stage(world: StoryWorld, tag: str) -> str:
    """Push a version, and return its commit once staging is watching it."""
    commit = world.forge.push("Change the shop", replace(world.forge.head.files, web=tag))
    commit.check = "success"
    world.ada.read(f"mill git wait staging --commit {commit.sha}")
    world.wait_until_idle()
    return commit.sha


def list_containers(world: StoryWorld, service: str) -> list[tuple[str, str]]:
    """Return the node and the allocation of each running container, also on standby."""
    return [
        (node, request.alloc)
        for node, runtime in world.cluster.runtimes.items()
        for request in runtime.list_running()
        if request.service == service
    ]


def interrupt_watch(cluster: StoryCluster) -> None:
    """End the running watch without a result, as a leader of 0.14.0 does for a drain."""
    ledgers = (process.node.ledger for process in cluster.processes.values())
    ledger = next(ledger for ledger in ledgers if ledger.is_leader)
    (deploy,) = ledger.state.deploys_in_post_deploy_watch()
    command = make_early_watch_end(ledger.state, deploy, "a node with old containers is draining")
    cluster.loop.run(ledger.propose_command(command))
