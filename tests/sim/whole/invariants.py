"""mill's invariants, checked at every new state, agent request and container."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable
from itertools import combinations
from typing import TYPE_CHECKING, NoReturn

from reconciler.edge.routing_table import EdgeRoutingTable, build_edge_routing_table
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.codec import encode_state_snapshot
from reconciler.fsm.events import ClusterEventData, Event
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, Deploy, TaskRun
from reconciler.plan.resource_reservations import running_deploy_resource_claims
from tests.sim.invariants import InvariantViolationError, RaftInvariants

if TYPE_CHECKING:
    from reconciler.executor.leader.rehearsal.simulation_fakes import SimulatedContainer
    from tests.sim.whole.world import SimCluster, SimClusterNode


FAULT_RECOVERY_S = 30.0
"""A fault this long before a deploy may still affect it: 15 s to mark a node down, plus a restart.
"""


class LedgerRaftInvariants(RaftInvariants):
    """Raft's invariants, except that a command may be applied as often as it was proposed."""

    def __init__(self) -> None:
        super().__init__()
        self._proposal_counts: Counter[bytes] = Counter()
        self._applied_indexes: dict[bytes, set[int]] = {}

    def on_proposed(self, command: bytes) -> None:
        """Count one proposal of the command."""
        self._proposal_counts[command] += 1

    def on_applied(self, name: str, index: int, command: bytes) -> None:
        if self._history.setdefault(index, command) != command:
            raise InvariantViolationError(f"{name} diverges at {index}")
        indexes = self._applied_indexes.setdefault(command, set())
        indexes.add(index)
        if len(indexes) > self._proposal_counts[command]:
            raise InvariantViolationError(
                f"{name} applies {command!r} at {sorted(indexes)}: more than proposed"
            )


