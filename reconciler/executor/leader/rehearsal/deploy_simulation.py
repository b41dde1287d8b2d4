"""Simulate one scenario: the leader's real loops, on a copy of the state, with fake machines.

The log always commits, because Raft is tested elsewhere and simulating it would cost four times as
much. Virtual time jumps to the next event, so waits cost nothing.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Literal

import msgspec

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.errors import Unavailable
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.container_runtime_interface import ContainerExit, ContainerStartError
from reconciler.executor.agent.start_request_store import save_start_request
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.container_start_request import (
    alloc_start_request,
    task_run_start_request,
)
from reconciler.executor.leader.control_loops import LeaderLoops
from reconciler.executor.leader.rehearsal.simulation_fakes import (
    OrderedDelay,
    RuntimeOperation,
    SimulatedAgentServer,
    SimulatedContainer,
    SimulatedContainerRuntime,
    SimulatedGrpcCall,
    SimulatedPeerCredentials,
    VirtualTimeEventLoop,
    serve_simulated_agent_session,
)
from reconciler.executor.leader.rehearsal.simulation_report import (
    MIN_NOTICEABLE_S,
    ClientImpact,
    RehearsalScenarioResult,
)
from reconciler.executor.rpc.messages import (
    AgentReport,
    AgentRequest,
    Heartbeat,
    PullRequest,
    StartRequest,
)
from reconciler.fsm.commands import AnyCommand
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.ledger.replicated_state import Ledger, StateMachine
from reconciler.util.clock import FakeClock

COMMIT_LATENCY_S, EDGE_LATENCY_S = 0.003, 0.02
"""The time for an entry to reach a quorum's disks, and then to reach the edge's routes."""
DISCONNECT_DETECTION_S, ELECTION_DURATION_S = 7.5, 1.3
"""The time until the leader notices a vanished machine, and the time to elect a new leader."""
MAX_REQUEST_HOLD_S = 12.0
"""How long the edge holds a request between old and new containers (see `edge/envoy/upstreams.py`).
"""
WARM_UP_S = 2.0
MAX_DEPLOY_DURATION_S = 1_800.0
OBSERVE_STUCK_START_S = 60.0
"""How long an unhealthy container is simulated if its deadline exceeds `MAX_DEPLOY_DURATION_S`."""
CRASH_DELAY_S = 5.0
"""How long after becoming healthy a crashing container exits."""


class ContainerTimings(msgspec.Struct, frozen=True):
    """How long a service's containers take to start, then to become ready, and to stop."""

    start_s: float = 0.2
    ready_s: float = 0.7
    stop_s: float = 0.5


class DeployRehearsalInput(msgspec.Struct, frozen=True):
    """The input shared by all scenarios of a rehearsal (simulated deploy).

    It holds the state, the deploy's commands, each node's images and recent timings. `pull_times_s`
    is keyed by repository, with "" as the default.
    """

    state: State
    wait_for_commands: tuple[AnyCommand, ...]
    images: Mapping[str, tuple[tuple[str, str], ...]]
    wait_for_leader: str
    now_ms: int
    container_timings: Mapping[str, ContainerTimings]
    pull_times_s: Mapping[str, float]


class InjectedFault(msgspec.Struct, frozen=True, kw_only=True):
    """The fault that a scenario injects; by default, none.

    `behavior`: the new containers of `service` never become healthy ("never") or crash after the
    switch ("falls").
    `full_disk_node`: a node whose disk is full.
    `lost_node`: a node that fails `lost_after_s` into the deploy.
    `observe_s`: how long the simulation continues after the deploy.
    """

    description: str = ""
    service: str = ""
    behavior: Literal["well", "never", "falls"] = "well"
    full_disk_node: str = ""
    lost_node: str = ""
    lost_after_s: float = 0.0
    observe_s: float = 1.0


class SimulatedRaftLog:
    """A fake Raft replica for the ledger, which commits every command while it is the leader."""

    def __init__(self, scenario: DeployRehearsalScenario, machine: StateMachine) -> None:
        self._scenario = scenario
        self._machine = machine
        self.term = 0
        self.leader = ""
        self.is_leader = False
        self._commit_delay = OrderedDelay(COMMIT_LATENCY_S)
        self.commit_times_s: list[float] = []

    async def propose(self, command: bytes, _timeout_s: float) -> tuple[int, object]:
        """Commit a command after a short delay, apply it, and return its index and result."""
        term = self.term
        await self._commit_delay.wait()
        if not self.is_leader or term != self.term:
            raise Unavailable("cannot write to the simulated Raft log: another node is the leader")
        index = self._machine.state.index + 1
        result = self._machine.apply(index, command)
        self.commit_times_s.append(self._scenario.now_s)
        self._scenario.ledger.notify_state_changed(index)
        return index, result

    async def read_index(self) -> int:
        """Return the newest index, since all simulated nodes share one state."""
        return self._machine.state.index


