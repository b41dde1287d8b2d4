"""A simulated cluster without faults, light enough for twenty nodes and 1,000 allocations.

Every node runs the real Raft, agent and supervisor, and the leader runs its real loops. Unlike
`tests/sim/whole`, it checks no invariants, and work that is the same on all nodes is done once:
only the leader applies entries to the state, and only the leader builds an edge table.

A message takes one step of 10 ms. The leader handles each agent's report separately, which is the
worst case: a busy leader would handle several reports in one pass of its loops.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import msgspec

from reconciler.edge.incremental_config import IncrementalEdgeConfig
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.control_loops import LeaderLoops
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.leader.nodes.control_loops import (
    DriftCorrectionRecorder,
    NodeVersionRecorder,
)
from reconciler.executor.leader.nodes.device_inventory import NodeDeviceRecorder
from reconciler.executor.leader.nodes.membership import MembershipController
from reconciler.executor.leader.rehearsal.simulation_fakes import (
    RuntimeOperation,
    SimulatedAgentServer,
    SimulatedContainer,
    SimulatedContainerRuntime,
    SimulatedGrpcCall,
    SimulatedPeerCredentials,
    VirtualTimeEventLoop,
    serve_simulated_agent_session,
)
from reconciler.executor.requests import DeployRequest, NodeDrainProgress
from reconciler.executor.rpc.messages import (
    AgentReport,
    AgentRequest,
    Heartbeat,
    PullRequest,
    StartRequest,
    decode_report,
    decode_request,
    encode,
)
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.language.spec import ServiceSpec
from reconciler.ledger.replicated_state import Ledger, StateMachine
from reconciler.ledger.trial_runs import Trial, TrialQueue
from reconciler.raft import messages
from reconciler.raft.async_replica import MAX_PENDING_PROPOSALS
from reconciler.raft.consensus import RaftNode, RaftNodeDependencies
from reconciler.raft.disk_and_quorum_recovery import open_verified_journal
from reconciler.raft.pysyncobj_adapter import RaftPeer
from reconciler.raft.settings_and_members import RaftMember, RaftSettings
from reconciler.raft.snapshot import SnapshotStore
from reconciler.util.clock import FakeClock
from reconciler.util.containment import SupervisedLoop
from tests.sim.progress import ignore_progress
from tests.sim.scale.meter import CostMeter
from tests.sim.whole.process import SimManifestReader, digest_of, registration_of
from tests.sim.whole.replica import SimReplica
from tests.sim.whole.world import member
from tests.sim.world import STEP_S, NullPoller, SimNode, SimRaftCluster, SimTransport

EDGE_LATENCY_S = 0.02
OPERATION_DURATIONS_S: dict[RuntimeOperation, float] = {
    "pull": 0.2,
    "start": 0.1,
    "end": 0.1,
    "stop": 0.1,
}
MAX_WAIT_S = 300.0
"""The longest wait for anything, in simulated time."""


class UncheckedInvariants:
    """Accepts every call of the Raft simulation to its invariant checks, and does nothing."""

    highest_acked = 0

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_args: None


class MeteredTrialQueue(TrialQueue):
    """Charges the leader's trial of an entry as the `apply` that every node does once."""

    def __init__(self, world: LargeSimCluster, get_state: Callable[[], State]) -> None:
        super().__init__(get_state)
        self._world = world

    def try_entry(self, data: bytes, term: int) -> Trial:
        return self._world.meter.charge("apply", partial(super().try_entry, data, term))


class SharedStateMachine(StateMachine):
    """The real state machine, on the leader. A follower takes the leader's latest state."""

    def __init__(self, world: LargeSimCluster) -> None:
        super().__init__()
        self._world = world
        self.trials = MeteredTrialQueue(world, lambda: self._newest)

    def apply(self, index: int, command: bytes) -> object:
        world = self._world
        if self is not world.leader.machine:
            self.state = world.leader.machine.state
            return None
        result = super().apply(index, command)
        world.largest_entry_bytes = max(world.largest_entry_bytes, len(command))
        return result


class LimitedSimReplica(SimReplica):
    """A simulated replica that fails the run if the real one would reject a proposal."""

    _pending = 0

    async def propose(self, command: bytes, timeout_s: float = 10.0) -> tuple[int, object]:
        self._pending += 1
        if self._pending > MAX_PENDING_PROPOSALS:
            self._node.world.fail(f"more than {MAX_PENDING_PROPOSALS} proposals are pending")
        try:
            return await super().propose(command, timeout_s)
        finally:
            self._pending -= 1


class SteadyRuntime(SimulatedContainerRuntime):
    """A container runtime whose operations take a fixed time and never fail."""

    async def simulate_operation(
        self,
        operation: RuntimeOperation,
        request: StartRequest | PullRequest | None,
        timeout_s: float = 1e9,
    ) -> None:
        await asyncio.sleep(min(timeout_s, OPERATION_DURATIONS_S[operation]))

    def create_container(
        self, request: StartRequest, previous: SimulatedContainer | None
    ) -> SimulatedContainer:
        return SimulatedContainer(request, self._now())


