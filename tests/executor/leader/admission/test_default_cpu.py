"""Only a `cpu` that the manifest states has to fit on a node."""

from __future__ import annotations

from collections import Counter

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.language.spec import PreviewOriginalName, TaskSpec
from reconciler.plan.capacity import (
    PreviewQuotaExceededError,
    check_preview_limits,
    find_node_for_replica,
    find_node_for_task_run,
    previews_to_evict,
)
from reconciler.plan.deploy_plan import InsufficientCapacityError
from reconciler.plan.drain import find_replacement_node
from reconciler.plan.resource_reservations import overcommitted_nodes
from tests.executor.admission_harness import PINNED, AdmissionHarness
from tests.executor.leader.helpers import COMMIT, deploy_without_field
from tests.plan.cluster import PlanningCluster, make_service

pytestmark = pytest.mark.asyncio(loop_scope="session")
STATED = "cpu = 0.25"


def block(name: str, *lines: str, kind: str = "service") -> str:
    body = "\n".join([f'image = "{PINNED}"', 'memory = "32M"', *lines])
    return f'{kind} "{name}" {{\n{body}\n}}\n'


def migration(*lines: str) -> str:
    return block("migrate", 'run = "before"', *lines, kind="task")


@pytest.fixture
def small(harness: AdmissionHarness) -> AdmissionHarness:
    """A cluster with one node of two cores."""
    harness.cluster = PlanningCluster()
    harness.cluster.add_node("node-1", 1, cpu_milli=2000)
    return harness


@pytest.mark.parametrize("strategy", ["surge", "rolling", "recreate"])
async def test_defaults_deploy_and_update_on_fully_guaranteed_node(
    small: AdmissionHarness, strategy: str
) -> None:
    await small.deploy(block("web", "replicas = 12"))
    await small.deploy(block("db", "cpu = 2"))
    update = block("web", "replicas = 12", 'user = "1"') + migration()
    admitted = await small.admit(update, strategy=strategy)
    assert [change.strategy for change in admitted.start.changes] == [strategy]
    assert overcommitted_nodes(small.cluster.state) == frozenset()


async def test_stated_quarter_core_is_refused_beyond_the_node(small: AdmissionHarness) -> None:
    await small.deploy(block("web", "replicas = 8", STATED))
    for text in (block("api", STATED), block("api", "cpu = 0.01"), migration(STATED)):
        with pytest.raises(InsufficientCapacityError, match="which has 0 cores free"):
            await small.admit(text)


async def test_default_is_healed_drained_and_run_on_full_node(small: AdmissionHarness) -> None:
    await small.deploy(block("web") + block("db", "cpu = 2"))
    small.cluster.add_node("node-2", 2, cpu_milli=100)
    small.cluster.submit(c.DrainNode("node-1"))
    state = small.cluster.state
    (alloc,) = state.active_allocs_of_service("web")
    assert find_replacement_node(state, alloc) == "node-2"
    assert find_node_for_replica(state, "web", 250, 1, "", {"node-2"}) == "node-2"
    task = TaskSpec(name="report", image=PINNED)
    assert find_node_for_task_run(state, task, "") == "node-2"
    assert find_node_for_task_run(state, replace(task, cpu_origin="stated"), "") != "node-2"


async def test_defaults_are_spread_by_load(small: AdmissionHarness) -> None:
    await small.deploy(block("db", "cpu = 2"))
    small.cluster.add_node("node-2", 2, cpu_milli=2000)
    await small.deploy("".join(block(f"s{number}") for number in range(24)))
    nodes = Counter(alloc.node for alloc in small.cluster.state.allocations.values())
    assert nodes == {"node-1": 1 + 8, "node-2": 16}


async def test_stating_the_default_keeps_containers_if_it_fits(small: AdmissionHarness) -> None:
    await small.deploy(block("web", "replicas = 8") + block("api"))
    admitted = await small.deploy(block("web", "replicas = 8", STATED))
    (change,) = admitted.view.services[0].changes
    assert (change.field, change.old, change.new) == ("cpu", "0.25 (default)", "0.25")
    assert [bool(slot.keep) for slot in admitted.start.changes[0].slots] == [True] * 8
    with pytest.raises(InsufficientCapacityError):
        await small.admit(block("api", STATED))
    await small.deploy(block("web", "replicas = 8"))
    assert (await small.admit(block("api", STATED))).start.changes[0].slots[0].keep


async def test_running_deploy_holds_the_cpu_that_it_newly_states(small: AdmissionHarness) -> None:
    await small.deploy(block("web", "replicas = 8"))
    admitted = await small.admit(block("web", "replicas = 8", STATED))
    for command in (*admitted.store_commands, admitted.start):
        small.cluster.submit(command)
    with pytest.raises(InsufficientCapacityError):
        await small.admit(block("api", STATED))


@pytest.mark.parametrize("cpu", ["", STATED])
async def test_manifest_from_older_cluster_is_unchanged_after_upgrade(
    small: AdmissionHarness, cpu: str
) -> None:
    text = block("web", cpu) + block("report", cpu, 'schedule = "0 3 * * *"', kind="task")
    await deploy_without_field(small, "cpu_origin", text, owner="shop", origin=COMMIT)
    state = small.cluster.state
    assert {spec.cpu_origin for spec in (*state.specs.values(), *state.task_specs.values())} == {""}
    for fields in ({}, {"owner": "shop", "origin": COMMIT}):
        start = (await small.admit(text, **fields)).start
        assert (start.changes, start.tasks) == ((), ())
    scaled = await small.deploy(block("web", cpu, "replicas = 2"))
    assert [change.field for change in scaled.view.services[0].changes] == ["replicas"]
    assert scaled.start.changes[0].slots[0].keep
    assert small.cluster.state.live_spec("web").guaranteed_cpu_milli == (250 if cpu else 0)
    assert (await small.admit(text, owner="shop", origin=COMMIT)).start.changes == (), "a hotfix"


async def test_default_cpu_neither_fills_preview_quota_nor_evicts() -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, cpu_milli=2000)
    namespace = PreviewNamespace(
        name="shop-fix",
        parent_source="shop",
        slug="fix",
        ref="fix",
        domain="example.com",
        capacity_percent=25,
    )
    spec = make_service(
        "web-fix", cpu_milli=250, replicas=9, preview_alias=PreviewOriginalName("shop-fix", "web")
    )
    stated = cluster.plan(replace(spec, cpu_origin="stated", replicas=3))
    with pytest.raises(PreviewQuotaExceededError):
        check_preview_limits(stated, cluster.state, namespace)
    check_preview_limits(cluster.deploy(spec), cluster.state, namespace)
    cluster.deploy(make_service("db", cpu_milli=2000))
    assert previews_to_evict(replace(cluster.state, preview_sources={"shop-fix": None})) == ()
