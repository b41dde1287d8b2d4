"""Check that a cluster's cost grows no faster than its work: `python -m tests.sim.scale.growth`.

It simulates 5 and 20 nodes, each with 50 allocations, and fails if the messages, bytes or executed
lines of a phase have grown by more than their limit. Processor time is too noisy for such a limit,
and is only printed. It takes about 80 s of processor time; CI compares 3 and 9 nodes.

Every deploy submits the whole manifest, as a git push does. Messages and bytes are the totals
between all nodes. The leader's time includes ticking Raft every 10 ms, which an idle real node does
not do.

The simulation runs the real Raft, state machine, planner, agent sessions and supervisors, and the
leader's loops for deploys, healing, draining and membership. A message takes 10 ms, and nothing
fails. It does not include:

- TLS, gRPC, TCP, disk writes, and Python's garbage collection;
- containerd, Envoy, DNS, WireGuard, and the pings between nodes;
- the lists of busy addresses, disk usage and tunnel keys in heartbeats;
- parsing the manifest, the API, the web UI, and the loops for git, images, certificates, backups
  and alarms;
- the effect of processor time on timeouts: simulated time stands still while a node computes.
"""

from __future__ import annotations

import argparse
import gc
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from reconciler.fsm.codec import encode_state_snapshot
from reconciler.fsm.events import DeployWarningEvent
from reconciler.language.spec import HealthCheckSpec, Route, ServiceSpec
from reconciler.raft import pysyncobj_adapter
from tests.sim.scale.cluster import LargeSimCluster
from tests.sim.scale.meter import CostMeter
from tests.sim.whole.run import fail_on_logged_errors

SMALL_NODES, LARGE_NODES = 5, 20
"""The smallest cluster with five voters, and the largest that is supported."""
ALLOCATIONS_PER_NODE = 50
REPLICAS = 5
SETTLE_S = 0.5
"""The simulated time after a deploy that still counts towards its cost."""
FIRST_DEPLOY, UPDATE_ONE, IDLE_SECOND, UPDATE_ALL, DRAIN = (
    "first deploy",
    "update of one service",
    "idle second",
    "update of all services",
    "drain of one node",
)
COSTS = ("messages", "bytes", "leader", "apply", "edge")
"""`leader` is the work of the leader's loops and Raft. Every node, the leader too, also does the
work of `apply` (computing the state) and `edge` (computing routes and names).
"""
GROWTH_TOLERANCE = 1.4
"""How much faster than the work a cost may grow."""


@dataclass
class ClusterCosts:
    """The cost of each phase at one cluster size, and the largest values that limits apply to."""

    nodes: int
    allocations: int
    phases: dict[str, dict[str, float]] = field(default_factory=dict)
    largest_entry_bytes: int = 0
    snapshot_bytes: int = 0


def make_services(count: int, version: int) -> list[ServiceSpec]:
    """Return `count` services, each with an image, a route and a health check of its own."""
    return [
        ServiceSpec(
            name=f"app-{number:04d}",
            image=f"registry.example.com/app-{number:04d}:v{version}",
            replicas=REPLICAS,
            port=80,
            health=HealthCheckSpec(kind="command", command=("check",)),
            routes=(Route(host=f"app-{number:04d}.example.com"),),
        )
        for number in range(count)
    ]


@contextmanager
def formed_cluster(nodes: int, meter: CostMeter) -> Iterator[LargeSimCluster]:
    """Provide a simulated cluster without services. Any logged error fails the simulation."""
    with fail_on_logged_errors() as worlds, tempfile.TemporaryDirectory() as directory:
        world = LargeSimCluster(nodes, Path(directory), meter)
        worlds.append(world)
        try:
            world.form()
            yield world
        finally:
            world.close()
            pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def deploy_and_verify(world: LargeSimCluster, specs: list[ServiceSpec]) -> None:
    """Deploy without a warning, and check that the nodes then run exactly these services."""
    deploy = world.deploy(specs)
    assert deploy.outcome == "deployed", deploy.failure
    events = world.state.deploy_events[deploy.id]
    warnings = [event.data for event in events if isinstance(event.data, DeployWarningEvent)]
    assert not warnings, warnings[:3]
    world.run_for(SETTLE_S)
    running = Counter(
        container.request.image
        for node in world.machines
        for container in node.runtime.by_alloc.values()
    )
    assert running == {spec.image: spec.replicas for spec in specs}


