"""Fakes for running mill's real code in a simulation: virtual time, containers and gRPC sessions.

The simulation decides how long operations take and what fails. These fakes serve both the seeded
simulation tests and deploy rehearsals.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import errno
import os
import socket
import sys
from asyncio import base_events, events
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any, Literal

import grpc
import msgspec

from reconciler.executor.agent.container_runtime_interface import (
    ContainerExit,
    ContainerStartError,
    ExistingContainer,
)
from reconciler.executor.agent.health_probes import ProbeTarget
from reconciler.executor.agent.server import AgentServer
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import (
    AgentReport,
    AgentRequest,
    LogRequest,
    PullReport,
    PullRequest,
    StartRequest,
)

# The asyncio loop of one simulated process: virtual time, without a selector, threads or
# randomness.
#
# Each process has its own loop, which the simulation pumps. A paused process is not pumped, and a
# killed one is never pumped again, so not even its `finally` blocks run.


MAX_ITERATIONS_PER_PUMP = 5_000
"""The limit on loop iterations without time advancing. Exceeding it indicates a busy loop."""


class DeterministicAsyncioTask[T](asyncio.Task[T]):
    """A task hashed by its sequence number, so that a TaskGroup's set has a deterministic order."""

    def __init__(
        self,
        coro: Coroutine[Any, Any, T],
        loop: VirtualTimeEventLoop,
        **options: Any,
    ) -> None:
        loop.task_count += 1
        self._number = loop.task_count
        super().__init__(coro, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class _NoSelector:
    """A selector that never blocks and never reports an event."""

    def select(self, _timeout_s: float | None) -> list[object]:
        return []


class SimulationStuckError(AssertionError):
    """Callbacks keep scheduling each other without virtual time advancing."""


class OrderedDelay:
    """A fixed delay whose waiters resume in the order of their arrival.

    asyncio fires timers with equal deadlines in any order, and virtual time makes many equal.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._turn = asyncio.Lock()

    async def wait(self) -> None:
        loop = asyncio.get_running_loop()
        due_s = loop.time() + self._delay_s
        async with self._turn:
            await asyncio.sleep(due_s - loop.time())


class VirtualTimeEventLoop(base_events.BaseEventLoop):
    """A deterministic event loop on virtual time.

    `now` returns the simulation's time in seconds.
    """

    # These are private to BaseEventLoop, so its type stubs lack them.
    _closed: bool
    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, now: Callable[[], float], on_error: Callable[[str], None]) -> None:
        super().__init__()
        self._now = now
        self._selector = _NoSelector()
        self._clock_resolution = 1e-9
        self._pending_tasks: dict[DeterministicAsyncioTask[Any], None] = {}
        self.task_count = 0
        self._on_error = on_error
        self.set_task_factory(self._make_task)
        self.set_exception_handler(self._report_exception)

    def time(self) -> float:
        """Return the virtual time in seconds since the simulation started."""
        return self._now()

    def call_soon[*Ts](
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Queue a callback without asyncio's checks for debugging, which slow a simulation down."""
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = events.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def run_due_callbacks(self) -> None:
        """Run callbacks until none is due at the current virtual time."""
        if not self._is_due():
            return  # true of most steps of a simulation
        hooks = sys.get_asyncgen_hooks()
        base: Any = self  # the type stubs lack its private names
        sys.set_asyncgen_hooks(base._asyncgen_firstiter_hook, base._asyncgen_finalizer_hook)
        events._set_running_loop(self)
        try:
            for _ in range(MAX_ITERATIONS_PER_PUMP):
                base._run_once()
                if not self._is_due():
                    return
            raise SimulationStuckError(
                f"the deploy simulation is stuck: it made no progress in {MAX_ITERATIONS_PER_PUMP} "
                f"iterations at {self._now():.2f} s"
            )
        finally:
            events._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    def next_event_time(self) -> float:
        """Return the virtual time at which the next callback is due, or infinity."""
        if self._is_due():
            return self._now()
        return self._scheduled[0].when() if self._scheduled else float("inf")

    def cancel_tasks_and_close(self) -> None:
        """Cancel all remaining tasks and close the loop, after the simulation has finished."""
        self._on_error = lambda _message: None
        for _ in range(20):
            if not self._pending_tasks:
                break
            for task in tuple(self._pending_tasks):
                task.cancel()
            self.run_due_callbacks()
        for task in tuple(self._pending_tasks):
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # private to asyncio
        self.close()

    def _is_due(self) -> bool:
        if self._ready:
            return True
        return bool(self._scheduled) and self._scheduled[0].when() <= self._now()

    def _make_task[T](
        self,
        _loop: asyncio.AbstractEventLoop,
        coro: Coroutine[Any, Any, T],
        **options: Any,
    ) -> DeterministicAsyncioTask[T]:
        task = DeterministicAsyncioTask(coro, self, **options)
        self._pending_tasks[task] = None
        task.add_done_callback(self._discard_task)
        return task

    def _discard_task(self, task: asyncio.Task[Any]) -> None:
        assert isinstance(task, DeterministicAsyncioTask)
        self._pending_tasks.pop(task, None)

    def _report_exception(self, _loop: object, context: dict[str, Any]) -> None:
        self._on_error(f"{context.get('message')}: {context.get('exception')!r}")

    # `SimulatedContainerRuntime.target` returns a socket only for a serving container, so these
    # calls always
    # succeed.

    async def sock_connect(self, sock: object, address: object) -> None:
        """Succeed without connecting."""

    async def sock_sendall(self, sock: object, data: object) -> None:
        """Discard the data."""

    async def sock_recv(self, sock: object, nbytes: int) -> bytes:
        """Return an empty HTTP 200 response."""
        return b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"

    # Selector hooks that BaseEventLoop requires.

    def _process_events(self, _events: list[object]) -> None:
        """Do nothing: there are no I/O events."""

    def _write_to_self(self) -> None:
        """Do nothing: the loop never blocks in a selector, so it needs no wake-up."""


# An in-memory containerd and registry for one machine.


RuntimeOperation = Literal["pull", "start", "end", "stop"]
SIGTERM_EXIT = ContainerExit(143, oom=False)
"""The exit status of a container that was stopped with SIGTERM."""


class SimulatedContainer(msgspec.Struct, eq=False):
    """A simulated container: one start of an allocation."""

    request: StartRequest
    serves_at_s: float
    exits_at_s: float = float("inf")
    exit_status: ContainerExit | None = None
    waiters: list[asyncio.Future[ContainerExit]] = msgspec.field(default_factory=list)

    def mark_exited(self, status: ContainerExit) -> None:
        """Record the container's exit and wake its waiters, unless it has already exited."""
        if self.exit_status is None:
            self.exit_status = status
            for waiter in self.waiters:
                if not waiter.done():
                    waiter.set_result(status)


class SimulatedContainerRuntime:
    """A simulated container runtime, image store and log source for an agent.

    As with containerd, its containers outlive the agent's process.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.by_alloc: dict[str, SimulatedContainer] = {}
        self.images: set[tuple[str, str]] = set()

    # Hooks that each simulation implements.

    async def simulate_operation(
        self,
        operation: RuntimeOperation,
        request: StartRequest | PullRequest | None,
        timeout_s: float = 1e9,
    ) -> None:
        """Wait as long as the operation takes, at most `timeout_s`. Raises ContainerStartError if
        it fails.
        """
        raise NotImplementedError

    def create_container(
        self, request: StartRequest, previous: SimulatedContainer | None
    ) -> SimulatedContainer:
        """Create the container for a start request, replacing `previous` if there is one."""
        raise NotImplementedError

    # Runtime

    async def start(self, request: StartRequest) -> tuple[str, ...]:
        """Start a container, replacing the allocation's previous one."""
        await self.simulate_operation("start", request)
        previous = self.by_alloc.get(request.alloc)
        container = self.create_container(request, previous)
        if previous is not None:
            previous.mark_exited(SIGTERM_EXIT)
        self.by_alloc[request.alloc] = container
        return ()

    async def wait_for_exit(self, alloc: str) -> ContainerExit:
        """Wait until the container exits, and return its exit status."""
        container = self.by_alloc[alloc]
        if container.exit_status is None:
            waiter: asyncio.Future[ContainerExit] = asyncio.get_running_loop().create_future()
            container.waiters.append(waiter)
            return await waiter
        return container.exit_status

    async def terminate(self, alloc: str, grace_s: float) -> None:
        """Terminate the container, but keep its record."""
        await self.simulate_operation("end", self.by_alloc[alloc].request, grace_s)
        self.by_alloc[alloc].mark_exited(SIGTERM_EXIT)

    async def stop(self, alloc: str, grace_s: float) -> None:
        """Terminate the container and remove it."""
        container = self.by_alloc.get(alloc)
        await self.simulate_operation("stop", container.request if container else None, grace_s)
        container = self.by_alloc.pop(alloc, None)
        if container is not None:
            container.mark_exited(SIGTERM_EXIT)

    async def recover_containers(self) -> list[ExistingContainer]:
        """Return all containers on this machine."""
        return [
            ExistingContainer(a, c.exit_status is None, c.exit_status)
            for a, c in sorted(self.by_alloc.items())
        ]

    def is_serving(self, request: StartRequest) -> bool:
        """Return True if the container is running and would pass a probe."""
        container = self.by_alloc.get(request.alloc)
        return (
            container is not None
            and container.exit_status is None
            and self._now() >= container.serves_at_s
        )

    def get_health_probe_target(self, request: StartRequest) -> ProbeTarget:
        """Return the target for the container's health probe."""

        async def make_socket() -> socket.socket:
            if not self.is_serving(request):
                raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            return socket.socket()  # SimLoop fakes its I/O

        async def run(_argv: tuple[str, ...], _timeout_s: float) -> tuple[int, str]:
            await asyncio.sleep(0.01)
            return int(not self.is_serving(request)), ""

        port = None if request.probe.kind == "command" else request.port  # the exit code is enough
        return ProbeTarget(request.address, port, make_socket, run)

    async def read_last_log_lines(self, alloc: str, lines: int) -> tuple[str, ...]:
        """Return a placeholder for the container's last log lines."""
        await asyncio.sleep(0.01)
        return (f"{alloc} says goodbye",)[:lines]

    # Images

    async def list_images(self) -> tuple[tuple[str, str], ...]:
        """Return the name and digest of all images on this machine."""
        return tuple(sorted(self.images))

    async def pull_image(
        self, request: PullRequest, send_report: Callable[[PullReport], None]
    ) -> None:
        """Simulate a pull, and always report its result."""
        try:
            await self.simulate_operation("pull", request)
        except ContainerStartError as error:
            send_report(
                PullReport(
                    image=request.image,
                    digest=request.digest,
                    state="failed",
                    error=error.what,
                    final=not error.node_fault,
                )
            )
        else:
            self.images.add((request.image, request.digest))
            send_report(PullReport(image=request.image, digest=request.digest, state="done"))

    # Logs

    async def read_logs(self, request: LogRequest) -> AsyncGenerator[bytes]:
        """Yield nothing: simulated containers have no logs."""
        no_blocks: tuple[bytes, ...] = ()
        for block in no_blocks:
            yield block


# In-memory gRPC sessions that connect the real leader and agent code.


def make_rpc_error(status: str) -> grpc.aio.AioRpcError:
    """Return the error for a broken stream. `status` starts with the name of a gRPC status code."""
    code = grpc.StatusCode[status.partition(" ")[0]]
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), status)


