"""Each node's mill version is recorded in the log as its agent reports it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from reconciler.alarms.machine_rules import version_skew_warnings
from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.nodes.control_loops import NodeVersionRecorder
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import NodeInventory
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.util.clock import FakeClock
from tests.support.fake_replica import memory_ledger


def node_versions(state: State) -> dict[str, tuple[int, str]]:
    return {node.name: (node.format, node.version) for node in state.nodes.values()}


async def test_node_versions_track_rolling_upgrade_and_downgrade() -> None:
    clock = FakeClock()
    ledger, _ = memory_ledger(clock)
    for number in (1, 2):
        await ledger.propose_command(
            c.RegisterNode(
                name=f"node-{number}",
                number=number,
                api="a:1",
                agent=f"a:{number}",
                log="a:3",
                cpu_milli=1000,
                memory_bytes=1 << 30,
                format=18,
                version="0.18.0",
            )
        )
    pool = AgentPool(ledger, "node-1", PeerCredentials(b"", b"", b""), clock)
    agents = {
        name: AgentConnection(name, "a:1", clock, pool.wake_report_waiters)
        for name in ("node-1", "node-2")
    }
    pool._agents |= agents
    loop_task = asyncio.create_task(NodeVersionRecorder(ledger, pool).run(1))
    old, new = (18, "0.18.0"), (19, "0.19.0")
    steps: Iterable[tuple[str, tuple[int, str], dict[str, tuple[int, str]], int]] = (
        ("node-1", new, {"node-1": new, "node-2": old}, 1),
        ("node-2", new, {"node-1": new, "node-2": new}, 0),
        ("node-2", old, {"node-1": new, "node-2": old}, 1),
    )
    try:
        async with asyncio.timeout(30):
            for name, (format_, version), expected, warned in steps:
                before = ledger.state.nodes[name]
                agents[name].handle_report(
                    NodeInventory(node=name, format=format_, version=version)
                )
                state = await ledger.wait_until(
                    lambda s, expected=expected: node_versions(s) == expected
                )
                assert (state.nodes[name].log, state.nodes[name].agent) == ("a:3", before.agent)
                warnings = list(version_skew_warnings(state))
                assert len(warnings) == warned
                if warned:
                    assert "0.18.0 on node-2; 0.19.0 on node-1" in warnings[0]
    finally:
        loop_task.cancel()
