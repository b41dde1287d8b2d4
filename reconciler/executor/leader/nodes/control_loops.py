"""Report drain progress, and run the leader's loops for node drift, node versions and
tunnel keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator

import msgspec
import structlog

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.lifecycle.control_loop_pacing import delay_between_loop_iterations_s
from reconciler.executor.leader.nodes.report_polling import wait_until_reported
from reconciler.executor.leader.volumes.move_and_delete import VolumeMoveLoop
from reconciler.executor.requests import NodeDrainProgress
from reconciler.executor.rpc.messages import DriftCorrectionReport
from reconciler.fsm import commands as c
from reconciler.fsm.apply_nodes import (
    all_nodes_support_encryption,
    find_deploy_needing_node,
    hash_node_public_keys,
    node_public_key,
)
from reconciler.fsm.apply_volumes import containers_using_volumes, list_cancelled_moves
from reconciler.fsm.commands import RecordDrift
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.backups.policies import unhealthy_services_using_volume
from reconciler.plan.drain import (
    describe_cancelled_moves,
    drain_moves_in_progress,
    draining_nodes,
    find_replacement_node,
    is_drain_move_overdue,
    is_only_building,
    next_allocs_to_move,
    services_being_deployed,
)
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.containment import contain
from reconciler.versioned_structs import copy_shared_fields

log = structlog.get_logger()

DRAIN_POLL_INTERVAL_S = 0.5
"""How often a drain's progress is checked, even if the state has not changed."""
LEADER_TRANSFER_TIMEOUT_S = 10.0
"""How long to wait for a drained node to give up leadership before warning about it."""
BUILD_REVISION_TIMEOUT_S = 5.0
"""How long a building deploy may take to let its services move, before a warning names it."""
MAX_LISTED_COPIES = 3
SERVICE_START_TIMEOUT_S = 60.0
"""How long a drain waits for the services of a moved volume, before it ends with a warning."""