class SimulatedNode(SimulatedContainerRuntime):
    """A simulated node that runs the real agent. `agent` is None while it is powered off."""

    def __init__(self, scenario: DeployRehearsalScenario, name: str) -> None:
        super().__init__(scenario.clock.monotonic)
        self._scenario = scenario
        self.name = name
        self.images |= set(scenario.inputs.images.get(name, ()))
        self.agent: SimulatedAgentServer | None = None
        self.tasks: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        """Run the node's agent until the power is cut, adopting the containers that already run
        there.
        """
        scenario = self._scenario
        state = self._scenario.inputs.state
        work_dir = scenario.work_dir / self.name
        work_dir.mkdir()
        for holder in state.active_allocs_and_runs(self.name):
            request = (
                alloc_start_request(state, holder, 0)
                if isinstance(holder, Allocation)
                else task_run_start_request(state, holder, 0)
            )
            if request is not None and holder.status in ("running", "healthy", "stopping"):
                save_start_request(work_dir, request)
                self.by_alloc[request.alloc] = SimulatedContainer(request, 0.0)
        edge_index = 0
        async with asyncio.TaskGroup() as group:
            supervisor = AllocSupervisor(
                self, work_dir, self._send_report, scenario.clock.monotonic
            )
            await supervisor.adopt_existing_containers(group)
            self.agent = SimulatedAgentServer(
                self.name,
                supervisor,
                self,  # type: ignore[arg-type]  # a fake
                lambda: Heartbeat(at_ms=scenario.clock.wall_ms(), edge_index=edge_index),
                lambda: 0,
            )
            async for state in scenario.ledger.watch_state():
                await asyncio.sleep(EDGE_LATENCY_S)
                edge_index = state.index
                self.agent.send_heartbeat()

    def simulate_power_loss(self) -> None:
        """Simulate a power loss: the agent and all containers disappear."""
        self.agent = None
        self.by_alloc.clear()
        for task in self.tasks:
            task.cancel()

    def _send_report(self, report: AgentReport) -> None:
        if self.agent is not None:
            self.agent.send_report(report)

    async def simulate_operation(
        self,
        operation: RuntimeOperation,
        request: StartRequest | PullRequest | None,
        timeout_s: float = 1e9,
    ) -> None:
        """Sleep as long as the operation took recently, and fail it if the node's disk is full."""
        inputs = self._scenario.inputs
        fault = self._scenario.fault
        has_image = request is None or (request.image, request.digest) in self.images
        if isinstance(request, PullRequest):
            duration_s = (
                0.0
                if has_image
                else inputs.pull_times_s.get(
                    strip_image_tag(request.image), inputs.pull_times_s[""]
                )
            )
        else:
            timings = inputs.container_timings.get(
                request.service if request else "", ContainerTimings()
            )
            duration_s = timings.start_s if operation == "start" else timings.stop_s
        await asyncio.sleep(min(timeout_s, duration_s))
        if fault.full_disk_node == self.name and (operation == "start" or not has_image):
            raise ContainerStartError("no space left on device", node_fault=True)

    def create_container(
        self, request: StartRequest, previous: SimulatedContainer | None
    ) -> SimulatedContainer:
        """Create a container with the service's recent timings, and the scenario's fault if it
        applies.
        """
        behavior = self._scenario.injected_container_behavior(request)
        if behavior == "never":
            self._scenario.skip_unreachable_deadline()
        serves_at_s = (
            self._scenario.now_s
            + self._scenario.inputs.container_timings.get(
                request.service, ContainerTimings()
            ).ready_s
        )
        container = SimulatedContainer(
            request, float("inf") if behavior == "never" else serves_at_s
        )
        if request.once or behavior == "falls":
            self._scenario.loop.call_at(
                serves_at_s + (0.0 if request.once else CRASH_DELAY_S),
                container.mark_exited,
                ContainerExit(int(not request.once), oom=False),
            )
        return container


