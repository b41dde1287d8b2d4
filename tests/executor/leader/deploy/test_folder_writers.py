"""One replica with a writable folder never runs beside its replacement, unless it asks to."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import HostFolder
from reconciler.language.spec import HostFolderMount
from tests.executor.drain_helpers import drain_node, live_allocs
from tests.executor.leader.helpers import start_planned_deploy
from tests.executor.world import service, virtual_time_world
from tests.plan.cluster import PlanningCluster, make_service, make_three_node_cluster

pytestmark = pytest.mark.stored_data

NODES = ("node-1", "node-2", "node-3")
REGISTRATION = c.RegisterHostFolder(
    HostFolder(name="rows", path="/mnt/rows", nodes=NODES, workloads=("db", "sql"))
)
WRITES = (HostFolderMount("rows", "/rows"),)
READS = (HostFolderMount("rows", "/rows", read_only=True),)


@pytest.fixture
def cluster() -> PlanningCluster:
    cluster = make_three_node_cluster()
    cluster.submit(REGISTRATION)
    return cluster


@pytest.mark.parametrize(
    ("settings", "strategy"),
    [
        ({}, "recreate"),
        ({"folders": READS}, "surge"),
        ({"replicas": 2}, "surge"),
        ({"per_node": True}, "surge"),
        ({"strategy": "surge"}, "surge"),
        ({"strategy": "rolling"}, "rolling"),
    ],
)
def test_only_a_single_writer_without_a_strategy_stops_first(
    cluster: PlanningCluster, settings: dict[str, object], strategy: str
) -> None:
    spec = make_service("db", **{"folders": WRITES, **settings})
    cluster.deploy(spec)
    (change,) = cluster.plan(replace(spec, user="7")).changes
    assert change.strategy == strategy


def test_renamed_writer_starts_after_its_predecessor_has_stopped(cluster: PlanningCluster) -> None:
    cluster.deploy(make_service("db", folders=WRITES))
    taker, giver = cluster.plan(make_service("sql", folders=WRITES), prune=True).view.services
    assert taker.reason == "it takes over folder rows from db, which stops first"
    assert giver.strategy == "recreate"
    assert not cluster.plan(make_service("sql", folders=READS), prune=True).handovers


async def test_deploy_and_drain_never_run_two_writers(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.ledger.propose_command(REGISTRATION)
        for runtime in w.runtimes:
            runtime.stop_s = 5
        for user in ("1", "2"):
            deploy = await start_planned_deploy(w, service("db", folders=WRITES, user=user))
            assert (await w.has_ended(deploy)).outcome == "deployed"
        (old,) = live_allocs(w.ledger.state, "db")
        assert (await drain_node(w, old.node))[-1].phase == "done"
        await w.until(
            lambda state: any(
                alloc.status == "healthy" and alloc.node != old.node
                for alloc in live_allocs(state, "db")
            )
        )
        assert [alloc for runtime in w.runtimes for alloc in runtime.overlapping] == []