class LargeSimNode(SimNode):
    """One node. Its agent has an event loop of its own, so that it is not charged to the leader."""

    world: LargeSimCluster

    def __init__(self, world: LargeSimCluster, name: str, founding: tuple[RaftMember, ...]) -> None:
        super().__init__(world, name, founding)
        self.machine = SharedStateMachine(world)
        self.loop = VirtualTimeEventLoop(world.clock.monotonic, world.fail)
        self.agent_loop = VirtualTimeEventLoop(world.clock.monotonic, world.fail)
        self.replica = LimitedSimReplica(self, self.loop)
        self.ledger = Ledger(self.replica, self.machine, world.clock)
        self.runtime = SteadyRuntime(world.clock.monotonic)
        self.connected: frozenset[str] = frozenset()
        self._edge_index = 0
        self._state_changed = asyncio.Event()
        self.replica.add_applied_callback(self.ledger.notify_state_changed)
        self.replica.add_applied_callback(lambda _index: self._state_changed.set())
        supervisor = AllocSupervisor(
            self.runtime,
            world.directory / name,
            self._send_report,
            world.clock.monotonic,
        )
        self.agent = SimulatedAgentServer(
            name,
            supervisor,
            self.runtime,
            lambda: Heartbeat(at_ms=world.clock.wall_ms(), edge_index=self._edge_index),
            lambda: self.replica.term,
        )
        self.agent_loop.create_task(self._run_agent(supervisor))

    def start(self) -> None:
        """Open the log, with the real snapshot threshold."""
        parts = RaftNodeDependencies(
            open_verified_journal(self.disk),
            SnapshotStore(self.disk),
            self.machine,
            SimTransport(self),
            NullPoller(),
            self,
            self.disk,
        )
        self.raft = RaftNode(
            self.name, self.founding, parts, self.world.timing, RaftSettings.snapshot_bytes
        )
        self.replica.on_log_opened(self.raft)

    def on_leadership_change(self, leading: bool, term: int) -> None:
        self.replica.on_leadership_change(leading, term)

    def publish_updates_to_event_loop(self) -> None:
        if self.raft is not None:
            self.replica.publish_updates_to_event_loop(self.raft)

    def _send_report(self, report: AgentReport) -> None:
        self.agent.send_report(report)

    async def _run_agent(self, supervisor: AllocSupervisor) -> None:
        edge = IncrementalEdgeConfig()
        async with asyncio.TaskGroup() as group:
            await supervisor.adopt_existing_containers(group)
            while True:
                await self._state_changed.wait()
                await asyncio.sleep(EDGE_LATENCY_S)
                self._state_changed.clear()
                if self is self.world.leader:
                    self.world.meter.charge("edge", partial(edge.update, self.ledger.state))
                self._edge_index = self.replica.applied_index
                self.agent.send_heartbeat()


