"""Stand in for the executor: advance a deploy that a command started, in the real
executor's order.
"""

from __future__ import annotations

import asyncio

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, ApiTestNode


async def wait_for_new_deploy(cluster: ApiTestCluster, existing_count: int = 0) -> str:
    """Wait until there are more than `existing_count` deploys, and return the newest one's ID."""
    ledger = cluster.nodes[0].ledger
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        state = ledger.state
        while len(state.deploys) == existing_count:
            state = await ledger.wait_for_change(state)
    return max(state.deploys, key=lambda name: int(name[2:]))


async def complete_deploy(node: ApiTestNode, deploy_id: str) -> None:
    """Run a deploy to success, stopping the old allocations before it finishes."""
    propose, state = node.ledger.propose_command, node.ledger.state
    old = [a.id for a in state.allocations.values() if a.deploy != deploy_id and a.live]
    await node.deploys.schedule(deploy_id)
    for alloc in node.ledger.state.allocs_of_deploy(deploy_id):
        await propose(c.RecordPull(deploy_id, alloc.image, alloc.node, cached=False))
    await propose(c.FinishPulls(deploy_id))
    for alloc in node.ledger.state.allocs_of_deploy(deploy_id):
        await propose(c.SetAllocStatus(alloc=alloc.id, status="starting", was="pending"))
        await propose(c.SetAllocStatus(alloc=alloc.id, status="running", was="starting"))
        await propose(
            c.SetAllocStatus(alloc=alloc.id, status="healthy", was="running", elapsed_ms=1200)
        )
        await propose(c.MarkServiceHealthy(deploy_id, alloc.service, 1200))
    await propose(c.CommitDeploy(deploy_id))
    await propose(c.ConfirmDeployRoutes(deploy_id))
    for alloc_id in old:
        if node.ledger.state.allocations[alloc_id].status == "stopping":
            await propose(c.SetAllocStatus(alloc=alloc_id, status="stopped", was="stopping"))
    await propose(c.FinishDeploy(deploy_id))


async def fail_deploy(node: ApiTestNode, deploy_id: str, failure: DeployFailure) -> None:
    """Schedule a deploy, then fail it and roll it back."""
    propose = node.ledger.propose_command
    await node.deploys.schedule(deploy_id)
    await propose(c.RollBackDeploy(deploy_id, failure))
    await finish_rollback(node, deploy_id, "rolled_back")


async def finish_rollback(node: ApiTestNode, deploy_id: str, outcome: str) -> None:
    """Stop the allocations of a deploy that is rolling back, and end it with `outcome`."""
    propose = node.ledger.propose_command
    for alloc in node.ledger.state.allocs_of_deploy(deploy_id):
        await propose(c.SetAllocStatus(alloc=alloc.id, status="stopped", was=alloc.status))
    await propose(c.EndRollback(deploy_id, outcome))
