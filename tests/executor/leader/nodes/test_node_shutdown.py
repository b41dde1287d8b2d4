"""A machine that shuts down or has no containerd keeps its containers and gets no new ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.executor.agent.start_request_store import (
    mark_planned_shutdown,
    take_planned_shutdown_mark,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import MISSING_CONTAINER_REASON
from reconciler.plan.missing_containers import SHUTDOWN_REASON
from reconciler.plan.recent_events import list_recent_notes
from tests.executor.drain_helpers import deploy_baseline, drain_node, live_allocs, service
from tests.executor.world import virtual_time_world


async def test_shutdown_removes_containers_from_routes_and_keeps_them_running(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        node = w.nodes["node-2"]
        node_allocs = {a.id: a for a in w.ledger.state.active_allocs_on_node("node-2")}
        assert node_allocs
        started = list(node.runtime.started)
        assert node.supervisor is not None
        node.supervisor.begin_shutdown()
        state = await w.until(
            lambda s: all(s.allocations[a].status == "running" for a in node_allocs)
        )
        served = {e.ip for c in build_edge_routing_table(state).clusters for e in c.endpoints}
        assert served.isdisjoint(a.address for a in node_allocs.values())
        assert set(node.runtime.running) == set(node_allocs)
        assert await w.has_ended(await w.deploy(service("more", replicas=1)))  # placed on node-1
        assert node.runtime.started == started


async def test_rebooted_machine_starts_its_containers_without_counting_crashes(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        node = w.nodes["node-2"]
        node_allocs = {a.id for a in w.ledger.state.active_allocs_on_node("node-2")}
        assert node.supervisor is not None
        node.supervisor.begin_shutdown()
        await w.until(lambda s: all(s.allocations[a].status == "running" for a in node_allocs))
        await node.down()
        node.runtime.running.clear()
        await node.up()
        state = await w.until(
            lambda s: all(s.allocations[a].status == "healthy" for a in node_allocs)
        )
        assert set(node.runtime.running) == node_allocs
        assert {state.allocations[a].restarts for a in node_allocs} == {0}
        assert len(live_allocs(state, "web")) == 3


@pytest.mark.parametrize("ending", ["seen by the leader", "marked on disk", "power cut"])
async def test_only_a_planned_reboot_is_reported_as_one(tmp_path: Path, ending: str) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        node = w.nodes["node-2"]
        node_allocs = {a.id for a in w.ledger.state.active_allocs_on_node("node-2")}
        if ending == "seen by the leader":
            node.supervisor.begin_shutdown()
            await w.until(lambda s: all(s.allocations[a].status == "running" for a in node_allocs))
        await node.down()
        if ending != "power cut":
            mark_planned_shutdown(node.directory)
        node.runtime.running.clear()
        await node.up()

        def list_reasons(state: State) -> list[str]:
            notes = (note for _, note in list_recent_notes(state, 0))
            return [note.message for note in notes if note.kind == "unhealthy"]

        state = await w.until(
            lambda s: (
                list_reasons(s) and all(s.allocations[a].status == "healthy" for a in node_allocs)
            )
        )
        reason = MISSING_CONTAINER_REASON if ending == "power cut" else SHUTDOWN_REASON
        assert set(list_reasons(state)) == {reason}
        assert node.supervisor.shut_down_allocs == set()
        assert not take_planned_shutdown_mark(node.directory), "the next power cut is unplanned"


async def test_node_without_containerd_gets_no_new_allocations(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        faulty = w.nodes["node-2"]
        node_allocs = set(faulty.runtime.running)
        faulty.fault = "containerd did not start"
        assert faulty.server is not None
        faulty.server.send_heartbeat()
        await w.until(lambda s: not s.nodes["node-2"].is_schedulable)
        assert w.ledger.state.nodes["node-2"].status == "ready"
        await drain_node(w, "node-1")
        assert set(faulty.runtime.running) == node_allocs
        faulty.fault = ""
        faulty.server.send_heartbeat()
        await w.until(lambda s: s.nodes["node-2"].is_schedulable)