class SimulatedGrpcCall:
    """The leader's end of a simulated session: the part of a gRPC call that `AgentPool` uses."""

    def __init__(
        self, send: Callable[[AgentRequest], None], on_cancel: Callable[[], object]
    ) -> None:
        self._send = send
        self._on_cancel = on_cancel
        self._reports: asyncio.Queue[AgentReport | BaseException] = asyncio.Queue()
        self._is_closed = False

    async def write(self, request: AgentRequest) -> None:
        """Send a request to the agent, without waiting for its delivery."""
        if self._is_closed:
            raise asyncio.InvalidStateError(
                "cannot write to the simulated gRPC call: it has already finished"
            )
        self._send(request)
        await asyncio.sleep(0)

    def deliver_report_to_leader(self, report: AgentReport) -> None:
        """Deliver an agent's report to the leader."""
        self._reports.put_nowait(report)

    def close_with_status(self, status: str) -> None:
        """Close the session from the agent's side, with "OK" or a status for `make_rpc_error`."""
        self._close(StopAsyncIteration() if status == "OK" else make_rpc_error(status))

    def cancel(self) -> None:
        """Cancel the session from the leader's side."""
        if not self._is_closed:
            self._on_cancel()
            self._close(asyncio.CancelledError())

    def _close(self, status: BaseException) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._reports.put_nowait(status)

    def __aiter__(self) -> SimulatedGrpcCall:
        return self

    async def __anext__(self) -> AgentReport:
        item = await self._reports.get()
        if isinstance(item, BaseException):
            raise item
        return item