class LargeSimCluster(SimRaftCluster):
    """A cluster that node `n1` bootstraps and leads, and that the others join through the log."""

    def __init__(self, size: int, directory: Path, meter: CostMeter) -> None:
        super().__init__(random.Random(1), 0, unreliable=False, slow_s=0.0)
        self.invariants = UncheckedInvariants()
        self.directory, self.meter = directory, meter
        self.clock = FakeClock(1_700_000_000_000)
        self.largest_entry_bytes = 0
        self._failure = ""
        self._in_transit: dict[str, list[Callable[[], object]]] = {}
        self._members = [member(number) for number in range(1, size + 1)]
        self.machines = [LargeSimNode(self, each.name, (member(1),)) for each in self._members]
        self.leader = self.machines[0]
        for node in self.machines:
            self.nodes[node.name] = node
            node.start()
        ledger = self.leader.ledger
        self._agents = AgentPool(
            ledger, self.leader.name, SimulatedPeerCredentials(self._open_session), self.clock
        )
        admission = DeployAdmission(
            ledger.read_linearizable, SimManifestReader(), _resolve_image, str
        )
        self._deploys = DeployOperations(ledger, admission, lambda: self._agents)

    @property
    def state(self) -> State:
        """The leader's state."""
        return self.leader.ledger.state

    def form(self) -> None:
        """Register all nodes, and wait until each has the whole log."""
        self.run_until(lambda: self.leader.replica.is_leader, "an election")
        self._run_on_leader(self._register_nodes())
        self.leader.loop.create_task(self._run_leader_loops())
        self.run_until(
            lambda: all(node.applied_index >= self.state.index for node in self.machines),
            "all nodes to receive the log",
        )

    def deploy(self, specs: list[ServiceSpec]) -> Deploy:
        """Deploy a manifest with these services, and return the finished deploy."""
        request = DeployRequest(files={"app.mill": msgspec.msgpack.encode(specs)})
        deploy_id = self._run_on_leader(self._deploys.start(request, ignore_progress))
        self.run_until(lambda: self.state.deploys[deploy_id].is_finished, "a deploy")
        return self.state.deploys[deploy_id]

    def drain(self, node: str) -> None:
        """Drain a node, and follow its progress to the end as `mill drain` does."""

        async def follow_drain() -> list[NodeDrainProgress]:
            operations = NodeOperations(self.leader.ledger)
            return [step async for step in operations.drain(node, int(MAX_WAIT_S * 1000))]

        last_step = self._run_on_leader(follow_drain())[-1]
        assert last_step.phase == "done", last_step

    def run_for(self, duration_s: float) -> None:
        """Advance the simulation by a fixed time."""
        for _ in range(round(duration_s / STEP_S)):
            self.step()

    def run_until(self, predicate: Callable[[], bool], subject: str) -> None:
        """Advance the simulation until `predicate` is true. `subject` names what is awaited."""
        deadline_s = self.now_s + MAX_WAIT_S
        while not predicate():
            assert self.now_s < deadline_s, f"timed out waiting for {subject}"
            self.step()

    def fail(self, message: str) -> None:
        """Record a failure, which is raised at the end of the step."""
        self._failure = self._failure or message

    def close(self) -> None:
        """Stop all event loops."""
        for node in self.machines:
            node.loop.cancel_tasks_and_close()
            node.agent_loop.cancel_tasks_and_close()

    def step(self) -> None:
        """Advance by 10 ms: deliver the messages of the previous step, and run every node."""
        self.now_s += STEP_S
        self.clock.advance(STEP_S)
        arrived, self._in_transit = self._in_transit, {}
        for node in self.machines:
            run_node = partial(self._run_node, node, arrived.get(node.name, []))
            if node is self.leader:
                self.meter.charge("leader", run_node)
            else:
                run_node()
            node.agent_loop.run_due_callbacks()
        assert not self._failure, self._failure

    def send(self, node: SimNode, target: str, data: bytes) -> bool:
        """Send a Raft message."""
        receiver = self.nodes[target]

        def deliver() -> None:
            receiver.raft.transport.receive(RaftPeer(node.name), messages.decode_raft_message(data))

        self._transmit(receiver, data, deliver)
        return True

    def _transmit(self, receiver: LargeSimNode, data: bytes, deliver: Callable[[], object]) -> None:
        self.meter.add_message(data)
        self._in_transit.setdefault(receiver.name, []).append(deliver)

    def _run_node(self, node: LargeSimNode, deliveries: list[Callable[[], object]]) -> None:
        for deliver in deliveries:
            deliver()
        peers = node.raft.transport.peers
        if peers is not node.connected:
            for name in sorted(peers - node.connected - {node.name}):
                self._notify_transport(node, self.nodes[name], "_onNodeConnected")
                self._notify_transport(self.nodes[name], node, "_onNodeConnected")
            node.connected = peers
        node.raft.doTick(0.0)
        node.loop.run_due_callbacks()

    def _run_on_leader(self, work: Coroutine[Any, Any, Any]) -> Any:
        task = self.leader.loop.create_task(work)
        self.run_until(task.done, work.__name__)
        return task.result()

    async def _register_nodes(self) -> None:
        ledger = self.leader.ledger
        for number, each in enumerate(self._members, start=1):
            registration = registration_of(each) | {"cpu_milli": 64_000, "memory_bytes": 1 << 38}
            await ledger.propose_command(
                c.RegisterNode(name=each.name, number=number, **registration)
            )
        await ledger.propose_command(c.InitCluster("sim", "t", "0" * 64))

    async def _run_leader_loops(self) -> None:
        ledger, agents, numbers = self.leader.ledger, self._agents, count(1)
        loops = {
            "members": MembershipController(ledger, self.leader.replica, self.leader.name).run,
            "versions": NodeVersionRecorder(ledger, agents).run,
            "devices": NodeDeviceRecorder(ledger, agents).run,
            "drift": DriftCorrectionRecorder(ledger, agents).run,
        }
        await LeaderLoops(
            ledger,
            agents,
            lambda service: f"{service}-{next(numbers):06d}",
            extra_loops=[
                SupervisedLoop(name, partial(run, ledger.raft_term), in_drill=True)
                for name, run in loops.items()
            ],
        ).run(ledger.raft_term)

    def _open_session(self, name: str) -> SimulatedGrpcCall:
        node = self.nodes[name]
        requests: asyncio.Queue[bytes] = asyncio.Queue()

        def send_request(request: AgentRequest) -> None:
            data = encode(request)
            self._transmit(node, data, partial(requests.put_nowait, data))

        def deliver_report(data: bytes) -> None:
            call.deliver_report_to_leader(decode_report(data))
            self.leader.loop.run_due_callbacks()

        def send_report(report: AgentReport) -> None:
            data = encode(report)
            self._transmit(self.leader, data, partial(deliver_report, data))

        async def read_requests() -> AsyncIterator[AgentRequest]:
            while True:
                yield decode_request(await requests.get())

        session = node.agent_loop.create_task(
            serve_simulated_agent_session(
                node.agent, self.leader.name, read_requests(), send_report
            )
        )
        call = SimulatedGrpcCall(send_request, session.cancel)
        return call


async def _resolve_image(image: str, _auth: str | None) -> str:
    return digest_of(image)
