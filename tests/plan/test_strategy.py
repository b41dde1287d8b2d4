"""The choice of rollout strategy, its stated reason, and capacity at every step."""

from __future__ import annotations

import random

import pytest

from reconciler.fsm.state_records import ServiceChange
from reconciler.language.spec import ServiceSpec, Volume
from reconciler.plan.deploy_plan import InsufficientCapacityError, make_deploy_plan
from tests.plan.cluster import (
    DesiredService,
    PlanningCluster,
    fake_digest,
    make_routes,
    make_service,
    make_three_node_cluster,
)


def planned_strategies(
    cluster: PlanningCluster, *specs: ServiceSpec, strategy: str | None = None
) -> dict[str, str]:
    desired_services = [DesiredService(spec, fake_digest(spec)) for spec in specs]
    plan = make_deploy_plan(desired_services, cluster.state, strategy=strategy)
    return {
        service_plan.name: f"{service_plan.strategy}: {service_plan.reason}"
        for service_plan in plan.view.services
    }


def test_auto_uses_surge_if_old_and_new_fit_and_rolling_otherwise():
    cluster = make_three_node_cluster()
    web = make_service("web", replicas=3, cpu_milli=1000)
    cluster.deploy(web)
    assert planned_strategies(cluster, make_service("web", replicas=3, cpu_milli=1000, user="new"))[
        "web"
    ] == ("surge: there is capacity to run the new containers alongside the old ones")
    cluster.deploy(make_service("other", replicas=3, cpu_milli=2200))
    cluster.deploy(make_service("small", cpu_milli=700))
    with pytest.raises(InsufficientCapacityError, match="web do not fit"):
        cluster.plan(make_service("web", replicas=3, cpu_milli=1000, user="new"))
    assert planned_strategies(cluster, make_service("web", replicas=3, cpu_milli=800, user="new"))[
        "web"
    ] == ("rolling: there is not enough capacity to start all new containers at once: 1 at a time")


def test_volume_or_singleton_forces_recreate():
    cluster = make_three_node_cluster()
    volumes = (Volume(name="data", path="/data"),)
    cluster.deploy(make_service("db", volumes=volumes), make_service("clock", singleton=True))
    strategies = planned_strategies(
        cluster,
        make_service("db", volumes=volumes, user="new"),
        make_service("clock", singleton=True, user="new"),
        strategy="surge",
    )
    assert strategies == {
        "clock": "recreate: it is a singleton: the old container stops before the new one starts",
        "db": "recreate: it has a persistent volume: the old container stops before the new one "
        "starts",
    }


def test_recreate_needs_capacity_only_for_new_containers():
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, cpu_milli=1000)
    cluster.deploy(make_service("web", cpu_milli=600))
    with pytest.raises(InsufficientCapacityError) as raised:
        cluster.plan(make_service("web", cpu_milli=600, user="new"))
    assert "--strategy recreate to stop the old ones first" in raised.value.hint
    new = make_service("web", cpu_milli=1000, user="new", strategy="recreate")
    assert planned_strategies(cluster, new)["web"].startswith("recreate: as requested")
    with pytest.raises(InsufficientCapacityError):
        cluster.plan(make_service("web", cpu_milli=1001, user="new", strategy="recreate"))


def test_scaling_or_route_change_stops_no_container():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", strategy="recreate"))
    (change,) = cluster.plan(
        make_service("web", strategy="recreate", replicas=2, routes=make_routes("x"))
    ).changes
    assert (change.strategy, change.batch) == ("surge", 0)


def test_per_node_service_gets_one_replica_per_node_or_names_full_node():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("agent", per_node=True))
    assert sorted(cluster.live_alloc_nodes("agent").values()) == ["node-1", "node-2", "node-3"]
    cluster.add_node("node-4", 4)
    (change,) = cluster.plan(make_service("agent", per_node=True, user="new")).changes
    assert sorted(slot.node for slot in change.slots) == ["node-1", "node-2", "node-3", "node-4"]
    cluster.add_node("node-5", 5, cpu_milli=50)
    with pytest.raises(
        InsufficientCapacityError, match=r"1 of 5 replicas of agent .* closest fit is node-5"
    ):
        cluster.plan(make_service("agent", per_node=True, user="new"))


@pytest.mark.parametrize("seed", range(30))
def test_no_node_is_overcommitted_at_any_rollout_step(seed: int) -> None:
    """Services roll out concurrently, so every combination of their steps must fit."""
    rng = random.Random(seed)
    cluster = PlanningCluster()
    for number in range(1, rng.randrange(2, 5)):
        cluster.add_node(f"node-{number}", number, cpu_milli=1000)
    names = ("a", "b", "c")
    for _ in range(6):
        specs = [
            make_service(
                name,
                replicas=rng.randrange(1, 4),
                cpu_milli=rng.randrange(50, 400),
                max_parallel=rng.randrange(1, 3),
                user=str(rng.random()),
                strategy=rng.choice(("auto", "auto", "rolling", "recreate")),
            )
            for name in names
        ]
        before = {name: cluster.live_alloc_nodes(name) for name in names}
        old = {a.id: a for a in cluster.state.allocations.values()}
        try:
            plan = cluster.plan(*specs)
        except InsufficientCapacityError:
            continue
        steps = {change.service: rng.randrange(len(change.slots) + 1) for change in plan.changes}
        for _ in range(20):
            steps = {name: rng.randrange(9) for name in steps}
            cpu_by_node: dict[str, int] = {}
            for change, spec in zip(plan.changes, specs, strict=True):
                for node, cpu_milli in usage_at_step(
                    change, spec, [old[a] for a in before[change.service]], steps[change.service]
                ):
                    cpu_by_node[node] = cpu_by_node.get(node, 0) + cpu_milli
            assert all(cpu_milli <= 1000 for cpu_milli in cpu_by_node.values()), (
                steps,
                plan.changes,
            )
        cluster.execute_plan(plan)


def usage_at_step(
    change: ServiceChange, spec: ServiceSpec, old: list, step: int
) -> list[tuple[str, int]]:
    """Return the node and CPU of each container present after `step` steps, before the current
    batch's old containers stop.
    """
    new = [(slot.node, spec.cpu_milli) for slot in change.slots]
    existing = [(a.slot, a.node, a.cpu_milli) for a in old]
    if change.strategy == "recreate":
        return new if step % 2 else [(node, cpu) for _, node, cpu in existing]
    if change.strategy == "surge":
        return new + [(node, cpu) for _, node, cpu in existing]
    started = min(len(new), (step + 1) * change.batch)
    stopped = step * change.batch
    return new[:started] + [(node, cpu) for slot, node, cpu in existing if slot >= stopped]
