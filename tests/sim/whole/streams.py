"""Simulated streams between leaders and agents, which replace gRPC's.

The leader's end is the channel of its credentials; the agent's end calls the real agent session. A
stream behaves like TCP. Messages are ordered. Data sent into a partition waits in the kernel and
arrives later, even if the sender has closed the stream or was killed. An end that receives nothing
for long sees the stream break; the other end does not.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from reconciler.executor.leader.rehearsal.simulation_fakes import (
    SimulatedAgentServer,
    SimulatedGrpcCall,
    serve_simulated_agent_session,
)
from reconciler.executor.rpc.messages import (
    AgentReport,
    AgentRequest,
    NodeInventory,
    SessionHello,
    decode_report,
    decode_request,
    encode,
)

if TYPE_CHECKING:
    from tests.sim.whole.process import SimProcess
    from tests.sim.whole.world import SimCluster

KEEPALIVE_TIMEOUT_RANGE_S = (5.0, 10.0)
"""Silence after which an end closes the stream: it pings every 5 s and waits 5 s for a response."""
CONNECT_TIMEOUT_RANGE_S = (0.5, 3.0)

SESSION_TERM: contextvars.ContextVar[int] = contextvars.ContextVar("session_term")
"""The term of the session whose requests are being handled."""


@dataclass
class StreamDirection:
    """One direction of a stream, with the data in the sender's kernel or in transit."""

    source: str
    target: str
    in_flight: deque[tuple[float, str, bytes]] = field(default_factory=deque)
    last_at_s: float = 0.0


class SimStream:
    """One stream. `call` is the leader's end, `session` the agent's."""

    def __init__(self, streams: SimStreams, leader: SimProcess, target: str) -> None:
        self._streams, self._world = streams, streams.world
        self.leader = leader
        self.agent: SimProcess | None = None
        self.down = StreamDirection(leader.name, target)
        self.up = StreamDirection(target, leader.name)
        self.call = SimulatedGrpcCall(
            lambda request: self.send(self.down, "data", encode(request)), self.close_leader_end
        )
        self.incoming: asyncio.Queue[AgentRequest] = asyncio.Queue()  # received by the agent
        self.session: asyncio.Task[None] | None = None
        self.closed_by_leader = False
        self.finished = False
        rng = self._world.rng
        self._last_response_s = self._world.now_s
        self._timeout_s = rng.uniform(*CONNECT_TIMEOUT_RANGE_S)

    def send(self, direction: StreamDirection, kind: str, data: bytes = b"") -> None:
        """Queue a message for delivery."""
        at_s = max(direction.last_at_s, self._world.now_s + self._world.network._delay_s())
        direction.last_at_s = at_s
        direction.in_flight.append((at_s, kind, data))

    @property
    def is_gone(self) -> bool:
        """True if both ends are closed."""
        return self.finished and (self.session is None or self.session.done())

    def step(self) -> None:
        """Deliver the messages that are due, and break the stream if it has been silent for too
        long.
        """
        if self.down.in_flight:
            self._deliver_due(self.down, self._deliver_to_agent)
        if self.up.in_flight:
            self._deliver_due(self.up, self._deliver_to_leader)
        self._check_keepalive()

    def _deliver_due(
        self, direction: StreamDirection, arrive: Callable[[str, bytes], bool]
    ) -> None:
        now_s, cut = self._world.now_s, self._streams.cut
        while (
            direction.in_flight
            and direction.in_flight[0][0] <= now_s
            and (direction.source, direction.target) not in cut
        ):
            _, kind, data = direction.in_flight[0]
            if not arrive(kind, data):
                return
            if direction.in_flight:
                direction.in_flight.popleft()

    def _deliver_to_agent(self, kind: str, data: bytes) -> bool:
        node = self._world.all_nodes[self.down.target]
        process = node.process
        if not node.powered or (process is not None and node.frozen):
            return False  # powered off, or the kernel buffers it for a frozen process
        if kind == "reset":
            self._close_session()
            return True
        if kind == "open" and process is not None and process.agent is not None:
            self.agent, self._last_response_s = process, self._world.now_s
            self._timeout_s = self._world.rng.uniform(*KEEPALIVE_TIMEOUT_RANGE_S)
            self.session = process.loop.create_task(_serve(self, process.agent))
            return True
        if self.agent is None or self.agent is not process:
            self.down.in_flight.clear()  # the process is gone or not listening yet
            self.send(self.up, "refused")
            return True
        self._world.note(f"{self.down.source}>{self.down.target} {data!r}")
        self.incoming.put_nowait(decode_request(data))
        return True

    def _deliver_to_leader(self, kind: str, data: bytes) -> bool:
        node = self._world.all_nodes[self.up.target]
        if not node.powered:
            return False
        if node.process is not self.leader:
            self.finished = True
            self._close_session()
            return True
        if node.frozen:
            return False
        if kind == "data":
            self._world.note(f"{self.up.source}>{self.up.target} {data!r}")
            self.call.deliver_report_to_leader(decode_report(data))
            return True
        self.call.close_with_status(data.decode() if kind == "end" else f"UNAVAILABLE {kind}")
        self.finished = True
        return True

    def _check_keepalive(self) -> None:
        """Simulate the leader's pings, which go unanswered if either direction is partitioned or
        the agent is frozen.
        """
        cut, now_s = self._streams.cut, self._world.now_s
        target_node = self._world.all_nodes[self.down.target]
        is_cut = bool(cut) and (
            (self.down.source, self.down.target) in cut or (self.up.source, self.up.target) in cut
        )
        if (
            not is_cut
            and target_node.powered
            and not target_node.frozen
            and self.session is not None
        ):
            self._last_response_s = now_s
            return
        leader = self._world.all_nodes[self.down.source]
        if self.closed_by_leader or leader.process is not self.leader or leader.frozen:
            return
        if now_s - self._last_response_s > self._timeout_s:
            self.call.close_with_status("UNAVAILABLE keepalive timed out")
            self.close_leader_end()

    def close_leader_end(self) -> None:
        """Close the leader's end. Its kernel still sends the buffered data and a reset."""
        if not self.closed_by_leader:
            self.closed_by_leader = True
            self.send(self.down, "reset")

    def on_accepted(self, term: int) -> None:
        """Report to the invariant checks that the agent accepted the session."""
        target = self._world.all_nodes[self.down.target]
        self._world.cluster_invariants.on_session_accepted(
            target, self.leader.name, term, closing=self.closed_by_leader
        )

    def on_leader_exit(self, *, power_cut: bool) -> None:
        """Handle the leader's process being killed or its machine losing power."""
        if power_cut:
            self.down.in_flight.clear()
            self._reset_after_keepalive()
        else:
            self.close_leader_end()

    def on_agent_exit(self, *, power_cut: bool) -> None:
        """Handle the agent's process being killed, which its kernel reports, or its machine losing
        power.
        """
        self.session = None
        self.up.in_flight.clear()
        if not power_cut:
            self.send(self.up, "refused")

    def _reset_after_keepalive(self) -> None:
        """Leave the session half-open until the agent's own pings time out."""
        self.closed_by_leader = True
        self.down.last_at_s = self._world.now_s + self._world.rng.uniform(5.0, 20.0)
        self.send(self.down, "reset")

    def _close_session(self) -> None:
        self.finished = True
        if (
            self.session is not None
            and self.agent is not None
            and self.agent is self._world.all_nodes[self.down.target].process
        ):
            self.session.cancel()


