"""Time planning for up to 10,000 allocations on 1,000 nodes.

Run: python -m bench.plan [RUNS]. Prints medians, and for comparison a naive scheduler that scans
all nodes for each replica.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, compare_durations, publish
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Node, Revision, Service
from reconciler.language.spec import HealthCheckSpec, Route, ServiceSpec, spec_hash
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService, diff_services
from reconciler.plan.placement import PlacementRequest, place_replicas
from reconciler.plan.resource_reservations import nodes_by_image_digest, reservations_by_node


def make_nodes(count: int) -> list[Node]:
    return [
        Node(
            name=f"node-{n:04}",
            number=n,
            api="",
            agent="",
            cpu_milli=64_000,
            memory_bytes=256 * 10**9,
        )
        for n in range(count)
    ]


def make_specs(count: int, replicas: int) -> list[ServiceSpec]:
    return [
        ServiceSpec(
            name=f"s{n:04}",
            image=f"registry.example.com/s{n}:v1",
            port=8080,
            replicas=replicas,
            cpu_milli=100 + n % 7 * 50,
            memory_bytes=(100 + n % 5 * 50) * 10**6,
            health=HealthCheckSpec(kind="tcp"),
            routes=(Route(host=f"s{n}.example.com"),),
        )
        for n in range(count)
    ]


def make_demands(service_specs: list[ServiceSpec]) -> list[PlacementRequest]:
    return [
        PlacementRequest(s.name, s.cpu_milli, s.memory_bytes, s.replicas, f"sha256:{s.name}")
        for s in service_specs
    ]


def place_naively(
    demands: list[PlacementRequest], cluster_nodes: list[Node]
) -> dict[str, list[str]]:
    """Place replicas by scanning every node for each replica, as a baseline."""
    free = {n.name: (n.cpu_milli, n.memory_bytes) for n in cluster_nodes}
    total = dict(free)
    chosen: dict[str, list[str]] = {}
    for demand in demands:
        used: dict[str, int] = {}
        for _ in range(demand.replicas):
            fitting = [
                (used.get(name, 0), -min(cpu / total[name][0], memory / total[name][1]), name)
                for name, (cpu, memory) in free.items()
                if cpu >= demand.cpu_milli and memory >= demand.memory_bytes
            ]
            name = min(fitting)[2]
            cpu, memory = free[name]
            free[name] = (cpu - demand.cpu_milli, memory - demand.memory_bytes)
            used[name] = used.get(name, 0) + 1
            chosen.setdefault(demand.service, []).append(name)
    return chosen


def build_deployed_state(service_specs: list[ServiceSpec], cluster_nodes: list[Node]) -> State:
    """Return the state in which all the services are deployed and healthy."""
    placed = place_replicas(make_demands(service_specs), cluster_nodes, {}, {})
    services, stored, allocations = {}, {}, {}
    for spec in service_specs:
        key = spec_hash(spec)
        stored[key] = spec
        revision = Revision(number=1, spec_hash=key, digest=f"sha256:{spec.name}")
        services[spec.name] = Service(
            name=spec.name, vip="", live=1, revisions=(revision,), last_revision=1
        )
        for number, slot in enumerate(placed.slots[spec.name]):
            alloc = Allocation(
                id=f"{spec.name}-{number:06}",
                service=spec.name,
                revision=1,
                slot=number,
                node=slot.node,
                address="",
                deploy="d-1",
                image=spec.image,
                digest=revision.digest,
                port=spec.port,
                cpu_milli=spec.cpu_milli,
                memory_bytes=spec.memory_bytes,
                status="healthy",
                live=True,
                started_ms=1,
            )
            allocations[alloc.id] = alloc
    return State(
        nodes={n.name: n for n in cluster_nodes},
        services=services,
        specs=stored,
        allocations=allocations,
    )


def median_s(work: Callable[[], object], runs: int) -> float:
    times = []
    for _ in range(runs):
        started_at = time.perf_counter()
        work()
        times.append(time.perf_counter() - started_at)
    return statistics.median(times)


def benchmark_planning(
    title: str, services: int, replicas: int, node_count: int, runs: int
) -> Figure:
    cluster_nodes, service_specs = make_nodes(node_count), make_specs(services, replicas)
    demands = make_demands(service_specs)
    count = services * replicas
    heap_s = median_s(lambda: place_replicas(demands, cluster_nodes, {}, {}), runs)
    naive_s = (
        median_s(lambda: place_naively(demands[: max(1, services // 20)], cluster_nodes), 1) * 20
    )
    state = build_deployed_state(service_specs, cluster_nodes)
    desired = [DesiredService(spec, f"sha256:{spec.name}") for spec in service_specs]
    diff_s = median_s(lambda: diff_services(desired, state), runs)
    full_cluster_s = median_s(
        lambda: place_replicas(
            demands, cluster_nodes, reservations_by_node(state), nodes_by_image_digest(state)
        ),
        runs,
    )
    updated = [DesiredService(spec, f"sha256:{spec.name}-2") for spec in service_specs]
    plan_s = median_s(lambda: make_deploy_plan(updated, state), runs)
    print(f"{title}: {count} allocations")
    print(
        f"  place, empty cluster     {heap_s * 1000:8.1f} ms   "
        f"{heap_s / count * 100_000:6.2f} ms per 100"
    )
    print(
        f"  place, full beside old   {full_cluster_s * 1000:8.1f} ms   "
        f"{full_cluster_s / count * 100_000:6.2f} ms per 100"
    )
    print(f"  sort all (from a 20th)   {naive_s * 1000:8.1f} ms   {naive_s / heap_s:6.0f} times")
    print(f"  diff, nothing changed    {diff_s * 1000:8.1f} ms")
    print(
        f"  plan, every tag moved    {plan_s * 1000:8.1f} ms   "
        f"{plan_s / count * 100_000:6.2f} ms per 100"
    )
    return compare_durations(
        f"placing {count:,} replicas on {node_count:,} nodes",
        [heap_s],
        "scanning every node for each replica",
        [naive_s],
    )


def main() -> None:
    runs = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    small = benchmark_planning("1,000 services on 100 nodes", 1000, 2, 100, runs)
    large = benchmark_planning("1,000 services of 10 on 1,000 nodes", 1000, 10, 1000, runs)
    benchmark_planning("10,000 services of 1 on 1,000 nodes", 10_000, 1, 1000, 1)
    publish(small)
    publish(large)


if __name__ == "__main__":
    treat_termination_as_interrupt()
    main()
