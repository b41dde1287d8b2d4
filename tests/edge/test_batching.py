"""The state changes that the edge may delay."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.edge.update_batching import (
    BATCH_DELAY_S,
    LARGE_BATCH_PENDING_STARTS,
    adds_only_services_that_are_starting,
    batch_delay_s,
    has_last_container_started,
    is_change_only_starting_new_services,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from tests.edge.states import service_spec, with_alloc, with_live_service, with_pending_service


def with_live_web() -> State:
    state = with_live_service(State(), service_spec("web"), "10.97.0.1")
    return with_alloc(state, "web-1", "web", "10.77.1.2")


def with_new_db(depends_on: tuple[str, ...] = ()) -> State:
    spec = replace(service_spec("db"), depends_on=depends_on)
    state = with_pending_service(with_live_web(), spec, "10.97.0.2", "d1")
    return with_db_replica(state, "running")


def with_db_replica(state: State, status: AllocStatus) -> State:
    return with_alloc(state, "db-1", "db", "10.77.1.3", status=status, live=False, deploy="d1")


def test_healthy_replica_of_a_new_service_may_wait() -> None:
    before = with_new_db()
    assert is_change_only_starting_new_services(before, with_db_replica(before, "healthy"))


def test_nothing_waits_in_a_deploy_with_dependencies() -> None:
    before = with_new_db(depends_on=("web",))
    assert not is_change_only_starting_new_services(before, with_db_replica(before, "healthy"))


@pytest.mark.parametrize("status", ["running", "stopping", "failed"])
def test_loss_of_a_healthy_replica_does_not_wait(status: AllocStatus) -> None:
    before = with_db_replica(with_new_db(), "healthy")
    assert not is_change_only_starting_new_services(before, with_db_replica(before, status))


def test_change_of_a_live_service_does_not_wait() -> None:
    before = with_new_db()
    after = with_alloc(with_db_replica(before, "healthy"), "web-2", "web", "10.77.1.4", deploy="d1")
    assert not is_change_only_starting_new_services(before, after)


def is_envoy_update_skipped(state: State) -> bool:
    published, desired = build_edge_routing_table(with_live_web()), build_edge_routing_table(state)
    assert desired != published
    return adds_only_services_that_are_starting(published, desired, state)


def test_envoy_gets_a_new_service_once_its_containers_have_started() -> None:
    starting, running = with_db_replica(with_new_db(), "starting"), with_new_db()
    assert is_envoy_update_skipped(starting)
    assert not is_envoy_update_skipped(running)
    assert has_last_container_started(starting, running)
    assert not has_last_container_started(running, with_db_replica(running, "healthy"))


def test_envoy_gets_a_healthy_replica_while_another_is_starting() -> None:
    state = with_db_replica(with_new_db(), "starting")
    state = with_alloc(state, "db-2", "db", "10.77.1.4", live=False, deploy="d1")
    assert not is_envoy_update_skipped(state)


def test_envoy_gets_a_new_service_at_once_in_a_deploy_with_dependencies() -> None:
    state = with_db_replica(with_new_db(depends_on=("web",)), "starting")
    assert not is_envoy_update_skipped(state)


def test_envoy_gets_a_live_service_without_endpoints_at_once() -> None:
    state = with_live_service(with_live_web(), service_spec("db"), "10.97.0.2")
    assert not is_envoy_update_skipped(state)


def test_new_service_does_not_delay_the_endpoints_of_others() -> None:
    state = with_db_replica(with_new_db(), "starting")
    assert not is_envoy_update_skipped(with_alloc(state, "web-2", "web", "10.77.1.4"))


def test_delay_is_longer_only_while_many_containers_have_yet_to_start() -> None:
    state = with_new_db()
    for number in range(2, 2 + LARGE_BATCH_PENDING_STARTS):
        assert batch_delay_s(state) == BATCH_DELAY_S
        address = f"10.77.2.{number}"
        state = with_alloc(
            state, f"db-{number}", "db", address, status="starting", live=False, deploy="d1"
        )
    assert batch_delay_s(state) > BATCH_DELAY_S