class DeployRehearsalScenario:
    """One simulation of a deploy with at most one injected fault. `work_dir` holds the agents'
    files.
    """

    def __init__(self, inputs: DeployRehearsalInput, fault: InjectedFault, work_dir: Path) -> None:
        self.inputs = inputs
        self.fault = fault
        self.work_dir = work_dir
        self.clock = FakeClock(inputs.now_ms)
        self.loop = VirtualTimeEventLoop(self.clock.monotonic, lambda _: None)
        machine = StateMachine()
        machine.state = inputs.state
        self.log = SimulatedRaftLog(self, machine)
        self.ledger = Ledger(self.log, machine, self.clock)  # type: ignore[arg-type]  # a fake
        self.machines = {name: SimulatedNode(self, name) for name in inputs.state.nodes}
        self.deploy_id = ""
        self.deploy_started_s = 0.0
        self._end_s = float("inf")
        self._ids = count(inputs.state.index)  # avoids ids that exist in the state
        self._last_sample: tuple[int, frozenset[str]] = (0, frozenset())
        self._availability: dict[str, list[tuple[float, str]]] = defaultdict(list)
        for name, node in inputs.state.nodes.items():
            if node.status != "down":
                self.machines[name].tasks.append(self.loop.create_task(self.machines[name].run()))
        self._start_leader(inputs.wait_for_leader)

    @property
    def now_s(self) -> float:
        """The virtual time since the scenario started."""
        return self.clock.monotonic()

    @property
    def simulated_deploy_record(self) -> Deploy | None:
        """The simulated deploy's record, or None before it has started."""
        return self.ledger.state.deploys.get(self.deploy_id)

    def injected_container_behavior(self, request: StartRequest) -> str:
        """Return how a simulated container behaves: "well" (normally), "never" (never healthy) or
        "falls" (crashes).

        The injected fault applies only to the new version of the affected service.
        """
        holder = self.ledger.state.find_alloc_or_run(request.alloc)
        change = (
            self.simulated_deploy_record.find_service_change(request.service)
            if self.simulated_deploy_record
            else None
        )
        is_new_version = (
            change is not None
            and isinstance(holder, Allocation)
            and holder.revision == change.to_revision
        )
        return (
            self.fault.behavior
            if is_new_version and request.service == self.fault.service
            else "well"
        )

    def skip_unreachable_deadline(self) -> None:
        """End the scenario soon if it would end before the health deadline anyway.

        The result is the same, and the other scenarios get the processor time.
        """
        state = self.ledger.state
        change = state.deploys[self.deploy_id].find_service_change(self.fault.service)
        assert change is not None, "only a changed service gets a fault"
        if state.specs[change.spec_hash].health.deadline_ms / 1000 > MAX_DEPLOY_DURATION_S:
            self._end_s = min(self._end_s, self.now_s + OBSERVE_STUCK_START_S)

    def simulate(self) -> RehearsalScenarioResult:
        """Run the whole scenario and return its result."""
        try:
            self._advance(WARM_UP_S)
            start_task = self.loop.create_task(self._start_deploy())
            self._advance(
                MAX_DEPLOY_DURATION_S,
                lambda: (
                    self.simulated_deploy_record.is_finished or self.now_s >= self._end_s
                    if self.simulated_deploy_record
                    else start_task.done()
                ),
            )
            start_task.result()
            self._advance(self.fault.observe_s)
            return self._build_result()
        finally:
            self.loop.cancel_tasks_and_close()

    async def _start_deploy(self) -> None:
        for command in self.inputs.wait_for_commands:
            self.deploy_id = f"d-{await self.ledger.propose_command(command)}"
        self.deploy_started_s = self.now_s
        if self.fault.lost_node:
            self.loop.call_later(self.fault.lost_after_s, self._fail_node, self.fault.lost_node)

    def _advance(self, duration_s: float, is_done: Callable[[], bool] = lambda: False) -> None:
        until_s = self.now_s + duration_s
        while not is_done() and self.now_s < until_s:
            self.clock.advance(min(self.loop.next_event_time(), until_s) - self.now_s)
            self.loop.run_due_callbacks()
            self._sample_availability()

    def _start_leader(self, leader: str) -> None:
        self.log.term = self.log.term + 1
        self.log.leader = leader
        self.log.is_leader = True
        agents = AgentPool(
            self.ledger,
            leader,
            SimulatedPeerCredentials(partial(self._open_session, leader)),
            self.clock,
        )
        self._leader_task = self.loop.create_task(
            LeaderLoops(
                self.ledger, agents, lambda service: f"{service}-{next(self._ids):06d}"
            ).run(self.log.term)
        )

    def _fail_node(self, node: str) -> None:
        self.machines[node].simulate_power_loss()
        if node == self.log.leader:
            self.log.is_leader = False
            self._leader_task.cancel()
            self.loop.call_later(
                ELECTION_DURATION_S,
                self._start_leader,
                next(
                    name
                    for name, machine in sorted(self.machines.items())
                    if machine.agent is not None
                ),
            )

    def _open_session(self, leader: str, node: str) -> SimulatedGrpcCall:
        machine = self.machines[node]
        requests: asyncio.Queue[AgentRequest] = asyncio.Queue()

        async def read_requests() -> AsyncIterator[AgentRequest]:
            while True:
                yield await requests.get()

        async def session() -> None:
            status = "UNAVAILABLE"
            if machine.agent is not None:
                status = await serve_simulated_agent_session(
                    machine.agent, leader, read_requests(), call.deliver_report_to_leader
                )
            if machine.agent is None:
                await asyncio.sleep(DISCONNECT_DETECTION_S)
            call.close_with_status(status)

        # `serving` is assigned below
        call = SimulatedGrpcCall(requests.put_nowait, lambda: serving.cancel())  # noqa: PLW0108
        serving = self.loop.create_task(session())
        machine.tasks.append(serving)
        return call

    # The impact on clients.

    def _sample_availability(self) -> None:
        state = self.ledger.state
        serving = frozenset(
            name
            for machine in self.machines.values()
            for name, container in machine.by_alloc.items()
            if machine.is_serving(container.request)
        )
        if self._last_sample == (state.index, serving):
            return
        self._last_sample = (state.index, serving)
        for cluster in build_edge_routing_table(state).clusters:
            spec = state.live_spec(cluster.service)
            transitions = self._availability[cluster.service]
            if spec is None or not state.desired_replicas(spec):
                continue
            availability = (
                "well"
                if any(endpoint.alloc in serving for endpoint in cluster.endpoints)
                else "waits"
                if cluster.held
                else "down"
            )
            if availability != (transitions[-1][1] if transitions else "down"):
                # A service has no clients before its first response.
                transitions.append((self.now_s, availability))

    def _client_impact(self) -> dict[str, ClientImpact]:
        deploy = self.simulated_deploy_record
        keeps_crashing = self.fault.behavior == "falls" and not (deploy and deploy.is_reverted)
        impact = {}
        for name, transitions in self._availability.items():
            spans = [
                (availability, until_s - at_s)
                for (at_s, availability), (until_s, _) in pairwise([*transitions, (self.now_s, "")])
                if availability != "well" and until_s - at_s > MIN_NOTICEABLE_S
            ]
            waits = [duration_s for availability, duration_s in spans if availability == "waits"]
            gaps = [duration_s for availability, duration_s in spans if availability == "down"]
            gaps += [
                duration_s - MAX_REQUEST_HOLD_S
                for duration_s in waits
                if duration_s > MAX_REQUEST_HOLD_S
            ]
            if spans:
                impact[name] = ClientImpact(
                    round(sum(gaps), 2),
                    round(min(MAX_REQUEST_HOLD_S, max(waits, default=0)), 2),
                    transitions[-1][1] != "well" or (keeps_crashing and len(gaps) > 1),
                )
        return impact

    def _build_result(self) -> RehearsalScenarioResult:
        state = self.ledger.state
        deploy = self.simulated_deploy_record
        missing = {}
        for name in state.services:
            spec = state.live_spec(name)
            healthy_count = sum(
                alloc.live and alloc.status == "healthy"
                for alloc in state.active_allocs_of_service(name)
            )
            if spec is not None and healthy_count < state.desired_replicas(spec):
                missing[name] = state.desired_replicas(spec) - healthy_count
        # A deploy may still be running when the simulation reaches its time limit.
        elapsed_ms = (deploy.ended_ms or self.clock.wall_ms()) - deploy.started_ms if deploy else 0
        return RehearsalScenarioResult(
            trouble=self.fault.description,
            subject=self.fault.service or self.fault.lost_node or self.fault.full_disk_node,
            outcome=""
            if deploy is None
            else "taken_back"
            if deploy.is_reverted
            else deploy.outcome,
            reason=deploy.failure.reason if deploy and deploy.failure else "",
            elapsed=elapsed_ms / 1000,
            visitors=self._client_impact(),
            missing=missing,
        )


def strip_image_tag(image: str) -> str:
    """Return an image reference without its tag and digest. Versions of an image have similar
    sizes.
    """
    head, slash, last = image.partition("@")[0].rpartition("/")
    return head + slash + last.partition(":")[0]
