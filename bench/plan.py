"""Time the plan of the largest manifest on the largest supported cluster."""

from __future__ import annotations

import time

from bench.figures import Figure, rounds, run_benchmark
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Node, Revision, Service
from reconciler.language.spec import HealthCheckSpec, Route, ServiceSpec, spec_hash
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService
from reconciler.plan.placement import PlacementRequest, place_replicas

SERVICES, REPLICAS, NODES = 1_000, 2, 20
PLANNING = Figure(f"planning an update of {SERVICES:,} services on {NODES} nodes", "s")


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


def main() -> None:
    specs = make_specs(SERVICES, REPLICAS)
    state = build_deployed_state(specs, make_nodes(NODES))
    updated = [DesiredService(spec, f"sha256:{spec.name}-2") for spec in specs]
    for _ in rounds(budget_s=1):
        started_at = time.process_time()
        make_deploy_plan(updated, state)
        PLANNING.record(time.process_time() - started_at)


if __name__ == "__main__":
    run_benchmark(main)
