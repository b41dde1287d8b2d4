"""Complete deploy plans: capacity, time limits, references, and properties of any
deploy history.
"""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ENDED_STATUSES, DeployTrigger
from reconciler.language.spec import (
    EnvVar,
    HealthCheckSpec,
    Route,
    ServiceAddressRef,
    TrafficSplitShare,
    encode_canonical_spec,
)
from reconciler.plan.deploy_plan import (
    CONTAINER_START_ALLOWANCE_MS,
    MAX_WARNINGS,
    InsufficientCapacityError,
    deploy_time_limit_ms,
    find_dangling_references,
    find_dependency_cycle,
)
from reconciler.plan.diff import RouteConflictError
from reconciler.plan.resource_reservations import reservations_by_node
from tests.plan.cluster import (
    PlanningCluster,
    fake_digest,
    make_routes,
    make_secret_env,
    make_service,
    make_three_node_cluster,
)


def test_update_without_spare_capacity_is_rejected_with_hint():
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, cpu_milli=1000)
    cluster.deploy(make_service("web", cpu_milli=600))
    with pytest.raises(InsufficientCapacityError) as caught:
        cluster.plan(make_service("web", cpu_milli=600, user="new"))
    assert caught.value.status == 409
    assert caught.value.what == (
        "1 of 1 replicas of web do not fit: each needs 0.6 cores and 134M of memory; the closest "
        "fit is node-1, which has 0.4 cores free"
    )
    assert "there is no capacity for even one extra container" in caught.value.hint


def test_kept_container_needs_no_extra_capacity():
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, cpu_milli=1000)
    cluster.deploy(make_service("web", cpu_milli=600))
    assert cluster.plan(make_service("web", cpu_milli=600, routes=make_routes("x"))).changes


def test_capacity_hint_mentions_stopping_containers():
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, cpu_milli=1000)
    cluster.deploy(make_service("web", cpu_milli=600))
    [alloc] = cluster.live_alloc_nodes("web")
    cluster.submit(c.SetAllocStatus(alloc=alloc, status="stopping", was="healthy"))
    with pytest.raises(InsufficientCapacityError) as caught:
        cluster.plan(make_service("api", cpu_milli=600))
    assert "1 allocations are still stopping: try again" in caught.value.hint


def test_running_deploy_reserves_capacity_for_unscheduled_slots():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=1))
    plan = cluster.plan(
        make_service("web", replicas=3), make_service("api", replicas=2, cpu_milli=300)
    )
    before = reservations_by_node(cluster.state)
    for diff in plan.diffs:
        cluster.submit(c.StoreSpec(diff.spec_hash, 0, 1, encode_canonical_spec(diff.spec)))
    cluster.submit(c.StartDeploy(changes=plan.changes, origin=DeployTrigger(), budget_ms=1))
    promised = reservations_by_node(cluster.state)
    assert sum(r.cpu_milli for r in promised.values()) == 100 + 2 * 100 + 2 * 300
    assert sum(r.allocations for r in before.values()) == 1
    for change in plan.changes:
        for number, slot in enumerate(change.slots):
            if not slot.keep:
                cluster.submit(
                    c.ScheduleAlloc(
                        alloc=f"{change.service}-new{number:03}",
                        service=change.service,
                        node=slot.node,
                        slot=number,
                        deploy=cluster.state.active_deploy,
                    )
                )
    assert reservations_by_node(cluster.state) == promised


def test_replicas_of_down_node_are_replaced_and_others_kept():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=3))
    before = cluster.live_alloc_nodes("web")
    cluster.submit(c.SetNodeStatus("node-2", "down"))
    plan = cluster.deploy(make_service("web", replicas=3, routes=make_routes("x")))
    slots = plan.changes[0].slots
    kept_ids = {slot.keep for slot in slots if slot.keep}
    assert kept_ids == {alloc for alloc, node in before.items() if node != "node-2"}
    assert all(slot.node != "node-2" for slot in slots)


def test_draining_node_keeps_existing_replicas_and_gets_no_new_ones():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=3))
    cluster.submit(c.DrainNode("node-2"))
    slots = cluster.plan(make_service("web", replicas=6)).changes[0].slots
    assert [slot.node for slot in slots if slot.node == "node-2"] == ["node-2"]


def test_budget_sums_pulls_longest_chain_and_bake_time():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db"))
    slow = HealthCheckSpec(kind="tcp", deadline_ms=90_000)
    plan = cluster.plan(
        make_service("db", user="new", bake_ms=7_000),
        make_service("api", depends_on=("db",), health=slow),
        make_service("web", depends_on=("api",)),
        make_service("lone", health=slow),
    )
    assert (
        plan.time_limit_ms(300_000)
        == 300_000 + 60_000 + 90_000 + 60_000 + 7_000 + 2 * CONTAINER_START_ALLOWANCE_MS
    )