class ClusterInvariants:
    """The checker for mill's invariants. `newest` is the state at the highest index that any node
    has applied.
    """

    def __init__(self, world: SimCluster) -> None:
        self._world = world
        self.newest = State()
        self._hashes: dict[int, bytes] = {}
        self._healthy: set[tuple[str, int]] = set()
        self._term_of: dict[str, int] = {}  # node -> the newest term that its agent accepted
        self._removed: dict[str, int] = {}  # node -> the index of its removal
        self._last_event = 0
        self._ended: dict[str, int] = {}  # deploy -> the index of its terminal event
        self._deploy_baselines: dict[str, tuple[float, dict[str, tuple[str, int]]]] = {}
        self.starts: Counter[str] = Counter()
        self.last_fault_s: dict[
            str, float
        ] = {}  # node or allocation -> the time of its last injected fault
        self.outcomes: Counter[str] = Counter()
        self.concurrent_deploys: Counter[int] = (
            Counter()
        )  # number of running deploys -> number of entries
        self.moves = 0
        self.runs = 0
        self.given_up_runs: set[str] = set()  # by a user

    # -- states ----------------------------------------------------------------------------

    def on_applied(self, name: str, before: State, after: State) -> None:
        """Check that a node's new state equals that of the other nodes, and check it fully the
        first time.
        """
        digest = hashlib.blake2b(encode_state_snapshot(after), digest_size=16).digest()
        if self._hashes.setdefault(after.index, digest) != digest:
            raise InvariantViolationError(
                f"{name}'s state at {after.index} is not that of the others"
            )
        if after.index > self.newest.index:
            self.newest = after
            self._check_atomic_commit(before, after)
            self._check_routes(after)
            self._check_events(before, after)
            self._check_moves(before, after)
            for removed_name in before.nodes.keys() - after.nodes.keys():
                self._removed[removed_name] = after.index

    def on_snapshot_loaded(self, name: str, state: State) -> None:
        """Check that a loaded snapshot equals a state that was applied."""
        digest = hashlib.blake2b(encode_state_snapshot(state), digest_size=16).digest()
        if self._hashes.get(state.index) != digest:
            raise InvariantViolationError(f"{name} loads a state at {state.index} that nobody had")

    def _check_atomic_commit(self, before: State, after: State) -> None:
        """Check that revisions change only at a commit, and then for all of the
        deploy's services.
        """
        committed = [
            d
            for d in after.deploys.values()
            if d.committed and not _has_deploy_flag(before, d.id, "committed")
        ]
        expected = {name: s.live for name, s in before.services.items() if s.live}
        for deploy in committed:
            if deploy.outcome != "running":
                raise InvariantViolationError(
                    f"{deploy.id} is committed while it is {deploy.outcome}"
                )
            for change in deploy.changes:
                if change.action == "remove":
                    expected.pop(change.service, None)
                elif change.action != "unchanged":
                    expected[change.service] = change.to_revision
                    if (
                        deploy.origin.kind != "watch"
                    ):  # a watch revert leaves its vacant slots to healing
                        self._check_slots_healthy(after, deploy, change.service, len(change.slots))
        live = {name: s.live for name, s in after.services.items() if s.live}
        if live != expected:
            raise InvariantViolationError(
                f"at {after.index} the live revisions are {live}, not {expected}: "
                f"{[d.id for d in committed] or 'nothing'} was committed"
            )
        for alloc in after.allocations.values():
            if alloc.live and alloc.service not in live:
                raise InvariantViolationError(
                    f"{alloc.id} is live at {after.index}, its service is not"
                )

    def _check_slots_healthy(
        self, state: State, deploy: Deploy, service: str, replicas: int
    ) -> None:
        live_allocs = [a for a in state.active_allocs_of_service(service) if a.live]
        if sorted(a.slot for a in live_allocs) != list(range(replicas)):
            raise InvariantViolationError(
                f"{deploy.id} commits {service} with slots "
                f"{[a.slot for a in live_allocs]} of {replicas}"
            )
        for alloc in live_allocs:
            if alloc.deploy == deploy.id and not (
                alloc.status == "healthy" and (alloc.id, alloc.restarts) in self._healthy
            ):
                raise InvariantViolationError(
                    f"{deploy.id} commits {alloc.id}, which was never healthy"
                )

    def _check_routes(self, state: State) -> None:
        by_holder_address: dict[str, AllocOrRun] = {}
        for holder in (*state.active_allocs_and_runs(), *state.unknown_containers()):
            if holder.node not in state.nodes:
                continue  # an unknown run of a removed node
            other = by_holder_address.setdefault(holder.address, holder)
            if other is not holder:
                raise InvariantViolationError(f"{holder.id} and {other.id} share {holder.address}")
        by_address = {
            (alloc.address, alloc.port): alloc
            for alloc in state.allocations.values()
            if not alloc.is_gone
        }
        for service, ip, port in serving_endpoints(build_edge_routing_table(state)):
            alloc = by_address[ip, port]
            first = not state.services[service].live
            if alloc.is_unknown:
                self._check_serves_current_data(state, alloc)
            elif alloc.linger_phase and alloc.service == service:
                _check_is_only_last_resort(state, alloc)
            elif not (alloc.live or alloc.is_routed_early or first) or alloc.service != service:
                raise InvariantViolationError(
                    f"{service} is routed to {alloc.id}, which is not live"
                )
            if (alloc.id, alloc.restarts) not in self._healthy:
                raise InvariantViolationError(
                    f"{service} is routed to {alloc.id}, which was never healthy"
                )

    def _check_serves_current_data(self, state: State, alloc: Allocation) -> None:
        """Check that a routed container on a down node is its service's only one, and mounts the
        directories that the log names.
        """
        container = self._world.all_nodes[alloc.node].containers.by_alloc.get(alloc.id)
        mounts = container.request.mounts if container else ()
        if (
            any(state.active_allocs_of_service(alloc.service))
            or (container is not None and container.request.leased)
            or any(state.volumes[mount.name].folder != mount.folder for mount in mounts)
        ):
            raise InvariantViolationError(f"{alloc.id} is routed, though it was superseded")

    def _check_events(self, before: State, after: State) -> None:
        """Check that event indexes match their entry and increase, and that each deploy
        ends once.
        """
        for event in _new_events(before, after):
            if event.index != after.index or event.index <= self._last_event:
                raise InvariantViolationError(
                    f"event {event.index} at {after.index}, after {self._last_event}"
                )
            self._last_event = event.index
        for name, deploy in after.deploys.items():
            if name not in self._deploy_baselines:
                for baseline in (
                    self._deploy_baselines.values()
                ):  # from now on the new deploy may change its own services
                    for alloc in [
                        item
                        for item in baseline[1]
                        if item in after.allocations
                        and deploy.find_service_change(after.allocations[item].service)
                    ]:
                        del baseline[1][alloc]
                self._deploy_baselines[name] = (self._world.now_s, self._unaffected_allocs(after))
            if deploy.is_finished and name not in self._ended:
                self._ended[name] = after.index
                self.outcomes[deploy.outcome] += 1
                self._check_unaffected_allocs(after, deploy)
                if deploy.reverts in after.deploys:
                    self._world.traffic.check_rollback(after.deploys[deploy.reverts])
            stream = after.deploy_events.get(name, ())
            terminal = [e.index for e in stream if e.kind != "progress"]
            if terminal != ([self._ended[name]] if deploy.is_finished else []):
                raise InvariantViolationError(f"{name} is {deploy.outcome} with ends at {terminal}")
        self._check_concurrent_deploys(after)

    def _check_concurrent_deploys(self, state: State) -> None:
        """Check that running deploys share no resource, by admission's own definition."""
        running = [d for d in state.deploys.values() if not d.is_finished]
        if running != list(state.running_deploys()):
            raise InvariantViolationError(
                f"{[d.id for d in running]} run at {state.index}, and the state says "
                f"{[d.id for d in state.running_deploys()]}"
            )
        self.concurrent_deploys[len(running)] += 1
        for item, other in combinations(running, 2):
            if shared := running_deploy_resource_claims(item, state).first_conflict(
                running_deploy_resource_claims(other, state)
            ):
                raise InvariantViolationError(
                    f"{item.id} and {other.id} both have {shared} at {state.index}"
                )

    def _check_moves(self, before: State, after: State) -> None:
        """Check that a drain retires an allocation only after its successor is healthy and known to
        the edges.
        """
        for event in _new_events(before, after):
            note = event.data
            if not isinstance(note, ClusterEventData) or note.kind != "moved":
                continue
            old_alloc = before.allocations[note.subject]
            if old_alloc.status != "healthy":
                continue
            successors = [
                a
                for a in after.allocations.values()
                if (a.service, a.slot, a.live) == (old_alloc.service, old_alloc.slot, True)
                and (a.id, a.restarts) in self._healthy
                and a.status == "healthy"
            ]
            if not successors:
                raise InvariantViolationError(
                    f"{old_alloc.id} moves at {after.index}, and nothing takes its place"
                )
            self.moves += 1
            self._check_edges_know_successor(old_alloc, successors[0])

    def _check_edges_know_successor(self, old_alloc: Allocation, successor: Allocation) -> None:
        if successor.port is None:
            return
        for node in self._world.present:
            if self._world.now_s - self.last_fault_s.get(node.name, 0.0) < FAULT_RECOVERY_S:
                continue
            record = self.newest.nodes.get(node.name)
            if record is None or record.status == "down":  # it is still joining
                continue
            if successor.address not in {ip for _, ip, _ in serving_endpoints(node.edge)}:
                raise InvariantViolationError(
                    f"{old_alloc.id} moves, and the edge of {node.name} does not know of "
                    f"{successor.id}"
                )

    def _unaffected_allocs(self, state: State) -> dict[str, tuple[str, int]]:
        """Return the node and start count of each healthy allocation that no running deploy
        changes.
        """
        changed = {
            c.service
            for item in state.running_deploys()
            for c in item.changes
            if c.action != "unchanged"
        }
        return {
            a.id: (a.node, self.starts[a.id])
            for a in state.allocations.values()
            if a.live and a.service not in changed and a.status == "healthy"
        }

    def _check_unaffected_allocs(self, state: State, deploy: Deploy) -> None:
        started_s, unaffected = self._deploy_baselines[deploy.id]
        for alloc, (node, starts) in unaffected.items():
            if (
                max(self.last_fault_s.get(node, 0.0), self.last_fault_s.get(alloc, 0.0))
                > started_s - FAULT_RECOVERY_S
            ):
                continue
            current = state.allocations.get(alloc)
            if current is None or current.status in ENDED_STATUSES or self.starts[alloc] != starts:
                became = current.status if current else "forgotten"
                raise InvariantViolationError(
                    f"{deploy.id} touched {alloc}, which it does not change: "
                    f"{became}, {self.starts[alloc]} starts"
                )

    # -- requests and containers -------------------------------------------------------------------

    def on_agent_request(self, node: SimClusterNode, term: int, *, closing: bool = False) -> None:
        """Check that an agent never accepts an older term after a newer one, even across restarts.
        `closing` means that the leader has already closed the session, so it has no effect.
        """
        newest = self._term_of.get(node.name, 0)
        process, removed = node.process, self._removed.get(node.name, 0)
        if (
            not closing
            and process is not None
            and removed
            and process.ledger.state.index >= removed
        ):
            self._fail(f"{node.name} obeys though it knows that it was removed")
        if term < newest:
            self._fail(f"{node.name} obeys term {term} after term {newest}")
        self._term_of[node.name] = term

    def on_container_start(
        self, node: str, request: StartRequest, previous: SimulatedContainer | None
    ) -> None:
        """Check that a starting container is assigned to the node in the log and is not already
        running.
        """
        if request.once:
            self._check_run_start(node, request)
            return
        alloc = self.newest.allocations.get(request.alloc)
        if alloc is None or alloc.node != node:
            self._fail(f"{node} starts {request.alloc}, which is not its own")
        if request.restarts > alloc.restarts:
            self._fail(f"{node} starts {request.alloc} for the {request.restarts}th time")
        if (
            previous is not None
            and previous.exit_status is None
            and previous.request.restarts >= request.restarts
        ):
            self._fail(f"{node} starts {request.alloc} while it runs")
        self._check_start_order(alloc)
        self._check_exclusive(node, request)
        self._check_single_version(alloc)
        self._check_mounts(node, request)
        self.starts[request.alloc] += 1

    def on_local_container_start(self, node: str, request: StartRequest) -> None:
        """Check a start without a leader, which the log may have overtaken (see
        `leaderless_invariants.py`).
        """
        if request.once:
            self._check_run_start(node, request)
        self._check_exclusive(node, request)
        self.starts[request.alloc] += 1

    def _check_run_start(self, node: str, request: StartRequest) -> None:
        """Check that a run starts only once, despite leader changes and machine faults."""
        run = self.newest.runs.get(request.alloc)
        if run is None or run.node != node:
            self._fail(f"{node} starts the run {request.alloc}, which is not its own")
        if self.starts[request.alloc]:
            self._fail(f"{node} starts the run {request.alloc} again")
        self._check_no_overlapping_run(node, run)
        self.starts[request.alloc] += 1
        self.runs += 1
        if run.deploy:
            twice = [
                item.id
                for item in self.newest.runs.values()
                if (item.deploy, item.name) == (run.deploy, run.name) and self.starts[item.id]
            ]
            if len(twice) > 1:
                self._fail(f"{run.deploy} runs {run.name} as {twice}")

    def _check_no_overlapping_run(self, node: str, run: TaskRun) -> None:
        """Check that the run was not given up, and that no machine runs a task that must not
        overlap, whatever the log believes.
        """
        if run.status == "lost":
            self._fail(f"{node} starts the run {run.id}, which was given up")
        spec = self.newest.task_specs.get(run.spec_hash)
        if not (run.deploy or (run.due_ms and spec is not None and spec.overlap != "allow")):
            return
        for machine in self._world.all_nodes.values():
            if machine.process is None or machine.frozen:
                continue  # the log process, which then enforces timeouts, is not simulated
            for name, other in machine.containers.by_alloc.items():
                record = self.newest.runs.get(name)
                if (
                    other.exit_status is None
                    and other.request.service == run.name
                    and name not in self.given_up_runs
                    and (record is None or record.status == "lost")
                ):
                    self._fail(
                        f"{node} starts the run {run.id} while {name} runs on {machine.name}"
                    )

    def _check_exclusive(self, node: str, request: StartRequest) -> None:
        """Check that no other container of an exclusive service runs on any machine.

        Unless it is a singleton, a node that is cut off may restart a copy that the log has given
        up, on its own old copy of any volume.
        """
        if not request.alone:
            return
        is_stale_copy = self._world.leaderless_invariants.is_stale_copy
        for machine in self._world.all_nodes.values():
            for name, other in machine.containers.by_alloc.items():
                if machine.name != node and (
                    is_stale_copy(request) or is_stale_copy(other.request)
                ):
                    continue
                if (
                    other.exit_status is None
                    and other.request.service == request.service
                    and (name, machine.name) != (request.alloc, node)
                ):
                    self._fail(f"{node} starts {request.alloc} while {name} runs on {machine.name}")

    def _check_single_version(self, alloc: Allocation) -> None:
        """Check that a recreate starts only after the old containers are gone, except those on a
        lost node.
        """
        deploy = self.newest.deploys.get(alloc.deploy)
        change = deploy.find_service_change(alloc.service) if deploy else None
        if alloc.live or deploy is None or change is None or change.strategy != "recreate":
            return
        if deploy.outcome == "deployed":  # a restart of a replica that has just been retired
            return
        for machine in self._world.all_nodes.values():
            for name, other in machine.containers.by_alloc.items():
                old = self.newest.allocations.get(name)
                if (
                    other.exit_status is None
                    and other.request.service == alloc.service
                    and old is not None
                    and old.deploy != alloc.deploy
                    and old.status != "lost"
                ):
                    self._fail(f"{alloc.id} starts while {name} runs, which it replaces")

    def _check_mounts(self, node: str, request: StartRequest) -> None:
        """Check that a container mounts the volume directory that the log names, not an
        older copy.

        A start that is under way cannot be recalled. If the leader has given up on it, it may still
        create its own empty directory, while the volume is placed elsewhere.
        """
        alloc = self.newest.allocations.get(request.alloc)
        has_failed = alloc is not None and alloc.status == "failed"
        for mount in request.mounts:
            if mount.new and has_failed:
                continue
            record = self.newest.volumes.get(mount.name)
            if mount.folder and (
                record is None or (record.node, record.folder) != (node, mount.folder)
            ):
                self._fail(f"{node} starts {request.alloc} on {mount.folder}, which is a copy")
            if (
                mount.folder
                and not mount.new
                and mount.folder not in self._world.all_nodes[node].volumes
            ):
                self._fail(f"{node} starts {request.alloc} without its data, {mount.folder}")

    def on_volume_copy(self, node: SimClusterNode, directory: str) -> None:
        """Check that no container writes to a volume while it is copied."""
        for name in node.containers.writers(directory):
            self._fail(f"{node.name} sends {directory} while {name} writes to it")

    def _check_start_order(self, alloc: Allocation) -> None:
        """Check that a deploy starts a container only after its dependencies and `before` tasks
        have succeeded.
        """
        deploy = self.newest.deploys.get(alloc.deploy)
        spec = self.newest.spec_of_alloc(alloc)
        if alloc.live or spec is None or deploy is None or deploy.outcome != "running":
            return
        for task in deploy.tasks:
            done = any(
                run.has_succeeded
                for run in self.newest.runs.values()
                if (run.deploy, run.name) == (deploy.id, task.task)
            )
            if (
                task.run == "before"
                and not done
                and alloc.service not in self._task_dependencies(deploy)
            ):
                self._fail(f"{alloc.id} starts before the task {task.task} has ended well")
        for needed in spec.depends_on:
            change = deploy.find_service_change(needed)
            new = change is not None and any(not slot.keep for slot in change.slots)
            if new and needed not in deploy.healthy:
                self._fail(f"{alloc.id} starts before {needed}, on which it depends")

    def _task_dependencies(self, deploy: Deploy) -> set[str]:
        """Return the services that the deploy's tasks depend on, transitively."""
        specs = {c.service: self.newest.specs[c.spec_hash] for c in deploy.changes if c.spec_hash}
        first: set[str] = set()
        waiting = [
            name
            for task in deploy.tasks
            if task.spec_hash
            for name in self.newest.task_specs[task.spec_hash].depends_on
        ]
        while waiting:
            name = waiting.pop()
            if name not in first:
                first.add(name)
                waiting += specs[name].depends_on if name in specs else ()
        return first

    def on_session_accepted(
        self, node: SimClusterNode, leader: str, term: int, *, closing: bool
    ) -> None:
        """Check that an agent accepts no session from a stale or removed leader."""
        process = node.process
        nodes = process.ledger.state.nodes if process is not None else {}
        if nodes and leader not in nodes:
            self._fail(f"{node.name} obeys {leader}, which it knows to be no node")
        self.on_agent_request(node, term, closing=closing)

    def on_container_stop(
        self, node: str, alloc_id: str, container: SimulatedContainer | None
    ) -> None:
        """Check that a node stops only containers that the log no longer wants."""
        alloc = self.newest.find_alloc_or_run(alloc_id)
        if (
            container is None
            or alloc is None
            or alloc.status in ENDED_STATUSES
            or alloc.status == "stopping"
        ):
            return
        if container.request.leased:  # its lease expired
            self.record_fault(alloc_id)
            return
        if alloc.node == node:
            self._fail(f"{node} stops {alloc_id}, which is {alloc.status} and wanted")

    def _fail(self, message: str) -> NoReturn:
        """Record the violation in the simulation before raising it, because the node's code may
        catch the exception.
        """
        self._world.fail(message)
        raise InvariantViolationError(message)

    def on_probe_passed(self, alloc: str, restarts: int) -> None:
        """Record that an allocation passed a health probe."""
        self._healthy.add((alloc, restarts))

    def record_fault(self, *names: str) -> None:
        """Record that a fault affects these nodes or allocations now."""
        for name in names:
            self.last_fault_s[name] = self._world.now_s


def serving_endpoints(table: EdgeRoutingTable) -> Iterable[tuple[str, str, int]]:
    """Yield the service, address and port of each endpoint that accepts new requests."""
    for cluster in table.clusters:
        for endpoint in cluster.endpoints:
            if not endpoint.draining:
                yield cluster.service, endpoint.ip, endpoint.port


def _has_deploy_flag(state: State, deploy: str, flag: str) -> bool:
    record = state.deploys.get(deploy)
    return record is not None and bool(getattr(record, flag))


def _new_events(before: State, after: State) -> list[Event]:
    last = before.events[-1][-1].index if before.events else 0
    return list(after.events_after(last))


def _check_is_only_last_resort(state: State, alloc: Allocation) -> None:
    others = state.active_allocs_of_service(alloc.service)
    has_healthy = any(other.live and other.status == "healthy" for other in others)
    if has_healthy or alloc.revision != state.services[alloc.service].live:
        raise InvariantViolationError(f"{alloc.service} is routed to {alloc.id}, which is replaced")