def measure_costs(
    nodes: int, allocations: int, *, count_lines: bool = False, quick: bool = False
) -> ClusterCosts:
    """Simulate all phases at one size. `quick` shortens the idle phase and omits the drain."""
    idle_s = 1.0 if quick else 10.0
    meter, costs = CostMeter(count_lines=count_lines), ClusterCosts(nodes, allocations)
    first, second = (make_services(allocations // REPLICAS, version) for version in (1, 2))

    @contextmanager
    def phase(name: str, divisor: float = 1.0) -> Iterator[None]:
        meter.totals.clear()
        yield
        meter.totals["leader"] -= meter.totals["apply"]
        costs.phases[name] = {cost: meter.totals[cost] / divisor for cost in COSTS}

    with formed_cluster(nodes, meter) as world:
        with phase(FIRST_DEPLOY):
            deploy_and_verify(world, first)
        with phase(UPDATE_ONE):  # the whole manifest is submitted, as with a git push
            deploy_and_verify(world, [replace(first[0], image=f"{first[0].image}.1"), *first[1:]])
        with phase(IDLE_SECOND, idle_s):
            world.run_for(idle_s)
        with phase(UPDATE_ALL):
            deploy_and_verify(world, second)
        if not quick:
            with phase(DRAIN):
                world.drain(world.machines[-1].name)
        costs.largest_entry_bytes = world.largest_entry_bytes
        costs.snapshot_bytes = len(encode_state_snapshot(world.state))
    return costs


def find_excessive_growth(small: ClusterCosts, large: ClusterCosts) -> list[str]:
    """Describe each cost that has grown more than the work, multiplied by GROWTH_TOLERANCE.

    The work grows with the cluster. The exception is the bytes of a deploy of all services: every
    node receives every log entry, so they grow with nodes times allocations.
    """
    factor = large.allocations / small.allocations
    problems = []
    for phase in small.phases:
        for cost in COSTS:
            is_replicated = cost == "bytes" and phase in (FIRST_DEPLOY, UPDATE_ALL)
            copies = (large.nodes - 1) / (small.nodes - 1) if is_replicated else 1.0
            limit = GROWTH_TOLERANCE * factor * copies
            before, after = small.phases[phase][cost], large.phases[phase][cost]
            if after > limit * before:
                problems.append(
                    f"{phase}: {cost} grew from {before:,.1f} to {after:,.1f}, which is more than "
                    f"{limit:.1f} times"
                )
    return problems


def _print_phase(phase: str, costs: dict[str, float]) -> None:
    print(
        f"  {phase:<24}{costs['messages']:>10,.0f}{costs['bytes'] / 1000:>12,.1f}"
        + "".join(f"{costs[cost]:>12,.1f}" for cost in ("leader", "apply", "edge")),
        flush=True,
    )


def _print_processor_times() -> None:
    """Simulate the large cluster without counting lines, and print the cost of each phase."""
    # A collection would scan the objects of all simulated nodes, and be charged to one of them.
    gc.disable()
    allocations = ALLOCATIONS_PER_NODE * LARGE_NODES
    print(
        f"{f'{LARGE_NODES} nodes, {allocations:,} allocations':<30}"
        f"{'messages':>8}{'kB':>10}{'leader ms':>12}{'apply ms':>12}{'edge ms':>12}",
        flush=True,
    )
    costs = measure_costs(LARGE_NODES, allocations)
    for phase, phase_costs in costs.phases.items():
        _print_phase(phase, phase_costs)
    print(
        f"  largest log entry: {costs.largest_entry_bytes // 1024} KiB; "
        f"snapshot: {costs.snapshot_bytes // 1024:,} KiB"
    )


def main() -> int:
    """Measure a small and a large simulated cluster, and fail if costs grow too fast."""
    argparse.ArgumentParser(
        prog="python -m tests.sim.scale.growth", description=main.__doc__
    ).parse_args()
    counted = []
    for nodes in (SMALL_NODES, LARGE_NODES):
        print(f"counting the executed lines with {nodes} nodes", flush=True)
        counted.append(measure_costs(nodes, ALLOCATIONS_PER_NODE * nodes, count_lines=True))
    _print_processor_times()
    problems = find_excessive_growth(*counted)
    print("\n".join(problems) or "every cost is within its limit")
    return 1 if problems else 0


if __name__ == "__main__":
    raise SystemExit(main())