class _SimChannel:
    def __init__(self, open_call: Callable[[], SimulatedGrpcCall]) -> None:
        self._open_call = open_call
        self._calls: list[SimulatedGrpcCall] = []

    def stream_stream(self, _path: str, **_codecs: object) -> Callable[..., SimulatedGrpcCall]:
        def open_stream(**_options: object) -> SimulatedGrpcCall:
            self._calls = [self._open_call()]
            return self._calls[0]

        return open_stream

    async def close(self) -> None:
        for call in self._calls:
            call.cancel()


class SimulatedPeerCredentials(PeerCredentials):
    """Credentials whose channels are simulated. `open_call` opens a session with a node's agent."""

    def __init__(self, open_call: Callable[[str], SimulatedGrpcCall]) -> None:
        super().__init__(b"", b"", b"")
        self._open_call = open_call

    def create_channel(self, address: str, node: str, *, low_volume: bool = False) -> Any:
        """Return a simulated channel, whose `stream_stream` opens a session with the node."""
        return _SimChannel(partial(self._open_call, node))


class SimulatedAgentServer(AgentServer):
    """The real agent server, except that it identifies callers without a certificate."""

    def _caller_name(self, context: Any) -> str:
        return str(context.caller)


class _SessionAbortedError(Exception):
    """The agent rejected the leader's session."""


class _SimServicerContext:
    def __init__(self, caller: str) -> None:
        self.caller = caller

    async def abort(self, code: grpc.StatusCode, details: str = "") -> None:
        raise _SessionAbortedError(f"{code.name} {details}")


async def serve_simulated_agent_session(
    agent: SimulatedAgentServer,
    leader: str,
    requests: AsyncIterator[AgentRequest],
    on_report: Callable[[AgentReport], None],
) -> str:
    """Run the agent's end of a session as the gRPC server would, and return its final status."""
    context: Any = _SimServicerContext(leader)
    reports: Any = agent._serve_session(requests, context)
    try:
        async for report in reports:
            on_report(report)
    except _SessionAbortedError as error:
        return str(error)
    except asyncio.CancelledError:
        return "CANCELLED"
    finally:
        with contextlib.suppress(_SessionAbortedError):
            await reports.aclose()
    return "OK"