@pytest.mark.parametrize(
    ("settings", "starts"), [({}, 2), ({"port": 9090}, 1), ({"image": "other:v2"}, 1)], ids=str
)
def test_budget_includes_the_wait_of_a_worker_with_the_same_image_and_no_port(settings, starts):
    cluster = make_three_node_cluster()
    web = make_service("web", routes=make_routes("x"))
    cluster.deploy(web)
    worker = replace(make_service("worker"), **{"image": "app:v2", "port": None} | settings)
    plan = cluster.plan(replace(web, image="app:v2"), worker)
    assert plan.time_limit_ms(0) // web.health.deadline_ms == starts


def test_budget_of_new_service_has_no_bake_time():
    plan = make_three_node_cluster().plan(make_service("web", bake_ms=7_000))
    assert plan.time_limit_ms(1_000) == 1_000 + 60_000 + CONTAINER_START_ALLOWANCE_MS


def test_budget_without_new_containers_has_no_health_deadline():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=2), make_service("api"))
    plan = cluster.plan(make_service("web"), prune=True)
    specs = {diff.spec_hash: diff.spec for diff in plan.diffs if diff.spec}
    assert deploy_time_limit_ms(plan.changes, specs, 5) == 5


def test_dangling_references_are_reported():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("worker", port=None))
    cluster.set_secret("there")
    web = make_service(
        "web",
        depends_on=("gone",),
        registry_auth="ghcr",
        env=(
            make_secret_env("A", "there"),
            make_secret_env("B", "missing"),
            EnvVar("C", (ServiceAddressRef("nowhere"),)),
            EnvVar("D", (ServiceAddressRef("worker"),)),
        ),
    )
    references = [(d.kind, d.name) for d in find_dangling_references([web], cluster.state)]
    assert references == [
        ("secret", "missing"),
        ("registry_auth", "ghcr"),
        ("depends_on", "gone"),
        ("address", "nowhere"),
        ("address", "worker"),
    ]


def test_address_in_another_network_is_dangling():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db", network="shop"))
    env = (EnvVar("DB", (ServiceAddressRef("db"),)),)
    (reference,) = find_dangling_references([make_service("web", env=env)], cluster.state)
    assert "one is in none, the other in the network shop" in reference.message
    assert (
        find_dangling_references([make_service("web", env=env, network="shop")], cluster.state)
        == ()
    )


def test_reference_to_service_removed_by_deploy_is_dangling():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db"))
    web = make_service("web", depends_on=("db",))
    assert find_dangling_references([web], cluster.state) == ()
    assert [d.name for d in find_dangling_references([web], cluster.state, {"db"})] == ["db"]


def test_cycle_through_live_service_is_detected():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("a", depends_on=("b",)), make_service("b"))
    assert find_dependency_cycle([make_service("b", depends_on=("a",))], cluster.state) == (
        "a",
        "b",
        "a",
    )


def test_plan_warns_about_changed_port_and_removed_dependency():
    cluster = make_three_node_cluster()
    web = make_service("web", env=(EnvVar("API", (ServiceAddressRef("api"),)),))
    cluster.deploy(web, make_service("api"))
    assert cluster.plan(web, make_service("api", port=9090)).warnings == (
        "web still uses the old port of api; apply the new one with: mill restart web",
    )
    assert cluster.plan(replace(web, user="1"), make_service("api", port=9090)).warnings == ()
    cluster.deploy(web, owner="repo")
    assert "web depends on api, which this deploy removes" in cluster.plan(prune=True).warnings


def test_number_of_warnings_is_limited():
    cluster = make_three_node_cluster()
    cluster.set_secret("key")
    services = [
        make_service(
            f"s{n}", cpu_milli=10, memory_bytes=4_000_000, env=(make_secret_env("K", "key"),)
        )
        for n in range(MAX_WARNINGS + 5)
    ]
    cluster.deploy(*services)
    cluster.set_secret("key")
    warnings = cluster.plan(*services).warnings
    assert len(warnings) == MAX_WARNINGS + 1
    assert warnings[-1] == "and 5 more warnings"


# -- property tests --------------------------------------------------------------------------------

SERVICE_NAMES = ("api", "db", "web", "worker")
specs = st.builds(
    make_service,
    st.sampled_from(SERVICE_NAMES),
    replicas=st.integers(0, 4),
    cpu_milli=st.sampled_from([100, 200, 700]),
    user=st.sampled_from(["", "1", "2"]),
    routes=st.sampled_from([(), make_routes("a"), make_routes("b")]),
    depends_on=st.sampled_from([(), ("db",)]),
)
manifests = st.lists(specs, max_size=4, unique_by=lambda s: s.name)
deploys = st.lists(
    st.tuples(manifests, st.booleans(), st.sampled_from(["manual", "repo"]), st.integers(1, 2)),
    min_size=1,
    max_size=4,
)


