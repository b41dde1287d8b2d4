"""Random machine faults, injected one at a time, and recovery from them."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from tests.sim.whole.world import SimCluster, SimClusterNode


@dataclass
class FaultInjector:
    """A source of faults, one about every `interval_s`. `recovery_rate` is the probability that
    each failed node recovers at that point.

    `step` finds each fault's method by its name.
    """

    world: SimCluster
    interval_s: float
    recovery_rate: float
    counts: Counter[str] = field(default_factory=Counter)
    _next_s: float = 1_005.0  # after the cluster has bootstrapped

    def step(self) -> None:
        """Inject a fault if one is due."""
        if self.world.now_s < self._next_s:
            return
        rng = self.world.rng
        self._next_s = self.world.now_s + rng.uniform(0.2, 1.8) * self.interval_s
        nodes = self.world.present
        leading = [n for n in nodes if n.leads]
        kind = rng.choices(
            (
                "power",
                "kill",
                "bounce",
                "part",
                "one_way",
                "alone",
                "pause",
                "stall",
                "disk",
                "wipe",
                "clock",
                "blackout",
                "exits",
                "ill",
                "faulty",
                "mend",
            ),
            (3, 3, 4, 2, 3, 2, 5, 3, 1, 1, 2, 0.5, 4, 2, 3, 6),
        )[0]
        leader_share = 0.8 if kind == "stall" else 0.4
        node = rng.choice(leading if leading and rng.random() < leader_share else nodes)
        self.counts[kind] += 1
        self.world.note(f"{kind} {node.name}")
        getattr(self, f"_{kind}")(node)
        self._recover_some(nodes)

    def _recover_some(self, nodes: list[SimClusterNode]) -> None:
        rng = self.world.rng
        if rng.random() < 0.5 * self.recovery_rate:
            self._mend(nodes[0])
        for node in nodes:
            if node.disk.faulty and rng.random() < self.recovery_rate:
                node.disk.repair()
            if node.process is None and rng.random() < self.recovery_rate:
                self.world.restart(node)

    def _power(self, node: SimClusterNode) -> None:
        self.world.cluster_invariants.record_fault(node.name)
        self.world.crash(node)

    def _kill(self, node: SimClusterNode) -> None:
        self.world.cluster_invariants.record_fault(node.name)
        self.world.kill(node)

    def _bounce(self, node: SimClusterNode) -> None:
        """Kill the node's process and restart it before other nodes notice."""
        self._kill(node)
        self.world.restart(node)

    def _part(self, node: SimClusterNode) -> None:
        """Partition the node from a random node, in both directions."""
        other = self.world.rng.choice(self.world.present)
        self._cut([(node.name, other.name), (other.name, node.name)])

    def _one_way(self, node: SimClusterNode) -> None:
        other = self.world.rng.choice(self.world.present)
        directions = [(node.name, other.name), (other.name, node.name)]
        self._cut([self.world.rng.choice(directions)])

    def _alone(self, node: SimClusterNode) -> None:
        """Isolate the node from all others."""
        others = [each.name for each in self.world.present if each is not node]
        self._cut(
            [direction for name in others for direction in ((node.name, name), (name, node.name))]
        )

    def _cut(self, directions: list[tuple[str, str]]) -> None:
        """Block all traffic in these directions or, like a filtered port, only Raft or only agent
        traffic.
        """
        scope = self.world.rng.choices(("all", "log", "agents"), (4, 1, 1))[0]
        for source, target in directions:
            if source != target and scope != "agents":
                self.world.cut(source, target)
            if source != target and scope != "log":
                self.world.streams.cut.add((source, target))

    def _pause(self, node: SimClusterNode) -> None:
        """Freeze the process, which later resumes with its buffered requests. Its Raft thread may
        resume last.
        """
        self.world.cluster_invariants.record_fault(node.name)
        rng = self.world.rng
        max_pause_s = rng.choice((0.5, 3.0, 3.0, 20.0))
        node.freeze(rng.uniform(0.1, max_pause_s), rng.choice((0.0, 0.0, 0.05, 1.0, 8.0)))

    def _stall(self, node: SimClusterNode) -> None:
        """Stall the Raft thread, as in a slow sync, while the rest of the process runs."""
        self.world.cluster_invariants.record_fault(node.name)
        node.paused_until_s = self.world.now_s + self.world.rng.uniform(0.5, 12.0)

    def _disk(self, node: SimClusterNode) -> None:
        match self.world.rng.randrange(3):
            case 0:
                node.disk.full = True
            case 1:
                node.disk.broken = True
            case _:
                node.disk.failure_rate = self.world.rng.choice((0.02, 0.2))

    def _wipe(self, node: SimClusterNode) -> None:
        """Replace the node's disk with an empty one: one at a time, and only with three or five
        voters.
        """
        members = self.world.invariants.members
        voters = members.voters if members else self.world.founding
        if len(voters) > 2 and self.world.is_membership_settled:
            self.world.cluster_invariants.record_fault(node.name)
            self.world.wipe(node)

    def _clock(self, node: SimClusterNode) -> None:
        node.wall_offset_ms += round(
            self.world.rng.choice((200, 2_000, 30_000)) * self.world.rng.uniform(-1.0, 1.0)
        )

    def _blackout(self, _node: SimClusterNode) -> None:
        for node in self.world.present:
            self._power(node)

    def _exits(self, node: SimClusterNode) -> None:
        running = [a for a, c in sorted(node.containers.by_alloc.items()) if c.exit_status is None]
        if running:
            alloc = self.world.rng.choice(running)
            self.world.cluster_invariants.record_fault(alloc)
            node.containers.by_alloc[alloc].mark_exited(
                ContainerExit(137, oom=self.world.rng.random() < 0.3)
            )

    def _ill(self, node: SimClusterNode) -> None:
        """Make some of the node's containers fail their probes for a while."""
        for alloc, container in sorted(node.containers.by_alloc.items()):
            if self.world.rng.random() < 0.5:
                self.world.cluster_invariants.record_fault(alloc)
                container.serves_at_s = max(
                    container.serves_at_s,
                    self.world.now_s + self.world.rng.uniform(0.5, 8.0),
                )

    def _faulty(self, node: SimClusterNode) -> None:
        """Make most of the node's containerd calls fail for a while."""
        self.world.cluster_invariants.record_fault(node.name)
        node.containers.faulty_until_s = self.world.now_s + self.world.rng.uniform(0.5, 8.0)

    def _mend(self, _node: SimClusterNode) -> None:
        """Heal all partitions."""
        self.world.network.cut.clear()
        self.world.streams.cut.clear()