class _DrainReporter(msgspec.Struct):
    """Produces the progress stream of one drain, reporting each step only once."""

    ledger: Ledger
    name: str
    timeout_s: float
    volume_loop: Callable[[], VolumeMoveLoop | None]
    list_sole_copies: Callable[[str], list[str] | None]
    is_leaving: bool
    is_shutdown: bool
    _volumes: dict[str, str] = msgspec.field(default_factory=dict)
    """Maps each volume on the node to its destination, or "" if that is not known yet."""
    _moved_at: dict[str, float] = msgspec.field(default_factory=dict)
    """When each volume arrived on another node, where its services must start again."""
    _started_at: float = 0.0
    _remaining: dict[str, str] = msgspec.field(default_factory=dict)  # allocation → its service
    # Allocation → its replacement's node.
    _replacement_nodes: dict[str, str] = msgspec.field(default_factory=dict)
    _warned: set[str] = msgspec.field(default_factory=set)
    _reported_waits: set[str] = msgspec.field(default_factory=set)
    _was_leader: bool = False
    _next_capacity_check_at: float = 0.0

    async def steps(self) -> AsyncIterator[NodeDrainProgress]:
        self._started_at = self._now()
        state = self.ledger.state
        self._remaining = self._workloads_on_node(state)
        self._was_leader = self.ledger.leader == self.name
        loop = self.volume_loop()
        volumes = [name for name, record in state.volumes.items() if record.node == self.name]
        outages = loop.describe_outages(volumes) if loop and not self.is_shutdown else ()
        yield NodeDrainProgress(
            phase="draining", node=self.name, left=len(self._remaining), outages=outages
        )
        while True:
            for step in self._new_steps(state):
                yield step
            needs_leader = self.is_leaving or (self.is_shutdown and self._volumes)
            if needs_leader and self.ledger.leader and not self.ledger.is_leader:
                # The client repeats its request, and reaches the new leader.
                raise Unavailable("cannot follow the drain: only the leader knows its images")
            removal_wait = self._describe_removal_wait(state)
            for step in self._new_waiting_steps(removal_wait):
                yield step
            final = self._final_step(state, removal_wait)
            if final is not None:
                yield final
                return
            state = await self._next_state(state)

    async def _next_state(self, seen: State) -> State:
        if pause_s := delay_between_loop_iterations_s(seen):
            await asyncio.sleep(pause_s)
        remaining_s = self.timeout_s - (self._now() - self._started_at)
        await completes_within(
            max(0.0, min(DRAIN_POLL_INTERVAL_S, remaining_s)), self.ledger.wait_for_change(seen)
        )
        return self.ledger.state

    def _new_steps(self, state: State) -> Iterator[NodeDrainProgress]:
        leader = self.ledger.leader
        if self._was_leader and leader not in (None, self.name):
            self._was_leader = False
            yield NodeDrainProgress(phase="leader", node=leader or "")
        yield from self._new_volume_steps(state)
        on_node = self._workloads_on_node(state)
        started = [
            a
            for a in state.allocations.values()
            if a.replaces in self._remaining
            and a.live
            and a.node != self.name
            and self._replacement_nodes.get(a.replaces) != a.node
        ]
        for new in sorted(started, key=lambda a: a.id):
            self._replacement_nodes[new.replaces] = new.node
            yield NodeDrainProgress(
                phase="moving", service=new.service, alloc=new.replaces, node=new.node
            )
        self._remaining |= {key: on_node[key] for key in on_node.keys() - self._remaining.keys()}
        for alloc in sorted(self._remaining.keys() - on_node.keys()):
            if alloc not in self._replacement_nodes and persistent_volumes(
                state.live_spec(self._remaining[alloc])
            ):
                continue  # it restarts wherever its volume moves, which is reported separately
            yield NodeDrainProgress(
                phase="moved",
                service=self._remaining[alloc],
                alloc=alloc,
                node=self._replacement_nodes.get(alloc, ""),
                left=len(on_node),
            )
        self._remaining = on_node
        for text in self._warnings(state):
            if text not in self._warned:
                self._warned.add(text)
                yield NodeDrainProgress(phase="warning", reason=text)

    def _new_waiting_steps(self, removal_wait: str) -> Iterator[NodeDrainProgress]:
        """Yield the steps that say why a drain waits. A shutdown gets them at every poll, because
        it stops waiting if no step arrives.
        """
        loop = self.volume_loop()
        waits = [loop.pending_pulls.get(name, "") for name in self._volumes] if loop else []
        state = self.ledger.state
        # A shutdown would fail a deploy that has containers here, or cut off its migration.
        for deploy in state.running_deploys() if self.is_shutdown else ():
            names = {change.service for change in deploy.changes}
            names |= {change.task for change in deploy.tasks}
            if names.intersection(self._remaining.values()) and not is_only_building(state, deploy):
                waits.append(f"waiting for deploy {deploy.id}")
        for text in filter(None, (*waits, removal_wait)):
            if self.is_shutdown or text not in self._reported_waits:
                self._reported_waits.add(text)
                yield NodeDrainProgress(
                    phase="draining", node=self.name, left=len(self._remaining), reason=text
                )

    def _describe_removal_wait(self, state: State) -> str:
        """Return why a leaving node cannot be removed although it is empty, or ""."""
        if not self.is_leaving or self._remaining or self._volumes:
            return ""
        copies = self.list_sole_copies(self.name)
        if copies is None:
            return f"waiting for {self.name} to list its images"
        if copies:
            names = ", ".join(copies[:MAX_LISTED_COPIES])
            return f"copying what only {self.name} has ({len(copies)} left): {names}"
        deploy = find_deploy_needing_node(state, self.name)
        return f"waiting for deploy {deploy}" if deploy else ""

    def _new_volume_steps(self, state: State) -> Iterator[NodeDrainProgress]:
        """Yield a step for each volume that has started or finished moving."""
        local_volumes = {
            name: record
            for name, record in sorted(state.volumes.items())
            if record.node == self.name
        }
        for name, record in local_volumes.items():
            target = record.move.to if record.move else ""
            if target and self._volumes.get(name) != target:
                yield NodeDrainProgress(phase="moving", volume=name, node=target)
            self._volumes[name] = target or self._volumes.get(name, "")
        for name in sorted(self._volumes.keys() - local_volumes.keys()):
            del self._volumes[name]
            self._moved_at[name] = self._now()
            record_now = state.volumes.get(name)
            yield NodeDrainProgress(
                phase="moved",
                volume=name,
                left=len(self._workloads_on_node(state)),
                node=record_now.node if record_now else "",
            )

    def _warnings(self, state: State) -> Iterator[str]:
        """Yield a message for everything that currently delays the drain."""
        node = state.nodes.get(self.name)
        if node is not None and node.status == "down":
            yield f"{self.name} is down: its allocations are rescheduled on other nodes"
        for name in sorted(services_being_deployed(state) & set(self._remaining.values())):
            deploy = state.running_deploy_for_workload(name)
            is_early = self._now() - self._started_at < BUILD_REVISION_TIMEOUT_S
            if self.is_shutdown or (is_early and deploy and is_only_building(state, deploy)):
                continue
            yield f"{name}: will move after {deploy.id if deploy else 'its deploy'} has finished"
        for alloc in self._allocs_due_for_capacity_check(state):
            spec = state.spec_of_alloc(alloc)
            if spec is not None and (spec.per_node or persistent_volumes(spec)):
                continue  # it stops here last, or follows its volume
            if not isinstance(shortage := find_replacement_node(state, alloc), str):
                missing = shortage.text.partition(": ")[2]
                yield (
                    f"{alloc.service}: no other node has capacity for {alloc.id}: {missing}. It "
                    "will move when capacity is available: scale a service down, add a node, "
                    f"or cancel the drain: mill undrain {self.name}"
                )
        loop = self.volume_loop()
        for volume, reason in tuple(loop.blocked_reasons.items()) if loop else ():
            if volume in self._volumes and reason:
                yield f"volume {volume} cannot move: {reason}"
        if list_cancelled_moves(state, self.name) and not self._is_blocked_only_by_cancels(state):
            yield describe_cancelled_moves(state, self.name)
        for service, is_overdue in self._list_starting_services(state):
            if is_overdue:
                yield f"{service} is not healthy after its volume has moved: mill logs {service}"
        now_ms = self.ledger.clock.wall_ms()
        for pair in drain_moves_in_progress(state):
            if pair.retiring.node == self.name and is_drain_move_overdue(state, pair, now_ms):
                reason = f": {pair.survivor.reason}" if pair.survivor.reason else ""
                yield (
                    f"{pair.survivor.service}: {pair.survivor.id} on {pair.survivor.node}, which "
                    f"replaces {pair.retiring.id}, is not healthy{reason}"
                )
        if (
            self._is_still_leader(state)
            and self._now() - self._started_at >= LEADER_TRANSFER_TIMEOUT_S
        ):
            yield f"{self.name} is still the leader: no other node can take over leadership now"

    def _list_starting_services(self, state: State) -> list[tuple[str, bool]]:
        """Return the services of moved volumes that are not healthy, and whether they are late."""
        now = self._now()
        return [
            (
                service,
                now - at > SERVICE_START_TIMEOUT_S or now - self._started_at >= self.timeout_s,
            )
            for volume, at in self._moved_at.items()
            for service in unhealthy_services_using_volume(state, volume)
        ]

    def _allocs_due_for_capacity_check(self, state: State) -> list[Allocation]:
        """Return the node's next allocations to move, unless they were checked a moment ago.

        Finding a node for each of them takes a pass over all allocations of the cluster.
        """
        if self._now() < self._next_capacity_check_at:
            return []
        allocs = [alloc for alloc in next_allocs_to_move(state) if alloc.node == self.name]
        self._next_capacity_check_at = self._now() + len(allocs) * delay_between_loop_iterations_s(
            state
        )
        return allocs

    def _final_step(self, state: State, removal_wait: str) -> NodeDrainProgress | None:
        elapsed = self._now() - self._started_at
        remaining = len(self._remaining)
        awaits_transfer = self._is_still_leader(state) and elapsed < LEADER_TRANSFER_TIMEOUT_S
        awaits_start = not all(is_overdue for _, is_overdue in self._list_starting_services(state))
        if remaining == 0 and not (
            self._volumes or awaits_transfer or awaits_start or removal_wait
        ):
            return NodeDrainProgress(phase="done", node=self.name, left=0, elapsed=elapsed)
        if self.name not in draining_nodes(state):
            return NodeDrainProgress(
                phase="failed",
                node=self.name,
                left=remaining,
                elapsed=elapsed,
                reason=f"the drain of {self.name} was cancelled",
            )
        if self._is_blocked_only_by_cancels(state) and not awaits_start:
            return NodeDrainProgress(
                phase="failed",
                node=self.name,
                left=remaining,
                elapsed=elapsed,
                reason=f"{describe_cancelled_moves(state, self.name)}; try again with `mill drain "
                f"{self.name}`, or end the drain with: mill undrain {self.name}",
            )
        if elapsed >= self.timeout_s:
            problem = f"{self._describe_remaining(remaining)} still on the node"
            if removal_wait:
                problem = f"still {removal_wait},"
            return NodeDrainProgress(
                phase="failed",
                node=self.name,
                left=remaining,
                elapsed=elapsed,
                reason=f"{problem} after {self.timeout_s:g} s; "
                f"{self.name} keeps draining until you run: mill undrain {self.name}",
            )
        return None

    def _is_blocked_only_by_cancels(self, state: State) -> bool:
        """Return True if only cancelled moves keep the drain from finishing."""
        cancelled = list_cancelled_moves(state, self.name)
        if not cancelled or self._volumes.keys() - cancelled:
            return False
        staying = {container.id for container in containers_using_volumes(state, cancelled)}
        specs = (state.live_spec(self._remaining[key]) for key in self._remaining.keys() - staying)
        return all(spec and spec.per_node for spec in specs)  # those stop last

    def _describe_remaining(self, remaining: int) -> str:
        volumes = f"volume {', '.join(sorted(self._volumes))}" if self._volumes else ""
        if volumes and not remaining:
            return f"{volumes} is"
        return " and ".join(filter(None, (f"{remaining} allocations", volumes))) + " are"

    def _is_still_leader(self, state: State) -> bool:
        """Return True if the node is still the leader although another node could take over."""
        return self.ledger.leader == self.name and any(
            node.status == "ready" and not node.draining for node in state.nodes.values()
        )

    def _workloads_on_node(self, state: State) -> dict[str, str]:
        """Map the node's allocations and runs to their services. Runs may finish within the drain's
        timeout.
        """
        return {holder.id: holder.service for holder in state.active_allocs_and_runs(self.name)}

    def _now(self) -> float:
        return self.ledger.clock.monotonic()