def try_deploy(cluster: PlanningCluster, manifest, prune: bool, owner: str, build: int):
    """Deploy a manifest and return its plan, or None if planning rejected it."""
    try:
        return cluster.deploy(*manifest, owner=owner, prune=prune, build=build)
    except InsufficientCapacityError, RouteConflictError:
        return None


@pytest.mark.slow
@given(deploys)
@settings(max_examples=120, deadline=None)
def test_plan_properties_hold_for_any_deploy_history(history):
    cluster = make_three_node_cluster()
    for manifest, prune, owner, build in history:
        before = {name: cluster.live_alloc_nodes(name) for name in SERVICE_NAMES}
        plan = try_deploy(cluster, manifest, prune, owner, build)
        assert_only_changed_services_are_replaced(cluster, plan, before)
        assert_no_node_is_overcommitted(cluster)
        if plan is not None and not any("keeps its hotfix" in w for w in plan.warnings):
            replanned = cluster.plan(*manifest, owner=owner, prune=prune, build=build)
            assert replanned.changes == (), "a plan carried out leaves nothing to plan"
            assert {diff.action for diff in replanned.diffs} <= {"unchanged"}


def assert_only_changed_services_are_replaced(cluster, plan, before):
    action = {diff.service: diff.action for diff in plan.diffs} if plan else {}
    keeps = {diff.service: diff.keeps_containers for diff in plan.diffs} if plan else {}
    for name in SERVICE_NAMES:
        if action.get(name, "unchanged") == "unchanged":
            assert cluster.live_alloc_nodes(name) == before[name]
        elif keeps[name]:
            smaller, larger = sorted((before[name], cluster.live_alloc_nodes(name)), key=len)
            assert smaller.items() <= larger.items()
        else:
            assert before[name].keys().isdisjoint(cluster.live_alloc_nodes(name))


def assert_no_node_is_overcommitted(cluster):
    for node in cluster.state.nodes.values():
        allocs = [
            a
            for a in cluster.state.allocations.values()
            if a.node == node.name and a.status not in ENDED_STATUSES
        ]
        assert sum(a.cpu_milli for a in allocs) <= node.cpu_milli
        assert sum(a.memory_bytes for a in allocs) <= node.memory_bytes


@pytest.mark.slow
@given(manifests, manifests, st.randoms())
@settings(max_examples=60, deadline=None)
def test_plan_is_independent_of_manifest_and_state_order(first, second, rng):
    cluster = make_three_node_cluster()
    if try_deploy(cluster, first, False, "manual", 1) is None:
        return
    try:
        plan = cluster.plan(*second)
    except (InsufficientCapacityError, RouteConflictError) as rejection:
        shuffled = list(second)
        rng.shuffle(shuffled)
        with pytest.raises(type(rejection)):
            cluster.plan(*shuffled)
        return
    shuffled = list(second)
    rng.shuffle(shuffled)
    cluster.state = replace(
        cluster.state,
        nodes=dict(reversed(cluster.state.nodes.items())),
        services=dict(reversed(cluster.state.services.items())),
        allocations=dict(reversed(cluster.state.allocations.items())),
    )
    replanned = cluster.plan(*shuffled)
    assert replanned == plan


@given(st.integers(0, 5), st.integers(0, 5))
@settings(max_examples=40, deadline=None)
def test_scaling_starts_and_stops_only_the_difference(before, after):
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=before))
    old = cluster.live_alloc_nodes("web")
    cluster.deploy(make_service("web", replicas=after))
    new = cluster.live_alloc_nodes("web")
    assert len(new) == after
    assert len(old.keys() & new.keys()) == min(before, after)
    spread = [list(new.values()).count(node) for node in cluster.state.nodes]
    assert max(spread) - min(spread) <= 1
    assert fake_digest(make_service("web")) == cluster.state.services["web"].revisions[-1].digest


def test_traffic_split_target_must_exist_and_have_a_port() -> None:
    cluster = PlanningCluster()
    web = make_service("web", routes=(Route(host="a", split=(TrafficSplitShare("new", 10),)),))
    for others, expected in (
        ((), ["which does not exist"]),
        ((make_service("new", port=None),), ["which has no port"]),
        ((make_service("new"),), []),
    ):
        references = find_dangling_references([web, *others], cluster.state)
        assert [reference.message.rpartition(", ")[2] for reference in references] == expected
