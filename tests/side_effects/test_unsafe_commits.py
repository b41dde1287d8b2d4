"""A source holds a commit that separates a service from its data, until a user allows that one."""

from __future__ import annotations

import pytest
from msgspec.structs import force_setattr

from reconciler.errors import Unavailable
from tests.side_effects.world import World

pytestmark = pytest.mark.slow


def read_source(world: World, name: str) -> dict:
    return world.reader.get_json(f"/v1/sources/{name}")


def test_each_environment_confirms_one_commit_that_renames_a_volume(world: World) -> None:
    before = world.observe()
    world.edit("shop/db.mill", 'volume "data"', 'volume "fresh"')
    refusal = world.run("mill deploy --yes", may_fail=True)
    assert 'write: volume "data" {' in refusal
    commit = world.push("Rename the volume")
    world.run("mill git sync staging", "mill git sync prod")
    assert "this commit is held: db starts without" in world.run("mill plan --source prod")
    world.run("mill git approve prod", "mill git sync staging --retry")
    for name, service in (("prod", "db"), ("staging", "db-staging")):
        source = read_source(world, name)
        assert source["status"] == "held"
        assert 'write: volume "data" {' in source["reason"]
        (obstacle,) = source["obstacles"]
        assert obstacle["kind"] == "unsafe"
        assert obstacle["command"].endswith(f"--allow-unsafe {service}")
        assert world.observe()[f"{service}:container.alloc"] == before[f"{service}:container.alloc"]

    world.run(obstacle["command"])
    assert read_source(world, "staging")["applied"] == commit
    assert read_source(world, "prod")["status"] == "held"

    world.edit("shop/db.mill", 'volume "fresh"', 'volume "third"')
    world.push("Rename the volume again")
    world.run("mill git sync staging")
    assert read_source(world, "staging")["status"] == "held"

    world.edit("shop/db.mill", 'volume "third"', 'volume "data"')
    commit = world.push("Return to the first volume")
    world.run("mill git sync staging")
    assert read_source(world, "staging")["applied"] == commit


def test_allow_unsafe_refuses_a_value_that_is_no_name(world: World) -> None:
    for command in ("deploy", "restart db", "git sync prod"):
        assert "name one service" in world.run(f"mill {command} --allow-unsafe a,b", may_fail=True)


def test_image_that_only_its_nodes_can_read_is_refused_before_any_container_stops(
    world: World,
) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("the leader cannot reach the registry")

    for process in world.cluster.processes.values():
        force_setattr(process.node.deploys.admission.image_volumes, "read", fail)
    before = world.observe()
    world.edit("shop/db.mill", "db:15", "db:declares")
    world.edit("shop/app.mill", "app:1", "app:declares")
    refusal = world.run("mill deploy", may_fail=True)
    assert 'volume "db" { path = "/var/lib/data"' in refusal
    assert "--allow-unsafe db --allow-unsafe web --allow-unsafe worker" in refusal

    commit = world.push("Use other images")
    world.run("mill git sync staging --allow-unsafe db")
    source = read_source(world, "staging")
    assert source["status"] == "held"
    for name in ("db", "web", "db-staging", "web-staging"):
        assert world.observe()[f"{name}:container.alloc"] == before[f"{name}:container.alloc"]

    (obstacle,) = source["obstacles"]
    world.run(obstacle["command"])
    assert read_source(world, "staging")["applied"] == commit
    world.edit("shop/db.mill", 'DB = "1"', 'DB = "2"')
    commit = world.push("Change a variable")
    world.run("mill git sync staging")
    assert read_source(world, "staging")["applied"] == commit