# Drift that nodes have corrected by themselves is recorded as events.


class DriftCorrectionRecorder(msgspec.Struct):
    """The leader's loop that records an event whenever an agent reports that it has corrected drift
    (a deviation from the desired state).

    Only corrections made since this node became the leader are recorded.
    """

    ledger: Ledger
    agents: AgentPool
    _last_recorded_ms: dict[str, int] = msgspec.field(default_factory=dict)

    async def run(self, _term: int) -> None:
        since_ms = self.ledger.clock.wall_ms()
        while True:
            await wait_until_reported(self.agents, lambda: bool(self._unrecorded_drift(since_ms)))
            for node, drift in self._unrecorded_drift(since_ms):
                self._last_recorded_ms[node] = drift.at_ms
                try:
                    await self.ledger.propose_command(
                        RecordDrift(drift.container, node, drift.what)
                    )
                except MillError as error:
                    log.info("drift_not_told", node=node, reason=error.what)

    def _unrecorded_drift(self, since_ms: int) -> list[tuple[str, DriftCorrectionReport]]:
        return [
            (agent.node, drift)
            for agent in self.agents.all_connections()
            for drift in agent.heartbeat.righted
            if drift.at_ms > self._last_recorded_ms.get(agent.node, since_ms)
        ]


# The leader records the mill version that each agent reports.


