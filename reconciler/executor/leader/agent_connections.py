"""The leader's connections to agents: one gRPC stream per node.

Each connection stores the agent's latest reports by allocation and by image, and wakes waiters. It
reconnects automatically, and the agent's inventory then replaces the stored reports.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from statistics import median_low
from typing import assert_never
from weakref import WeakValueDictionary

import grpc
import msgspec
import structlog

from reconciler.executor.leader.alloc_status import AllocCondition, alloc_condition_from_report
from reconciler.executor.leader.deploy_waiters import DeployWaiters
from reconciler.executor.leader.suspect_nodes import (
    FailedWorkTracker,
    describe_node_fault,
    describe_runtime_fault,
)
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.leaderless_periods import LeaderlessPeriod
from reconciler.executor.rpc.messages import (
    AGENT_SERVICE,
    SESSION_METHOD,
    AgentReport,
    AgentRequest,
    AllocReport,
    Heartbeat,
    HeartbeatAck,
    NodeInventory,
    ProbeReport,
    PullReport,
    PullRequest,
    SessionHello,
    StartPermit,
    StartPermitQuery,
    TailReport,
    TailRequest,
    decode_report,
    encode,
)
from reconciler.executor.rpc.node_lag import NodeLag
from reconciler.fsm.apply_volumes import spec_of_container
from reconciler.fsm.node_versions import is_too_old
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation
from reconciler.language.spec import Workload
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.missing_containers import describe_missing_container
from reconciler.plan.service_traffic import ServiceTraffic
from reconciler.util.asyncio_helpers import completes_within, wait_for_first_completed
from reconciler.util.clock import Clock
from reconciler.util.containment import report_failure, retry_contained

log = structlog.get_logger()

MAX_QUEUED_REQUESTS = 10_000
"""The request queue limit per agent: a whole cluster's allocations, more than any node has."""
FIRST_CONNECTION_GRACE_S = 1.0
"""How long route changes wait for an agent that a new leader is still connecting to."""


class LeaderTimings(msgspec.Struct, frozen=True):
    """The leader's timeouts and delays in seconds. Tests use shorter ones.

    `node_down_timeout_s`: a node that is unresponsive for this long is marked down.
    `restart_backoff_s`: the delays before the first, second, third and all later restarts.
    `reconnect_delay_s`: the delay between attempts to connect to an agent.
    `retry_delay_s`: the delay before a failed loop is restarted.
    `transfer_retry_delay_s`: the delay between attempts to transfer leadership.
    `clock_check_interval_s`: how often schedules are compared with the nodes' clocks, which may be
    changed.
    """

    node_down_timeout_s: float = 15.0
    restart_backoff_s: tuple[float, ...] = (1.0, 5.0, 30.0, 60.0)
    reconnect_delay_s: float = 0.2
    retry_delay_s: float = 0.2
    transfer_retry_delay_s: float = 1.0
    clock_check_interval_s: float = 30.0

    @property
    def silence_timeout_s(self) -> float:
        """How long a node may be silent before runs avoid it. Heartbeats are more frequent."""
        return self.node_down_timeout_s / 2


class RequestedPull(msgspec.Struct):
    """A request for an image. It gets a final `result`, or `is_lost` with its stream."""

    result: PullReport | None = None
    is_lost: bool = False


