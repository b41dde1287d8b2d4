"""A watch does not blame a commit for the failures that a node's fault causes in a worker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.lifecycle import post_deploy_watch
from reconciler.executor.leader.lifecycle.worker_excuses import list_services_down_with_node
from reconciler.fsm.state_records import MISSING_CONTAINER_REASON
from tests.releases.cluster import PEERS
from tests.releases.ordinary_stack import (
    DEFAULT_WATCH_S,
    FILES,
    HEALTH,
    STEP_S,
    Fault,
    Stack,
    running_stack,
    with_watch,
)

pytestmark = pytest.mark.slow

NODES = {"app.mill": "node-2", "blog.mill": "node-2", "db.mill": "node-3"}
PINNED = {k: FILES[k].replace(HEALTH, f'{HEALTH}; nodes = ["{v}"]') for k, v in NODES.items()}
soak = pytest.mark.soak


@pytest.fixture
def stack(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Stack]:
    """Yield a stack in the watch of v2, whose worker has just begun to crash at each start."""
    with running_stack(tmp_path, files=getattr(request, "param", PINNED)) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.is_serving("web", "v2") and stack.cluster.is_idle, "v2")
        stack.faults["worker", "v2"] = Fault("crash", 0.1)
        stack.crash("worker")
        yield stack


def get_result(stack: Stack) -> str:
    return stack.show()["watch"]["result"] if stack.is_serving("web", "v2") else "failed"


@pytest.mark.parametrize(
    ("outage_s", "is_bad"),
    [
        (20, False),
        (2, True),
        pytest.param(2, False, marks=soak),
        pytest.param(60, True, marks=soak),
    ],
)
def test_worker_is_judged_anew_once_the_database_has_recovered_from_a_reboot(
    stack: Stack, outage_s: int, is_bad: bool
) -> None:
    cluster = stack.cluster
    cluster.power_off("node-3")
    cluster.wait(outage_s)
    stack.faults["db", "v1"] = Fault("sick", 0)  # a long crash recovery
    cluster._start_process(PEERS[2])
    cluster.wait(3)
    cluster.loop.run(cluster.kill_leader(0))
    cluster.wait(12)
    assert get_result(stack) == "running"
    stack.faults = {("worker", "v2"): Fault("crash", 3)} if is_bad else {}
    stack.crash("db")
    stack.wait_until(lambda: "service:db" not in str(stack.reader.get_json("/v1/alarms")), "db")
    if not is_bad:
        cluster.loop.run(cluster.kill_leader(1))
    cluster.wait(DEFAULT_WATCH_S - 2)
    assert get_result(stack) == ("failed" if is_bad else "running")
    stack.settle()
    assert get_result(stack) == ("failed" if is_bad else "passed")


@pytest.mark.parametrize("stack", [with_watch(PINNED, DEFAULT_WATCH_S)], indirect=True, ids=[""])
def test_watch_is_interrupted_if_the_database_does_not_return(
    stack: Stack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(post_deploy_watch, "MAX_OVERTIME_MS", -1000 * DEFAULT_WATCH_S)
    stack.cluster.power_off("node-3")
    stack.settle()
    assert get_result(stack) == "interrupted"
    assert "a node's fault" in stack.show()["watch"]["reason"]


def test_neither_a_crashing_database_nor_an_unused_node_excuses_a_worker(stack: Stack) -> None:
    stack.faults["db", "v1"] = Fault("crash")
    stack.crash("db")
    stack.cluster.power_off("node-1")
    stack.cluster.wait(14)
    assert not stack.is_serving("web", "v2")


@pytest.mark.parametrize("node", ["node-2", pytest.param("node-3", marks=soak)])
def test_only_a_fault_of_its_own_node_excuses_a_worker(stack: Stack, node: str) -> None:
    process = stack.cluster.processes[node]
    healthy = process.agent._build_heartbeat
    process.agent._build_heartbeat = lambda: replace(healthy(), runtime_error="hung")
    stack.cluster.wait(DEFAULT_WATCH_S + 5)
    assert get_result(stack) == ("running" if node == "node-2" else "failed")
    process.agent._build_heartbeat = healthy
    stack.faults.clear()
    stack.settle()
    assert get_result(stack) == ("passed" if node == "node-2" else "failed")


def test_service_is_down_with_its_node_only_if_that_node_explains_it(stack: Stack) -> None:
    leader = stack.cluster.processes[stack.cluster.log.leader].node
    state = leader.ledger.state
    (deploy,) = state.deploys_in_post_deploy_watch()
    (db,) = state.active_allocs_of_service("db")
    crashed = {"status": "starting", "reason": "exited with code 1"}
    unknown = {"status": "lost", "live": False, "volume_folders_while_unknown": ("data",)}
    for alloc, node, is_down in (
        ({}, {"fault": "its disk is full"}, False),
        (crashed, {}, False),
        (crashed, {"fault": "its disk is full"}, True),
        ({**crashed, "healthy_ms": 0}, {"fault": "its disk is full"}, False),
        ({**crashed, "reason": MISSING_CONTAINER_REASON}, {}, True),
        ({"status": "stopped", "live": False}, {"status": "draining"}, True),
        ({"status": "lost", "live": False}, {}, True),
        (unknown, {"status": "down"}, True),
        (unknown, {"status": "down", "reached_by": ("node-1",)}, False),
    ):
        changed = replace(
            state,
            allocations={**state.allocations, db.id: replace(db, **alloc)},
            nodes={**state.nodes, db.node: replace(state.nodes[db.node], **node)},
        )
        down = list_services_down_with_node(changed, leader.leadership.agents, deploy, ())
        assert ("db" in down) == is_down, (alloc, node)


def test_worker_that_works_in_spite_of_its_nodes_fault_delays_no_watch(tmp_path: Path) -> None:
    with running_stack(tmp_path, files=PINNED) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.is_serving("web", "v2") and stack.cluster.is_idle, "v2")
        agent = stack.cluster.processes["node-2"].agent
        healthy = agent._build_heartbeat
        agent._build_heartbeat = lambda: replace(healthy(), runtime_error="hung")
        stack.cluster.wait(DEFAULT_WATCH_S + 2)
        assert get_result(stack) == "passed"


@pytest.mark.parametrize(
    ("setting", "has_crashed", "result"),
    [
        ("", False, "passed"),
        ("", True, "running"),
        ('depends_on = ["blog"]', False, "running"),
        ('env { BLOG = "${service.blog.address}" }', False, "running"),
    ],
)
def test_outage_delays_a_watch_only_if_the_worker_may_need_that_service(
    tmp_path: Path, setting: str, has_crashed: bool, result: str
) -> None:
    files = {
        "app.mill": PINNED["app.mill"].replace('["work"]', f'["work"]\n{setting}'),
        "blog.mill": PINNED["blog.mill"].replace("node-2", "node-3"),
    }
    with running_stack(tmp_path, files=files) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.is_serving("web", "v2") and stack.cluster.is_idle, "v2")
        stack.cluster.power_off("node-3")
        if has_crashed:
            stack.crash("worker")
        stack.cluster.wait(DEFAULT_WATCH_S + 2)
        assert get_result(stack) == result


def test_worker_gets_a_whole_period_once_it_is_back_with_its_node(tmp_path: Path) -> None:
    web, worker = PINNED["app.mill"].split('["work"]')
    files = {
        "app.mill": web + '["work"]' + worker.replace("node-2", "node-3"),
        "blog.mill": PINNED["blog.mill"],
        "db.mill": PINNED["db.mill"].replace("node-3", "node-2"),
    }
    with running_stack(tmp_path, files=files) as stack:
        cluster = stack.cluster
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.is_serving("web", "v2") and cluster.is_idle, "v2")
        cluster.power_off("node-3")
        cluster.wait(2)
        cluster._start_process(PEERS[2])
        stack.wait_until(lambda: stack.has_container("worker", "v2"), "the worker starts")
        cluster.wait(STEP_S + DEFAULT_WATCH_S - 0.5)
        assert get_result(stack) == "running"
        stack.settle()
        assert get_result(stack) == "passed"
