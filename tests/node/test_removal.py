"""A removed node keeps running until it is no longer a Raft voter."""

from __future__ import annotations

import asyncio
from pathlib import Path

from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.node.config import NodeConfig
from reconciler.node.membership_tracking import (
    is_node_marked_removed,
    may_exit_when_reported_as_removed,
    wait_until_out_of_cluster,
)
from tests.executor.world import world
from tests.node.node_config import config

__all__ = ["config"]


class FakeMembership:
    """A Raft membership in which node-1 votes until `vote_released` is set."""

    def __init__(self) -> None:
        self.vote_released, self.wait_started = asyncio.Event(), asyncio.Event()

    def is_voter(self, name: str) -> bool:
        assert name == "node-1"
        return not self.vote_released.is_set()

    async def wait_until_not_voter(self, name: str) -> None:
        assert name == "node-1"
        self.wait_started.set()
        await self.vote_released.wait()


def test_voter_with_leader_ignores_removal_report_from_peers() -> None:
    membership = FakeMembership()
    assert not may_exit_when_reported_as_removed("node-1", "node-1", membership), (
        "it leads, perhaps as the only voter"
    )
    assert not may_exit_when_reported_as_removed("node-2", "node-1", membership)
    assert may_exit_when_reported_as_removed(None, "node-1", membership)
    membership.vote_released.set()
    assert may_exit_when_reported_as_removed("node-2", "node-1", membership)


async def test_removed_node_runs_until_it_is_no_longer_voter(
    tmp_path: Path, config: NodeConfig
) -> None:
    membership = FakeMembership()

    async with world(tmp_path, 2) as w:
        exit_task = asyncio.create_task(
            wait_until_out_of_cluster(w.ledger, config, lambda: "node-2", membership)
        )
        await asyncio.sleep(0)  # the node must first see itself in the state
        await NodeOperations(w.ledger).remove("node-1")
        async with asyncio.timeout(30):
            await membership.wait_started.wait()
        assert not exit_task.done()
        assert not is_node_marked_removed(Path(config.data)), (
            "it would not start again, and still votes"
        )
        membership.vote_released.set()
        await exit_task
        assert is_node_marked_removed(Path(config.data))
