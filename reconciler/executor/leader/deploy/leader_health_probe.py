"""The leader's own health probe, which confirms that other nodes can reach a new container."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import assert_never

from reconciler.executor.agent.health_probes import MakeSocket, ProbeTarget, run_probe
from reconciler.executor.leader.container_start_request import build_health_probe
from reconciler.executor.leader.deploy.stage_context import ConfirmHealth
from reconciler.fsm.state_records import Allocation
from reconciler.language.spec import ServiceSpec
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.probe_sockets import open_health_check_socket
from reconciler.util.event_loop_stalls import timeout_excluding_stalls

CONNECT_TIMEOUT_S = 2.0
"""An allocation that does not accept a connection in this time counts as unreachable, not
unhealthy.
"""


# The leader probes an allocation that its agent reports as healthy.
#
# A failed probe overrides the agent, but if the leader cannot reach the node it trusts the agent.
# `command` and `running` checks can only be evaluated on the node.


async def skip_leader_health_probe(_alloc: Allocation, _spec: ServiceSpec) -> str:
    """Accept the agent's health report without probing."""
    return ""


def make_leader_health_probe(layout: NodeNetworkLayout) -> ConfirmHealth:
    """Return a health confirmer that probes from this node, which can reach all allocations."""
    make_socket = partial(open_health_check_socket, layout)

    async def confirm(alloc: Allocation, spec: ServiceSpec) -> str:
        match spec.health.kind:
            case "command" | "running":
                return ""
            case "http" | "tcp":
                return await _probe_from_leader(alloc, spec, make_socket)
            case _:
                assert_never(spec.health.kind)

    return confirm


async def _probe_from_leader(alloc: Allocation, spec: ServiceSpec, make_socket: MakeSocket) -> str:
    if not await _is_reachable(alloc, make_socket):
        return ""
    verdict = await run_probe(
        build_health_probe(spec),
        ProbeTarget(alloc.address, alloc.port, make_socket, _unsupported_exec),
    )
    return "" if verdict.passed or verdict.is_node_fault else verdict.description


async def _is_reachable(alloc: Allocation, make_socket: MakeSocket) -> bool:
    try:
        with await make_socket() as sock:
            async with timeout_excluding_stalls(CONNECT_TIMEOUT_S):
                loop = asyncio.get_running_loop()
                await loop.sock_connect(sock, (alloc.address, alloc.port))
    except ConnectionRefusedError:
        return True  # the host responded, so it is the allocation that refuses
    except TimeoutError, OSError:
        return False
    return True


async def _unsupported_exec(_argv: tuple[str, ...], _timeout_s: float) -> tuple[int, str]:
    raise AssertionError(
        "internal error: the leader cannot run a command health check; only the container's own "
        "node can"
    )