class SimStreams:
    """All streams of the simulation."""

    def __init__(self, world: SimCluster) -> None:
        self.world = world
        self.cut: set[tuple[str, str]] = (
            set()
        )  # partitioned (from, to) pairs; Raft traffic is partitioned separately
        self._all: list[SimStream] = []

    def open(self, leader: SimProcess, target: str) -> SimulatedGrpcCall:
        """Open a stream from a leader's process to a node."""
        stream = SimStream(self, leader, target)
        self._all.append(stream)
        stream.send(stream.down, "open")
        return stream.call

    def step(self) -> None:
        """Advance all streams by one step."""
        for stream in self._all:
            stream.step()
        self._all = [stream for stream in self._all if not stream.is_gone]

    def on_process_exit(self, process: SimProcess, *, power_cut: bool) -> None:
        """Notify the streams of a process that it has ended."""
        for stream in self._all:
            if stream.leader is process:
                stream.on_leader_exit(power_cut=power_cut)
            if stream.agent is process:
                stream.on_agent_exit(power_cut=power_cut)


async def _serve(stream: SimStream, agent: SimulatedAgentServer) -> None:
    async def requests() -> AsyncIterator[AgentRequest]:
        while True:
            request = await stream.incoming.get()
            if isinstance(request, SessionHello):
                SESSION_TERM.set(request.term)
            yield request

    def send_report(report: AgentReport) -> None:
        if isinstance(report, NodeInventory):
            stream.on_accepted(SESSION_TERM.get())
        stream.send(stream.up, "data", encode(report))

    status = await serve_simulated_agent_session(agent, stream.leader.name, requests(), send_report)
    stream.send(stream.up, "end", status.encode())
