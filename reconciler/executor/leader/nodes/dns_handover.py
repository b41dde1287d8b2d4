"""Hand the leadership to a node that can resolve names, so that notifications get through."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable

from reconciler.errors import MillError
from reconciler.executor.leader.agent_connections import AgentConnection


async def hand_over_if_dns_fails(
    leader: str, agents: Iterable[AgentConnection], transfer: Callable[[str], Awaitable[None]]
) -> None:
    """Transfer the leadership if the leader's name servers fail, and those of a voter work."""
    has_dns = {
        agent.node: all(
            fault.name != "dns" for fault in (*agent.heartbeat.faults, *agent.heartbeat.advisories)
        )
        for agent in agents
        if agent.connected and agent.lag is None
    }
    if has_dns.get(leader, True):
        return
    for node in filter(has_dns.get, has_dns):
        with contextlib.suppress(MillError):  # It has no vote, or has just failed.
            await transfer(node)
            return
