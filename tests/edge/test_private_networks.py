"""Tests of private network membership."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from reconciler.edge.private_networks import IncrementalPrivateNetworks
from reconciler.edge.routing_table import private_network_members
from tests.edge.random_changes import _initial_state, _random_change
from tests.fsm.machine import make_cluster, make_service
from tests.fsm.task_specs import deploy_tasks, make_task, start_run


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
    migrate = make_task(network="shop")
    deploy_tasks(machine, migrate)
    assert not start_run(machine, migrate, "migrate-aaaaaa")
    address = machine.state.runs["migrate-aaaaaa"].address
    assert private_network_members(machine.state) == {"shop": (address,)}
    assert IncrementalPrivateNetworks().update(machine.state) == {"shop": (address,)}


@pytest.mark.parametrize("seed", range(10))
def test_incremental_members_match_full_computation(seed: int) -> None:
    rng, members, state = random.Random(seed), IncrementalPrivateNetworks(), _initial_state()
    has_had_members = False
    for number in range(300):
        state = _random_change(rng, state, number)
        if rng.random() < 0.1:
            key = rng.choice(sorted(state.specs))
            moved = replace(state.specs[key], network=rng.choice(("", "shop", "lab")))
            state = replace(state, specs=state.specs | {key: moved})
        if rng.random() < 0.7:  # a slow node skips states
            networks = members.update(state)
            assert list(networks.items()) == list(private_network_members(state).items())
            assert members.update(replace(state, index=state.index + 1)) is networks
            has_had_members |= bool(networks)
    assert has_had_members