class AgentConnection(msgspec.Struct):
    """The connection to one agent, and the agent's latest reports.

    `progress_at`: when the agent last finished starting a container; queued starts use it to extend
    their deadline.
    `clock_offset_ms`: the agent's wall clock minus this node's monotonic clock.
    `heartbeat`: the latest heartbeat.
    `edge_index`: the highest edge index in any heartbeat.
    `is_ingress_stale`: its routes have been outdated for STALE_INGRESS_S.
    `is_rejected`: its stream is open, but its version is too old for it to count as connected.
    `is_expected`: the first connection attempt has not failed, and began less than
    FIRST_CONNECTION_GRACE_S ago.
    """

    node: str
    address: str
    clock: Clock
    wake: Callable[[], None]
    connected: bool = False
    is_rejected: bool = False
    is_expected: bool = False
    has_reported: bool = False
    last_seen_ms: int = 0
    connected_at: float = 0.0
    seen_at: float = 0.0
    allocs: dict[str, AllocReport] = msgspec.field(default_factory=dict)
    removed_allocs: set[str] = msgspec.field(default_factory=set)
    stop_reports: dict[str, AllocReport] = msgspec.field(default_factory=dict)
    """The reports that say how the containers of removed allocations ended."""
    shut_down_allocs: set[str] = msgspec.field(default_factory=set)
    """The allocations that a planned shutdown has stopped, until they are healthy or fail."""
    awaiting_permit: set[str] = msgspec.field(default_factory=set)
    """The runs that were refused a permit to start."""
    probes: dict[str, bool | None] = msgspec.field(default_factory=dict)
    """The result of the last ProbeRequest for each allocation."""
    tails: dict[TailRequest, tuple[str, ...] | None] = msgspec.field(default_factory=dict)
    """The requests for log lines that a caller waits for, each with its lines once they arrive."""
    pulls: dict[tuple[str, str], PullReport] = msgspec.field(default_factory=dict)
    """The progress of the pulls that have not ended, by image and digest."""
    images: set[tuple[str, str]] = msgspec.field(default_factory=set)
    """The images that the node has reported, and not removed since. A start never relies on it."""
    edge_index: int = 0
    heartbeat: Heartbeat = Heartbeat(at_ms=0)
    progress_at: float = 0.0
    clock_offset_ms: float | None = None
    format: int = 1
    version: str = ""
    connection_error: str = ""
    lag: NodeLag | None = None
    is_ingress_stale: bool = False
    fault_seen_at: float = float("-inf")
    """When a heartbeat last reported a fault. Earlier failed work is attributed to that fault."""
    requests: asyncio.Queue[AgentRequest] = msgspec.field(
        default_factory=lambda: asyncio.Queue(MAX_QUEUED_REQUESTS)
    )
    _sent_starts: dict[str, int] = msgspec.field(default_factory=dict)
    _requested_pulls: dict[tuple[str, str], RequestedPull] = msgspec.field(default_factory=dict)

    @property
    def silence_s(self) -> float:
        """The time since the agent's last report, or since this leader's election."""
        return self.clock.monotonic() - self.seen_at

    @property
    def fault(self) -> str:
        """The last reported fault of the node's runtime, log, disk or name server, or ""."""
        return describe_node_fault(self.heartbeat, self.lag)

    def send(self, request: AgentRequest) -> None:
        """Queue a request for the agent.

        A request may be lost with the stream. Callers act on reports, not on what was sent, so they
        resend it if it is still needed.
        """
        with contextlib.suppress(asyncio.QueueFull):
            self.requests.put_nowait(request)

    def send_start_request_once(
        self, alloc: str, restarts: int, build_request: Callable[[], AgentRequest | None]
    ) -> None:
        """Ask the agent to start an allocation, unless that request was already sent on the current
        gRPC stream.

        It is sent again after a reconnect or a stop. `build_request` returns None if the spec is no
        longer in the state.
        """
        if self._sent_starts.get(alloc, -1) < restarts:
            request = build_request()
            if request is not None:
                self._sent_starts[alloc] = restarts
                self.removed_allocs.discard(alloc)
                self.stop_reports.pop(alloc, None)
                self.send(request)

    def describe_missing_container(self, alloc: str) -> str:
        """Return the reason to record for a container that the node no longer has."""
        return describe_missing_container(was_shut_down=alloc in self.shut_down_allocs)

    def may_have_started(self, run: str) -> bool:
        """Return False if the node's inventory proves that it has never started a run.

        The inventory survives a power cut, and the agent ignores requests from earlier sessions.
        """
        return not self.connected or run in self.allocs or run in self._sent_starts

    def request_pull(self, request: PullRequest) -> RequestedPull:
        """Ask the agent to ensure that it has an image. Concurrent callers share one request."""
        key = (request.image, request.digest)
        if key not in self._requested_pulls:
            if self.requests.full():
                return RequestedPull(is_lost=True)
            self._requested_pulls[key] = RequestedPull()
            self.send(request)
        return self._requested_pulls[key]

    def reject(self, inventory: NodeInventory) -> None:
        """Store the version of an agent that is too old. Its report does not count as a sign of
        life, so its node is marked as down.
        """
        self.format = inventory.format
        self.version = inventory.version
        self.is_rejected = True
        self.is_expected = False
        self.connection_error = ""
        self.wake()

    def reset_session(self) -> None:
        """Discard the queued requests and the record of sent ones, for a new stream."""
        self.is_rejected = False
        self.requests = asyncio.Queue(MAX_QUEUED_REQUESTS)
        self._sent_starts.clear()
        for pull in self._requested_pulls.values():
            pull.is_lost = True
        self._requested_pulls.clear()

    def forget_ended_allocs(self, state: State) -> None:
        """Forget the removals that no loop will record, such as those of finished runs."""
        for alloc_id in tuple(self.removed_allocs):
            record = state.find_alloc_or_run(alloc_id)
            if record is None or record.status in ENDED_STATUSES:
                self.removed_allocs.discard(alloc_id)
                self.stop_reports.pop(alloc_id, None)

    def handle_report(self, report: AgentReport) -> str | None:
        """Store a report from the agent, and return the allocation id or image that it concerns.

        Returns "" if it concerns none (a heartbeat), and None if it concerns all (an inventory).
        """
        self.last_seen_ms, self.seen_at = self.clock.wall_ms(), self.clock.monotonic()
        before = self._watched_fields()
        self.has_reported = True
        subject: str | None = ""
        match report:
            case NodeInventory():
                subject = None
                self.allocs = {r.alloc: r for r in report.allocs}
                self.shut_down_allocs = set(report.shut_down)
                self.removed_allocs.clear()
                self.stop_reports.clear()
                self.awaiting_permit.clear()
                self.images = set(report.images)
                self.format, self.version = report.format, report.version
                self.pulls.clear()
                self.connected = True
                self.connection_error = ""
                self.connected_at = self.seen_at
            case AllocReport():
                subject = report.alloc
                self._handle_alloc_report(report)
            case PullReport():
                subject = report.image
                self._handle_pull_report(report)
            case Heartbeat():
                self.clock_offset_ms = report.at_ms - self.seen_at * 1000
                self.edge_index = max(self.edge_index, report.edge_index)
                had_fault = self.fault
                self.heartbeat = report
                if had_fault or self.fault:
                    self.fault_seen_at = self.seen_at
                if report.removed_digest:
                    self.images = {key for key in self.images if key[1] != report.removed_digest}
            case ProbeReport():
                subject = report.alloc
                self.probes[report.alloc] = report.passed
            case TailReport():
                subject = report.request.alloc
                if report.request in self.tails:
                    self.tails[report.request] = report.lines
            case StartPermitQuery():
                subject = report.alloc
                self.awaiting_permit.add(report.alloc)
            case _:
                assert_never(report)
        if subject != "" or self._watched_fields() != before:
            self.wake()  # an unchanged heartbeat wakes no waiters
        return subject

    def _handle_alloc_report(self, report: AllocReport) -> None:
        self.awaiting_permit.discard(report.alloc)
        if report.is_shutdown:
            self.shut_down_allocs.add(report.alloc)
        elif not report.is_coming_up:
            self.shut_down_allocs.discard(report.alloc)
        previous = self.allocs.get(report.alloc)
        if report.phase != "starting" and (previous is None or previous.phase == "starting"):
            self.progress_at = self.seen_at
        if report.phase == "absent":
            self.allocs.pop(report.alloc, None)
            self.probes.pop(report.alloc, None)
            self._sent_starts.pop(report.alloc, None)
            self.removed_allocs.add(report.alloc)
            if report.timed_out or report.stop_verdict:  # a repeated stop's response has neither
                self.stop_reports[report.alloc] = report
        else:
            self.allocs[report.alloc] = report
            self.removed_allocs.discard(report.alloc)

    def _handle_pull_report(self, report: PullReport) -> None:
        key = (report.image, report.digest)
        if report.state == "pulling":
            self.pulls[key] = report
            return
        self.pulls.pop(key, None)
        if pull := self._requested_pulls.pop(key, None):
            pull.result = report
        if report.state == "done":
            self.images.add(key)

    def _watched_fields(self) -> tuple[object, ...]:
        """Return the heartbeat fields whose changes must wake waiters."""
        heartbeat = self.heartbeat
        return (
            self.has_reported,
            self.edge_index,
            heartbeat.edge_error,
            heartbeat.log_error,
            self.fault,
            set(heartbeat.busy),
            heartbeat.righted,
            heartbeat.tunnels,
            heartbeat.cdi_devices,
            heartbeat.space.left if heartbeat.space else (),
            heartbeat.rescues,
        )