class NodeVersionRecorder(msgspec.Struct, frozen=True):
    """The leader's loop that keeps each node's recorded version equal to the one its
    agent reports.
    """

    ledger: Ledger
    agents: AgentPool

    async def run(self, _term: int) -> None:
        while True:
            await wait_until_reported(self.agents, lambda: bool(self._list_changed_agents()))
            for agent in self._list_changed_agents():
                with contain("node", agent.node) as attempt:
                    await self._record_version(agent)
                if attempt.has_failed:
                    await asyncio.sleep(self.agents.timings.retry_delay_s)

    async def _record_version(self, agent: AgentConnection) -> None:
        node = self.ledger.state.nodes.get(agent.node)
        if node is None:
            return
        log.info("node_version", node=node.name, version=agent.version, before=node.version)
        await self.ledger.propose_command(
            c.RegisterNode(
                format=agent.format,
                version=agent.version,
                **copy_shared_fields(node, c.RegisterNode, "format", "version"),
            )
        )

    def _list_changed_agents(self) -> list[AgentConnection]:
        """Return the agents whose reported version differs from their node's record."""
        nodes = self.ledger.state.nodes
        return [
            agent
            for agent in self.agents.all_connections()
            if (agent.connected or agent.is_rejected)
            and (node := nodes.get(agent.node)) is not None
            and (node.format, node.version) != (agent.format, agent.version)
        ]


