"""Add the log lines of the failed version to a failure that has none.

An agent reports the last lines of a container that exits or fails its probes. A container that is
healthy but fails requests causes no report, so the leader requests its lines.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from msgspec.structs import replace

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import is_error_line
from reconciler.executor.rpc.messages import TAIL_LINES, TAIL_REQUEST_FORMAT, TailRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, DeployFailure
from reconciler.plan.staged_calls import list_replaced_servers

READ_TIMEOUT_S = 1.0
"""A rollback waits for each read, so a silent node must cost little."""
SEARCHED_LINES = 400
"""On a busy service, the lines of successful requests soon follow an error."""
MAX_REPLICAS = 3
MAX_OTHER_SERVICES = 5


async def add_log_lines(
    state: State, agents: AgentPool, deploy: Deploy, failure: DeployFailure
) -> DeployFailure:
    """Return a failure with the last lines of its container, or of a new replica of its service.

    A page may fail because of a service that it calls. So the reason also names the deploy's other
    servers that have logged an error, without their lines, which need other rights.
    """
    if failure.logs or failure.cancelled or failure.has_external_cause:
        return failure

    def list_new_replicas(service: str) -> list[Allocation]:
        if service == failure.service and failure.alloc in state.allocations:
            return [state.allocations[failure.alloc]]
        if deploy.committed:
            return [alloc for alloc in state.active_allocs_of_service(service) if alloc.live]
        return list(state.allocs_of_deploy(deploy.id, service))

    if not list_new_replicas(failure.service):
        return failure
    others: list[str] = []
    if failure.is_route_failure or not failure.alloc:
        others = sorted({*list_replaced_servers(state, deploy)} - {failure.service})
    names = [failure.service, *others[:MAX_OTHER_SERVICES]]
    tails = await asyncio.gather(*(_read_service(agents, list_new_replicas(n)) for n in names))
    reason = failure.reason
    for name, (alloc, lines) in zip(names[1:], tails[1:], strict=True):
        if _has_error(lines):
            reason += f"; the new {name} has logged an error, see: mill logs {alloc}"
    return replace(failure, reason=reason, logs=tails[0][1])


async def _read_service(
    agents: AgentPool, replicas: list[Allocation]
) -> tuple[str, tuple[str, ...]]:
    """Return the id and the lines of one replica, preferably of one that has logged an error."""
    replicas = replicas[:MAX_REPLICAS]
    tails = await asyncio.gather(*(_read_replica(agents, alloc) for alloc in replicas))
    pairs = zip((alloc.id for alloc in replicas), tails, strict=True)
    return max(pairs, key=lambda pair: (_has_error(pair[1]), bool(pair[1])), default=("", ()))


async def _read_replica(agents: AgentPool, alloc: Allocation) -> tuple[str, ...]:
    """Return a replica's last lines. If they have no error, begin with the last error before."""
    lines = await _request_tail(agents, alloc, TAIL_LINES)
    if len(lines) < TAIL_LINES or _has_error(lines):
        return lines
    earlier = await _request_tail(agents, alloc, SEARCHED_LINES)
    error = next(filter(is_error_line, reversed(earlier)), None)
    return (error, "…", *lines[2:]) if error else lines


async def _request_tail(agents: AgentPool, alloc: Allocation, count: int) -> tuple[str, ...]:
    agent = agents.get_if_connected(alloc.node)
    if agent is None or agent.format < TAIL_REQUEST_FORMAT:
        return ()
    request = TailRequest(alloc.id, count)
    agent.tails[request] = None
    try:
        agent.send(request)
        await agents.wait_until_or_timeout(
            READ_TIMEOUT_S, lambda: agent.tails.get(request, ()) is not None
        )
        return agent.tails.get(request) or ()
    finally:
        agent.tails.pop(request, None)


def _has_error(lines: Iterable[str]) -> bool:
    return any(map(is_error_line, lines))
