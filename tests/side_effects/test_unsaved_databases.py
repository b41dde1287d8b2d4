"""No deploy or restart replaces the container that holds a service's only SQLite database."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.errors import Unavailable
from reconciler.executor.containerd.rescue_record import Rescue, WrittenDatabase
from reconciler.executor.rpc.rescue_messages import FIND_DATABASES_RPC, FindDatabasesResponse
from tests.side_effects.world import World

pytestmark = pytest.mark.slow

DATABASE = WrittenDatabase(path="/app/db.sqlite3", directory="/app", new_path="/data")
REFUSAL = "has the SQLite database /app/db.sqlite3"


def answer_searches(world: World, fault: str = "") -> None:
    """Let every container have the database, unless the nodes have a fault."""

    async def search(_request: object) -> FindDatabasesResponse:
        if fault == "silent":
            await asyncio.Event().wait()
        if fault:
            raise Unavailable(fault)
        return FindDatabasesResponse(databases=(DATABASE,))

    for process in world.cluster.processes.values():
        process.handlers[FIND_DATABASES_RPC] = search


def test_only_container_with_a_database_is_replaced_only_with_consent(world: World) -> None:
    answer_searches(world)
    before = world.observe()["worker:container.alloc"]
    world.edit("shop/app.mill", 'WORKER = "1"', 'WORKER = "2"')
    assert REFUSAL in world.run("mill plan")
    for command in ("mill deploy --yes", "mill restart worker"):
        assert REFUSAL in world.run(command, may_fail=True)
    assert world.observe()["worker:container.alloc"] == before

    world.run("mill restart web", "mill restart web-idea", "mill scale worker=2")
    world.run(
        "mill scale worker=1", "mill deploy --yes --allow-unsafe worker", "mill rollback worker"
    )
    world.run("mill restart worker --allow-unsafe worker")
    for fault in ("silent", "unknown method"):
        answer_searches(world, fault)
        world.run("mill restart worker")


@pytest.mark.parametrize(
    "line",
    [
        'volume "notes" { path = "/data"; size = "1Gi" }',
        'disposable_paths = ["/app/db.sqlite3"]',
    ],
)
def test_deploy_that_adds_a_volume_or_disposes_of_the_database_passes(
    world: World, line: str
) -> None:
    answer_searches(world)
    world.edit("shop/app.mill", 'env { WORKER = "1" }', f'env {{ WORKER = "2" }}\n{line}')
    world.run("mill deploy")


def test_held_commit_is_deployed_by_a_sync_once_a_rescue_has_its_database(world: World) -> None:
    answer_searches(world)
    world.edit("shop/app.mill", 'WORKER = "1"', 'WORKER = "2"')
    commit = world.push("Change the worker")
    other = Rescue(
        id="worker-staging.1",
        service="worker-staging",
        alloc="gone",
        path="/app",
        since_ms=1,
        names=("other.db",),
        has_database=True,
    )
    process = world.cluster.processes[world.cluster.log.leader]
    build_heartbeat = process.agent._build_heartbeat
    for rescue, is_deployed in ((other, False), (replace(other, names=("db.sqlite3",)), True)):
        process.agent._build_heartbeat = lambda r=rescue: replace(build_heartbeat(), rescues=(r,))
        world.cluster.wait(30.0)
        world.run("mill git sync staging")
        source = world.reader.get_json("/v1/sources/staging")
        assert (source["applied"] == commit) == is_deployed, source["reason"]