# Tunnel keys encrypt the traffic between nodes. The leader records the keys that agents report, and
# switches all nodes over once each has reached every other.


KEY_POLL_INTERVAL_S = 5.0
"""Polling detects changes that no agent reports, such as the removal of the last older node."""
KEY_RETRY_DELAY_S = 1.0
ENCRYPTION_GRACE_PERIOD_S = 24 * 3600.0
"""How long an unencrypted cluster stays so after its last node is upgraded.

The first key in the log makes a downgrade impossible.
"""


class TunnelKeyRotationLoop(msgspec.Struct):
    """The leader's loop that enables and rotates the tunnel keys, which encrypt the traffic between
    nodes.

    The nodes of `mill dev` have none.
    """

    ledger: Ledger
    agents: AgentPool
    _all_upgraded_at: float | None = None
    """The monotonic time since which this leader has seen no older node."""

    async def run(self, _term: int) -> None:
        while True:
            command = self._next_command(self.ledger.state)
            if command is None:
                await completes_within(
                    KEY_POLL_INTERVAL_S,
                    wait_until_reported(
                        self.agents, lambda: self._next_command(self.ledger.state) is not None
                    ),
                )
                continue
            try:
                await self.ledger.propose_command(command)
                log.info("keys", command=type(command).__name__, generation=command.generation)
            except MillError as error:
                log.info("keys_not_written", reason=str(error))
                await asyncio.sleep(KEY_RETRY_DELAY_S)

    def _next_command(
        self, state: State
    ) -> c.BeginTunnelKeyRotation | c.SetNodeTunnelKey | c.ActivateTunnelKeys | None:
        """Return the next Raft command of a tunnel key rotation, or None if there is nothing
        to do.
        """
        if not state.cluster or not all_nodes_support_encryption(state):
            self._all_upgraded_at = None
            return None  # an older node remains, so traffic stays unencrypted
        if not (
            state.tunnel_key_generation
            or state.next_tunnel_key_generation
            or state.is_encryption_disabled
        ):
            now = self.ledger.clock.monotonic()
            self._all_upgraded_at = now if self._all_upgraded_at is None else self._all_upgraded_at
            return (
                c.BeginTunnelKeyRotation(1)
                if now - self._all_upgraded_at >= ENCRYPTION_GRACE_PERIOD_S
                else None
            )
        tunnel_reports = {
            agent.node: agent.heartbeat.tunnels
            for agent in self.agents.all_connections()
            if agent.connected and agent.heartbeat.tunnels is not None
        }
        for name in sorted(tunnel_reports.keys() & state.nodes.keys()):
            for generation, key in tunnel_reports[name].keys:
                if 0 < generation in (
                    state.tunnel_key_generation,
                    state.next_tunnel_key_generation,
                ) and key != node_public_key(state.nodes[name], generation):
                    return c.SetNodeTunnelKey(name, generation, key)
        ring = hash_node_public_keys(state, state.next_tunnel_key_generation)
        if (
            state.next_tunnel_key_generation != state.tunnel_key_generation
            and ring
            and all(
                name in tunnel_reports and tunnel_reports[name].met == ring for name in state.nodes
            )
        ):
            return c.ActivateTunnelKeys(state.next_tunnel_key_generation)
        return None