class AgentPool:
    """The connections to the agents of all nodes, while this node is the leader.

    `is_leader` is checked before each request is sent, because a paused process can resume with
    stale requests queued. `timings` applies to all loops that use this pool.
    """

    def __init__(
        self,
        ledger: Ledger,
        local_node: str,
        credentials: PeerCredentials,
        clock: Clock,
        is_leader: Callable[[], bool] = lambda: True,
        timings: LeaderTimings | None = None,
    ) -> None:
        self.timings = timings or LeaderTimings()
        self._is_leader = is_leader
        self._ledger = ledger
        self._local_node = local_node
        self._credentials = credentials
        self._clock = clock
        self._agents: dict[str, AgentConnection] = {}
        self._next_report = asyncio.Event()
        self.report_count = 0
        self.failed_work = FailedWorkTracker(
            clock, lambda: sum(node.status == "ready" for node in ledger.state.nodes.values())
        )
        self.service_traffic: dict[str, ServiceTraffic] = {}
        self.http_failed_ms: dict[str, int] = {}
        """The newest results of `HttpErrorRecorder`, for the alarm rules."""
        self.deploy_waiters = DeployWaiters()
        self.build_waits: dict[tuple[str, str], str] = {}
        """The `wait_reason` of each current build, by its deploy and workload."""
        self._next_report_by_key: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()

    def __getitem__(self, node: str) -> AgentConnection:
        return self._agents[node]

    def get(self, node: str) -> AgentConnection | None:
        """Return the connection to a node's agent, or None."""
        return self._agents.get(node)

    def get_if_connected(self, node: str) -> AgentConnection | None:
        """Return a node's agent only if its stream is open, so that its reports are current."""
        agent = self._agents.get(node)
        return agent if agent is not None and agent.connected else None

    def get_report(self, alloc: Allocation) -> AllocReport | None:
        """Return the latest report about an allocation, if its agent is connected."""
        agent = self.get_if_connected(alloc.node)
        return agent.allocs.get(alloc.id) if agent else None

    def get_condition(self, alloc: Allocation) -> AllocCondition:
        return alloc_condition_from_report(alloc, self.get_report(alloc))

    def all_connections(self) -> list[AgentConnection]:
        return [self._agents[name] for name in sorted(self._agents)]

    def list_shut_down_allocs(self) -> set[str]:
        """Return the allocations that are not back yet from a planned shutdown of their node."""
        return {alloc for agent in self._agents.values() for alloc in agent.shut_down_allocs}

    def list_silent_nodes(self) -> set[str]:
        """Return the nodes that do not answer now, whether or not they are marked down yet."""
        return {
            agent.node
            for agent in self._agents.values()
            if not agent.connected or agent.silence_s > self.timings.silence_timeout_s
        }

    def describe_suspicion(self, node: str) -> str:
        """Return why a node is suspect, or "" if it is not."""
        agent = self._agents.get(node)
        if agent is not None and agent.fault:
            return agent.fault
        failure = self.failed_work.find_confirmed_failure(node)
        return failure.reason if failure else ""

    def find_suspects(self) -> dict[str, str]:
        """Return the reason for each suspect node, by node name."""
        return {node: reason for node in self._agents if (reason := self.describe_suspicion(node))}

    def has_failed_runtime(self, node: str) -> bool:
        agent = self._agents.get(node)
        return agent is not None and bool(describe_runtime_fault(agent.heartbeat))

    def list_last_choices(self, spec: Workload | None, digest: str) -> set[str]:
        """Return the suspect nodes, and the nodes that recently failed to pull or start this spec.

        Such a failure makes a node suspect only once the same work succeeds on another node.
        """
        return {
            *self.find_suspects(),
            *self.failed_work.list_failed_nodes(digest),
            *self.failed_work.list_failed_nodes((spec, digest)),
        }

    def _record_work_result(self, agent: AgentConnection, report: AgentReport) -> None:
        """Record the result of a pull or container creation. Call before storing the report."""
        if isinstance(report, PullReport):
            if report.state == "done":
                self.failed_work.record_success(report.digest, agent.node)
            elif report.state == "failed" and report.is_retryable:
                reason = f"it could not pull {report.image}: {report.error}"
                self.failed_work.record_failure(report.digest, agent.node, reason)
        elif isinstance(report, AllocReport):
            previous = agent.allocs.get(report.alloc)
            has_run = previous is not None and previous.phase == "running"
            is_created = report.phase == "running" and not has_run
            record = self._ledger.state.find_alloc_or_run(report.alloc)
            if record is None or not (is_created or report.node_fault):
                return
            work = (spec_of_container(self._ledger.state, record), record.digest)
            if is_created:
                agent.images.add((record.image, record.digest))  # a start pulls without a report
                self.failed_work.record_success(work, agent.node)
            else:
                reason = f"it could not start {record.id}: {report.error}"
                self.failed_work.record_failure(work, agent.node, reason)

    def agents_serving_traffic(self, seen_within_s: float = 0.0) -> list[AgentConnection]:
        """Return the agents whose edge proxies a route change waits for: those on nodes that are
        not down, if they are connected, about to be, or were `seen_within_s` seconds ago.

        Right after an election the agents connect one by one, and the first must not count as all.
        """
        nodes = self._ledger.state.nodes
        since = self._clock.monotonic() - seen_within_s
        return [
            agent
            for agent in self.all_connections()
            if (agent.connected or agent.is_expected or agent.seen_at > since)
            and agent.node in nodes
            and nodes[agent.node].status != "down"
        ]

    def cluster_time_ms(self, min_clocks: int = 1) -> int | None:
        """Return the median wall time of the nodes, so that one wrong clock (even the leader's) is
        ignored.

        Returns None unless more than half of the available nodes have reported their time, and at
        least `min_clocks`. On a tie the earlier time wins, because a delayed job is better than a
        skipped one.
        """
        offsets_ms = [
            agent.clock_offset_ms
            for agent in self.all_connections()
            if agent.connected and agent.clock_offset_ms is not None
        ]
        up = sum(node.status != "down" for node in self._ledger.state.nodes.values())
        if len(offsets_ms) < min_clocks or 2 * len(offsets_ms) <= up:
            return None
        return round(median_low(offsets_ms) + self._clock.monotonic() * 1000)

    def clock_skew_ms(self, agent: AgentConnection) -> int:
        """Return how far a node's clock is ahead of cluster time (negative if behind), or 0 if
        unknown.
        """
        now_ms = self.cluster_time_ms()
        if now_ms is None or agent.clock_offset_ms is None:
            return 0
        return round(agent.clock_offset_ms + self._clock.monotonic() * 1000 - now_ms)

    def list_leaderless_periods(self) -> dict[str, list[LeaderlessPeriod]]:
        """Return the periods that each agent has reported, corrected for a wrong clock."""
        periods_by_node = {}
        for agent in self.all_connections():
            skew_ms = round(self.clock_skew_ms(agent), -4)  # Less is only a heartbeat's delay.
            periods_by_node[agent.node] = [
                LeaderlessPeriod(p.term, p.start_ms and p.start_ms - skew_ms, p.end_ms - skew_ms)
                for p in agent.heartbeat.leaderless_periods
            ]
        return periods_by_node

    def wake_report_waiters(self) -> None:
        """Wake all tasks that wait for the next report from any agent, and increment
        `report_count`.
        """
        self.report_count += 1
        self._next_report.set()
        self._next_report = asyncio.Event()

    def wake_alloc_watchers(self, alloc: str | None) -> None:
        """Wake the tasks that wait for an agent's report about one allocation.

        If `alloc` is None, as when a stream opens or closes, wake those of all allocations.
        """
        for key in list(self._next_report_by_key) if alloc is None else (alloc,):
            event = self._next_report_by_key.pop(key, None)
            if event is not None:
                event.set()

    @property
    def event_for_next_report(self) -> asyncio.Event:
        """An asyncio event that is set when any agent sends its next report.

        Get it before checking a condition, then wait on it.
        """
        return self._next_report

    def event_for_next_report_about(self, alloc: str) -> asyncio.Event:
        """Return an event that the next report about this allocation or image sets.

        A full inventory or a disconnect sets it too. If each of n watchers woke on every report, a
        deploy would cost O(n²).
        """
        return self._next_report_by_key.setdefault(alloc, asyncio.Event())

    async def wait_until(self, predicate: Callable[[], bool]) -> None:
        """Wait, without a timeout, until `predicate` is true. It is checked after each report."""
        while True:
            next_report = self._next_report
            if predicate():
                return
            await next_report.wait()

    async def wait_for_change(
        self, seen: State, next_report: asyncio.Event, within_s: float
    ) -> None:
        """Wait until the cluster's state differs from `seen`, an agent sends a report, or
        `within_s` seconds have passed.
        """
        await wait_for_first_completed(
            self._ledger.wait_for_change(seen), next_report.wait(), timeout_s=within_s
        )

    async def wait_until_or_timeout(self, timeout_s: float, predicate: Callable[[], bool]) -> bool:
        """Wait until `predicate` is true, and return False if `timeout_s` passes first."""
        return await completes_within(timeout_s, self.wait_until(predicate))

    async def run(self, term: int) -> None:
        """Keep one stream to each node until cancelled."""
        async with asyncio.TaskGroup() as group:
            tasks: dict[str, asyncio.Task[None]] = {}
            async for state in self._ledger.watch_state():
                for removed in sorted(tasks.keys() - state.nodes.keys()):
                    tasks.pop(removed).cancel()
                    self._agents.pop(removed, None)
                for node in state.nodes.values():
                    agent = self._agents.get(node.name)
                    has_task = node.name in tasks
                    if has_task and agent is not None and agent.address == node.agent:
                        continue
                    if has_task:
                        tasks[node.name].cancel()
                    # A new leader counts every node as seen at its election.
                    agent = AgentConnection(
                        node.name,
                        node.agent,
                        self._clock,
                        self.wake_report_waiters,
                        is_expected=True,
                        last_seen_ms=self._clock.wall_ms(),
                        seen_at=self._clock.monotonic(),
                    )
                    self._agents[node.name] = agent
                    connect = partial(self._maintain_connection, agent, term)
                    tasks[node.name] = group.create_task(
                        retry_contained("node", node.name, connect)
                    )

    async def _maintain_connection(self, agent: AgentConnection, term: int) -> None:
        channel = None
        serial = -1
        grace_timer = asyncio.get_running_loop().call_later(
            FIRST_CONNECTION_GRACE_S, self._stop_expecting, agent
        )
        try:
            while True:
                if channel is None or serial != self._credentials.serial:
                    if channel is not None:
                        await channel.close()
                    serial = self._credentials.serial
                    channel = self._credentials.create_channel(
                        agent.address, agent.node, low_volume=True
                    )
                try:
                    await self._run_session(channel, agent, term)
                except grpc.aio.AioRpcError as error:
                    agent.connection_error = (error.details() or "").rpartition(": ")[2][:200]
                    if agent.connected:
                        log.warning(
                            "agent_away",
                            node=agent.node,
                            code=error.code().name,
                            detail=(error.details() or "")[:200],
                        )
                except asyncio.CancelledError:
                    task = asyncio.current_task()
                    if task is None or task.cancelling():
                        raise
                    # The call was cancelled, not this task.
                    log.warning("session_cut", node=agent.node)
                except Exception as error:
                    # One undecodable message must not close the connections to all nodes.
                    log.exception("session_failed", node=agent.node)
                    report_failure("node", agent.node, error)
                finally:
                    agent.connected = agent.is_expected = False
                    agent.reset_session()
                    self.wake_report_waiters()
                    self.wake_alloc_watchers(None)
                await asyncio.sleep(self.timings.reconnect_delay_s)
        finally:
            grace_timer.cancel()
            if channel is not None:
                await channel.close()

    def _stop_expecting(self, agent: AgentConnection) -> None:
        agent.is_expected = False
        self.wake_report_waiters()

    async def _run_session(
        self, channel: grpc.aio.Channel, agent: AgentConnection, term: int
    ) -> None:
        call = channel.stream_stream(
            f"/{AGENT_SERVICE}/{SESSION_METHOD}",
            request_serializer=encode,
            response_deserializer=decode_report,
        )(wait_for_ready=False)
        await call.write(SessionHello(term, self._local_node))
        sender = None
        try:
            async for report in call:
                if isinstance(report, NodeInventory) and is_too_old(report.format):
                    agent.reject(report)
                if agent.is_rejected:
                    continue  # its upgrade ends the stream
                if sender is None:  # the first report has shown the agent's version
                    sending = _send_requests(call, agent.requests, self._is_leader)
                    sender = asyncio.create_task(sending)
                    # A session cannot work without its sender. End it; the next one starts from a
                    # fresh inventory.
                    sender.add_done_callback(lambda _: call.cancel())
                self._record_work_result(agent, report)
                self.wake_alloc_watchers(agent.handle_report(report))
                if isinstance(report, Heartbeat):
                    agent.forget_ended_allocs(self._ledger.state)
                    if report.number:
                        agent.send(HeartbeatAck(term, report.number))
                elif isinstance(report, StartPermitQuery):
                    self._answer_permit_query(agent, report, term)
        finally:
            if sender is not None:
                sender.cancel()
            call.cancel()

    def _answer_permit_query(
        self, agent: AgentConnection, query: StartPermitQuery, term: int
    ) -> None:
        run = self._ledger.state.runs.get(query.alloc)
        if run is not None and run.status == "pending":
            agent.awaiting_permit.discard(run.id)
            agent.send(StartPermit(term, run.id, query.queried_at_s))
        else:
            # Count the query as a report. The agent sends no other before the start, and the leader
            # stops only allocations that were reported.
            agent.allocs.setdefault(query.alloc, AllocReport(alloc=query.alloc, phase="starting"))


async def _send_requests(
    call: grpc.aio.StreamStreamCall[AgentRequest, AgentReport],
    requests: asyncio.Queue[AgentRequest],
    is_leader: Callable[[], bool],
) -> None:
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        while True:
            request = await requests.get()
            if not is_leader():
                return  # leadership is uncertain, as after a pause, so the request may be stale
            await call.write(request)
