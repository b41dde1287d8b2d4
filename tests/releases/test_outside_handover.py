"""Leadership moves only to a voter that reaches more external servers than the leader."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from reconciler.git.reader.reader_messages import RepositoryUnreachable
from reconciler.oci import registry
from reconciler.oci.registry_session import ImagePullError
from tests.releases.event_loop import PROCESS
from tests.releases.forge import BLOG_MANIFEST, FORGE_PORT
from tests.releases.retry_world import RetryWorld
from tests.releases.retry_world import world as world  # noqa: PLC0414
from tests.releases.runtime import resolve_image_digest

pytestmark = pytest.mark.slow

soak = pytest.mark.soak


def block(world: RetryWorld, is_blocked: Callable[[str, str], bool]) -> None:
    """Fail the requests for which `is_blocked(node, "git" | "chat" | "registry")` is true."""
    cluster = world.cluster
    cluster.log.allows_transfers = True

    def fails(server: str) -> bool:
        return is_blocked(PROCESS.get().peer.name, server)

    async def read_head(*arguments: Any) -> Any:
        if fails("git"):
            return RepositoryUnreachable("connection refused")
        return await cluster.forge.read_head(*arguments)

    async def resolve(image: str, _auth: str | None) -> str:
        if fails("registry"):
            raise ImagePullError(image, "connection refused", final=False)
        return await resolve_image_digest(image)

    cluster.network.is_blocked = lambda port: port == FORGE_PORT and fails("chat")
    for process in cluster.processes.values():
        process.node.poller._run_head_query = read_head
        process.node.outside.resolve_digest = resolve


def test_leader_without_outside_hands_over_to_the_voter_that_has_it(world: RetryWorld) -> None:
    block(world, lambda node, _: node != "node-3")
    world.push(web="v2")
    world.cluster.wait(20)
    assert (world.cluster.log.leader, world.cluster.log.term) == ("node-3", 2)
    assert world.list_tags() == {"v2"}


def test_leader_without_the_receiver_hands_over_and_the_message_arrives(world: RetryWorld) -> None:
    block(world, lambda *request: request == ("node-1", "chat"))
    world.push(web="v2-sick")
    world.cluster.wait(90)
    assert len(world.cluster.forge.notifications) == 1


def test_leader_without_the_registry_hands_over(world: RetryWorld) -> None:
    block(world, lambda *request: request == ("node-1", "registry"))
    world.push(worker="v2")
    world.cluster.wait(30)
    assert world.list_tags("worker") == {"v2"}


def test_deploy_needs_no_handover_if_the_leader_cannot_look_up_a_tag(world: RetryWorld) -> None:
    for process in world.cluster.processes.values():
        process.handlers |= process.node.outside.rpc_handlers
    # The stories' network refuses the real client's connection.
    world.cluster.processes["node-1"].node.outside.resolve_digest = registry.resolve_image_digest
    Path("blog.mill").write_text(BLOG_MANIFEST % 1)
    world.user.read("mill deploy blog.mill")
    assert world.list_tags("blog") == {"v1"}


@pytest.mark.parametrize(
    "outage", ["split", *(pytest.param(name, marks=soak) for name in ("git", "all", "flapping"))]
)
def test_leader_stays_unless_a_voter_reaches_more(world: RetryWorld, outage: str) -> None:
    results = itertools.cycle([True, True, False])
    outages = {
        "git": lambda _, server: server == "git",
        "all": lambda *_: True,
        "split": lambda node, server: server == ("git" if node == "node-1" else "chat"),
        "flapping": lambda _, server: server == "git" and next(results),
    }
    block(world, outages[outage])
    world.cluster.wait(200)
    block(world, lambda *_: False)
    world.cluster.wait(200)
    assert world.cluster.log.term == 1


def test_handover_waits_for_a_running_deploy(world: RetryWorld) -> None:
    Path("blog.mill").write_text((BLOG_MANIFEST % 1).replace("100ms", "60s"))
    block(world, lambda *request: request == ("node-1", "git"))
    world.user.read("mill deploy blog.mill")
    assert world.cluster.log.term == 1
    world.cluster.wait(10)
    assert world.cluster.log.term == 2
