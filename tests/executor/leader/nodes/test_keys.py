"""The leader switches nodes to new tunnel keys once every node has reached every other."""

from __future__ import annotations

import asyncio
import base64

from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.nodes.control_loops import (
    ENCRYPTION_GRACE_PERIOD_S,
    TunnelKeyRotationLoop,
)
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import Heartbeat, NodeInventory, TunnelStatusReport
from reconciler.fsm import commands as c
from reconciler.fsm.apply_nodes import hash_node_public_keys
from reconciler.fsm.node_versions import LOCAL_VERSION
from reconciler.util.clock import FakeClock
from reconciler.versioned_structs import FORMAT
from tests.executor.virtual_time import enable_virtual_time
from tests.support.fake_replica import memory_ledger

NAMES = ("node-1", "node-2")


def tunnel_key(node: str, generation: int) -> str:
    return base64.b64encode(f"{node} {generation}".ljust(32).encode()).decode()


async def test_older_cluster_enables_encryption_a_day_after_last_upgrade() -> None:
    enable_virtual_time()
    clock = FakeClock()
    ledger, _ = memory_ledger(clock)

    async def register(name: str, format_: int) -> None:
        await ledger.propose_command(
            c.RegisterNode(
                name=name,
                number=int(name[-1]),
                api=name,
                agent=name,
                log="a:3",
                cpu_milli=1000,
                memory_bytes=1 << 30,
                format=format_,
            )
        )

    await register("node-1", LOCAL_VERSION.format)
    await register("node-2", 2)
    await ledger.propose_command(c.InitCluster("mill-1", "init", "0" * 64))
    pool = AgentPool(ledger, "node-1", PeerCredentials(b"", b"", b""), clock)
    agents = {name: AgentConnection(name, "a:1", clock, pool.wake_report_waiters) for name in NAMES}
    pool._agents |= agents

    def send_heartbeat(name: str, *generations: int, met: str = "") -> None:
        agents[name].handle_report(
            Heartbeat(
                at_ms=0,
                tunnels=TunnelStatusReport(
                    tuple((number, tunnel_key(name, number)) for number in generations), met
                ),
            )
        )

    loop_task = asyncio.create_task(TunnelKeyRotationLoop(ledger, pool).run(1))
    try:
        async with asyncio.timeout(30):
            for name in NAMES:
                agents[name].handle_report(NodeInventory(node=name, format=FORMAT))
            send_heartbeat("node-1")
            for _ in range(10):
                await asyncio.sleep(0)
            assert (
                ledger.state.tunnel_key_generation,
                ledger.state.next_tunnel_key_generation,
            ) == (0, 0)

            await register("node-2", LOCAL_VERSION.format)
            send_heartbeat("node-2", 0)
            for step_s in (
                1.0,
                ENCRYPTION_GRACE_PERIOD_S - 2.0,
            ):  # a downgrade is still possible during this time
                clock.advance(step_s)
                send_heartbeat("node-2", 0)
                for _ in range(10):
                    await asyncio.sleep(0)
                assert ledger.state.next_tunnel_key_generation == 0
            clock.advance(2.0)
            send_heartbeat("node-2", 0)
            await ledger.wait_until(lambda state: state.next_tunnel_key_generation == 1)
            for generation in (1, 2):
                for name in NAMES:
                    send_heartbeat(name, generation - 1, generation)
                state = await ledger.wait_until(
                    lambda state, of=generation: bool(hash_node_public_keys(state, of))
                )
                ring = hash_node_public_keys(state, generation)
                send_heartbeat("node-1", generation - 1, generation, met=ring)
                send_heartbeat("node-2", generation - 1, generation, met="those of before")
                for _ in range(10):
                    await asyncio.sleep(0)
                assert ledger.state.tunnel_key_generation == generation - 1
                send_heartbeat("node-2", generation - 1, generation, met=ring)
                await ledger.wait_until(
                    lambda state, of=generation: state.tunnel_key_generation == of
                )
                if generation == 1:
                    await ledger.propose_command(c.BeginTunnelKeyRotation(2))
    finally:
        loop_task.cancel()
