"""Tests of private network membership."""

from __future__ import annotations

from reconciler.edge.routing_table import private_network_members
from tests.fsm import test_tasks as tasks
from tests.fsm.machine import make_cluster, make_service


def test_network_includes_service_and_container_addresses_from_placement() -> None:
    machine = make_cluster(nodes=2)
    machine.deploy(make_service("web"))
    assert private_network_members(machine.state) == {}
    shop = make_service("db", network="shop", replicas=2)
    deploy = machine.start_deploy(shop, make_service("lone", network="lab", port=None), nodes=2)
    machine.schedule_allocs(deploy)
    state = machine.state
    members = {
        name: tuple(
            sorted(
                (
                    state.services[name].vip,
                    *(alloc.address for alloc in state.active_allocs_of_service(name)),
                )
            )
        )
        for name in ("db", "lone")
    }
    assert private_network_members(state) == {"shop": members["db"], "lab": members["lone"]}


def test_network_includes_replacement_container_but_not_stopped_one() -> None:
    machine = make_cluster(nodes=1)
    machine.deploy(make_service("db", network="shop"))
    (old,) = machine.state.active_allocs_of_service("db")
    machine.deploy(make_service("db", network="shop", image="registry/db:v2"))
    (new,) = machine.state.active_allocs_of_service("db")
    vip = machine.state.services["db"].vip
    assert private_network_members(machine.state) == {"shop": tuple(sorted((new.address, vip)))}
    assert old.address != new.address


def test_task_run_joins_network_of_its_task() -> None:
    machine = make_cluster(nodes=1)
    migrate = tasks.make_task(network="shop")
    tasks.deploy_tasks(machine, migrate)
    assert not tasks.start_run(machine, migrate, "migrate-aaaaaa")
    address = machine.state.runs["migrate-aaaaaa"].address
    assert private_network_members(machine.state) == {"shop": (address,)}
