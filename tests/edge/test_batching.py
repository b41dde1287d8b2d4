"""The state changes that the edge may delay."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.edge.update_batching import is_change_only_starting_new_services
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from tests.edge.states import service_spec, with_alloc, with_live_service, with_pending_service


def with_new_db(depends_on: tuple[str, ...] = ()) -> State:
    state = with_live_service(State(), service_spec("web"), "10.97.0.1")
    state = with_alloc(state, "web-1", "web", "10.77.1.2")
    spec = replace(service_spec("db"), depends_on=depends_on)
    return with_db_replica(with_pending_service(state, spec, "10.97.0.2", "d1"), "running")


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
