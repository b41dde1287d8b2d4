"""Make callers leave a replaced container that still runs after its `stop_timeout`.

A standby runs for the whole watch, and a stopping program may go on serving its open connections.
The container's own node aborts them in the container's namespace. That covers every path to it:
Envoy, the kernel's translation on any port, and its own address.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import chain
from time import monotonic

import structlog

from reconciler.errors import MillError
from reconciler.fsm.allocation_index import find_active_allocs_of_services, select_by_status
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.tcp_sockets import (
    TcpConnection,
    abort_tcp_connections,
    list_listening_ports,
    list_tcp_connections,
)
from reconciler.plan.alloc_stops import get_stop_timeout_ms, list_stop_specs
from reconciler.util.asyncio_helpers import completes_within

log = structlog.get_logger()

GRACE_PERIOD_S = 1.0
"""A stopping program gets this long to react to its signal."""
MAX_ENVOY_WAIT_S = 30.0
"""How long closing connections waits for Envoy to apply new routes. Without this limit, a hung
Envoy would leave clients that bypass it connected to the old container.
"""
MIN_PAUSE_S = 0.01
"""A shorter pause may be within a response, such as between its headers and its body."""
MIN_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S = 0.05, 10.0
"""Polling slows down but never ends, because a node whose agent is down may still send new
connections to the container.
"""


class ReplacedConnectionCloser:
    """Closes the incoming connections of this node's replaced containers.

    `envoy_is_current` is clear while this node's Envoy may still use older routes.
    """

    def __init__(self, layout: NodeNetworkLayout) -> None:
        self._layout = layout
        self._state = State()
        self._has_new_state = asyncio.Event()
        self.envoy_is_current = asyncio.Event()
        self.envoy_is_current.set()

    def update(self, state: State) -> None:
        """Record the state that the NAT rules serve."""
        self._state = state
        self._has_new_state.set()

    async def run(self) -> None:
        """Watch each container for as long as it counts as replaced, until cancelled."""
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                await self._has_new_state.wait()
                self._has_new_state.clear()
                replaced = self._find_replaced_allocs()
                for alloc_id in tasks.keys() - replaced.keys():
                    tasks.pop(alloc_id).cancel()
                for alloc_id in replaced.keys() - tasks.keys():
                    if self._state.spec_of_alloc(replaced[alloc_id]):
                        tasks[alloc_id] = group.create_task(
                            self._close_connections(self._state, replaced[alloc_id])
                        )

    def _find_replaced_allocs(self) -> dict[str, Allocation]:
        allocs = self._state.allocations
        watched = {
            change.service
            for deploy in self._state.deploys_in_post_deploy_watch()
            for change in deploy.changes
        }
        prefix = self._layout.subnet.removesuffix("0/24")
        return {
            alloc.id: alloc
            for alloc in chain(
                select_by_status(allocs, {"stopping"}),
                self._state.lingering_allocs(),
                find_active_allocs_of_services(allocs, watched),
            )
            if alloc.standby
            or alloc.status == "stopping"
            or (alloc.is_lingering and alloc.linger_phase in ("draining", "finishing"))
            if alloc.address.startswith(prefix)
            if not alloc.standby_for  # it is about to take over
        }

    async def _close_connections(self, state: State, alloc: Allocation) -> None:
        """Close each connection that is still used for new calls, between two of them. Nothing
        else ends the other connections of a standby, so those are closed when a stopping container
        would be killed: after one `stop_timeout` to drain, and another to exit. Long requests
        delay that.
        """
        specs = list_stop_specs(state, alloc)
        drain_s = max(spec.drain_timeout_ms for spec in specs) / 1000
        has_http2_route = any(route.protocol != "http" for spec in specs for route in spec.routes)
        stop_timeout_s = get_stop_timeout_ms(state, alloc) / 1000
        await completes_within(MAX_ENVOY_WAIT_S, self.envoy_is_current.wait())
        await asyncio.sleep(drain_s + GRACE_PERIOD_S)
        deadline = monotonic()
        must_close_all = alloc.standby
        while True:
            overdue_s = monotonic() - deadline
            is_finishing = self._state.allocations.get(alloc.id, alloc).linger_phase == "finishing"
            if must_close_all and overdue_s >= stop_timeout_s and not is_finishing:
                must_close_all = False
                await self._abort(alloc, lambda _: True)
            else:
                callers = None
                if is_finishing and has_http2_route:
                    callers = {item.address for item in self._state.containers_with_addresses()}
                await self._abort(alloc, partial(_has_answered_call, overdue_s, callers))
            await asyncio.sleep(min(MIN_POLL_INTERVAL_S + overdue_s / 10, MAX_POLL_INTERVAL_S))

    async def _abort(self, alloc: Allocation, selects: Callable[[TcpConnection], bool]) -> None:
        path = self._layout.container_netns_path(alloc.id)
        try:
            count = await asyncio.to_thread(_abort_incoming_connections, path, alloc, selects)
        except (MillError, OSError) as error:
            if alloc.standby:  # the namespace of a stopping container may be gone
                log.warning("connections_not_ended", alloc=alloc.id, reason=str(error))
        else:
            if count:
                log.info("connections_ended", alloc=alloc.id, count=count)


def _has_answered_call(
    within_s: float, callers: set[str] | None, connection: TcpConnection
) -> bool:
    """Return True if a server's connection has recently got a request, and has responded.

    An HTTP/2 server also responds to each part of an upload. `callers` then leaves out the
    ingress, which starts no new request on this container.
    """
    return (
        (callers is None or connection.peer[0] in callers)
        and connection.sent_ago_s <= connection.received_ago_s <= within_s
        and connection.idle_s >= MIN_PAUSE_S
    )


def _abort_incoming_connections(
    netns_path: str, alloc: Allocation, selects: Callable[[TcpConnection], bool]
) -> int:
    """Abort the selected connections that others have opened to a container, and count them."""
    ports = {alloc.port, *list_listening_ports(netns_path)}  # it may have closed its listener
    connections = [
        connection
        for connection in list_tcp_connections(netns_path)
        if connection.local[0] == alloc.address != connection.peer[0]
        and connection.local[1] in ports
        and selects(connection)
    ]
    if connections:
        abort_tcp_connections(netns_path, connections)
    return len(connections)
