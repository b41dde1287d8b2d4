"""Tests of the names that depend on who asks: own names, aliases, host names and `tasks.NAME`."""

from __future__ import annotations

from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from msgspec.structs import replace

from reconciler.edge.dns.control_messages import convert_zone_for_older_process
from reconciler.edge.dns.zone_resolver import ZoneResolver
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from reconciler.language.spec import ProjectAlias
from tests.edge.dns.lookups import build_dns_zone, list_addresses, resolve_in_state
from tests.edge.states import service_spec, with_alloc, with_live_service, with_pending_service


def with_service(
    state: State, name: str, number: int, *statuses: AllocStatus, project: str = "", **fields: Any
) -> State:
    """Add a service at 10.97.0.NUMBER, with replicas from 10.77.NUMBER.1 on."""
    spec = replace(service_spec(name, replicas=len(statuses)), **fields)
    if project:
        alias = ProjectAlias(project, name)
        spec = replace(spec, name=f"{name}-{project}", project=alias, network=project)
    state = with_live_service(state, spec, f"10.97.0.{number}")
    for host, status in enumerate(statuses, 1):
        address = f"10.77.{number}.{host}"
        state = with_alloc(state, f"{spec.name}-a{host}", spec.name, address, status=status)
    return state


@pytest.mark.parametrize("name", ["shop.mill", "shop-p.mill", "shop_api.mill"])
@pytest.mark.parametrize("status", ["pending", "starting", "running"])
def test_own_names_lead_to_the_container_until_it_is_healthy(
    name: str, status: AllocStatus
) -> None:
    state = with_service(State(), "shop", 1, "healthy", status, project="p", aliases=("shop_api",))
    resolver = ZoneResolver(build_dns_zone(state), 1)  # one cache for both clients
    query = dns.message.make_query(name, "A").to_wire()
    assert list_addresses(resolver.resolve(query, False, "10.77.1.2")) == ["10.77.1.2"]
    assert list_addresses(resolver.resolve(query, False, "10.77.1.1")) == ["10.97.0.1"]


def test_new_version_calls_itself_until_it_gets_traffic() -> None:
    state = with_service(State(), "shop", 1, "healthy")
    for live, address in ((False, "10.77.1.9"), (True, "10.97.0.1")):
        state = with_alloc(state, "shop-new", "shop", "10.77.1.9", live=live)
        assert resolve_in_state(state, "shop.mill", "10.77.1.9") == [address]
        assert ("10.77.1.9" in resolve_in_state(state, "tasks.shop.mill")) is live


@pytest.mark.parametrize(("replicas", "for_others"), [(1, ["10.97.0.1"]), (2, [])])
def test_others_never_get_a_new_containers_address_for_its_service(
    replicas: int, for_others: list[str]
) -> None:
    state = with_service(State(), "app", 2, "healthy")
    state = with_pending_service(state, service_spec("db", replicas=replicas), "10.97.0.1", "d1")
    state = with_alloc(
        state, "db-a1", "db", "10.77.1.1", status="running", live=False, routed=False, deploy="d1"
    )
    assert resolve_in_state(state, "db.mill", "10.77.1.1") == ["10.77.1.1"]
    assert resolve_in_state(state, "db.mill", "10.77.2.1") == for_others
    assert resolve_in_state(state, "db.mill") == []


def test_alias_that_is_not_ready_hides_the_service_outside() -> None:
    state = with_service(
        with_service(State(), "db", 1, "healthy"), "web", 2, "healthy", project="p"
    )
    spec = replace(service_spec("db-p"), project=ProjectAlias("p", "db"))
    state = with_pending_service(state, spec, "10.97.0.3", "d1")
    assert resolve_in_state(state, "db.mill", "10.77.2.1") == []
    assert resolve_in_state(state, "db.mill") == ["10.97.0.1"]


@pytest.mark.parametrize("name", ["mq1.mill", "mq1.internal.mill", "broker-p-a1.mill"])
def test_host_name_resolves_before_health_and_only_in_its_project(name: str) -> None:
    state = with_service(State(), "broker", 1, "starting", project="p", hostname="MQ1.internal")
    state = with_service(state, "app", 2, "healthy", project="p")
    state = with_service(state, "app", 3, "healthy", project="q")
    state = with_service(state, "app", 4, "healthy")
    answers = [resolve_in_state(state, name, f"10.77.{number}.1") for number in (2, 3, 4)]
    assert answers == [["10.77.1.1"], [], []]


def test_host_name_stays_in_its_private_network() -> None:
    state = with_service(State(), "a", 1, "healthy", hostname="mq", network="one")
    state = with_service(state, "b", 2, "healthy", hostname="mq", network="two")
    state = with_service(state, "c", 3, "healthy")
    answers = [resolve_in_state(state, "mq.mill", f"10.77.{number}.1") for number in (1, 2, 3)]
    assert answers == [["10.77.1.1"], ["10.77.2.1"], []]


@pytest.mark.parametrize(
    ("project", "hostname"), [("", "db"), ("", "db.mill"), ("p", "db"), ("p", "pg"), ("p", "db-p")]
)
def test_host_name_does_not_take_over_a_service(project: str, hostname: str) -> None:
    state = with_service(State(), "db", 1, "healthy", project=project, aliases=("pg",))
    state = with_service(state, "trial", 2, "healthy", project=project, hostname=hostname)
    state = with_service(state, "app", 3, "healthy", project=project)
    name = hostname.removesuffix(".mill") + ".mill"
    assert resolve_in_state(state, name, "10.77.3.1") == ["10.97.0.1"]


@pytest.mark.parametrize("outside", ["192.0.2.1", ""])
def test_host_name_with_dots_does_not_hide_a_name_outside(outside: str) -> None:
    state = with_service(State(), "git", 1, "healthy", hostname="git.example.com")
    resolver = ZoneResolver(build_dns_zone(with_service(state, "app", 2, "healthy")), 1)
    query = dns.message.make_query("git.example.com", "A")
    assert resolver.resolve(query.to_wire(), False, "10.77.2.1") is None
    response = dns.message.make_response(query)
    if outside:
        response.answer.append(dns.rrset.from_text("git.example.com.", 5, "IN", "A", outside))
    else:
        response.set_rcode(dns.rcode.NXDOMAIN)
    wire = resolver.complete_forwarded_response(
        query.to_wire(), response.to_wire(), False, "10.77.2.1"
    )
    assert list_addresses(wire) == [outside or "10.77.1.1"]


@pytest.mark.parametrize(
    "name", ["tasks.web.mill", "tasks.web-p.mill", "tasks.www.mill", "tasks.web"]
)
def test_tasks_name_lists_the_healthy_replicas(name: str) -> None:
    statuses = "healthy", "running", "healthy", "stopping"
    state = with_service(State(), "web", 1, *statuses, project="p", aliases=("www",))
    for client in ("10.77.1.1", "10.77.1.2"):
        assert resolve_in_state(state, name, client) == ["10.77.1.1", "10.77.1.3"]


def test_service_and_project_may_be_called_tasks() -> None:
    state = with_service(State(), "tasks", 1, "healthy", "healthy")
    state = with_service(state, "web", 2, "healthy", project="tasks")
    assert resolve_in_state(state, "tasks.mill", "10.77.1.1") == ["10.97.0.1"]
    assert resolve_in_state(state, "tasks.tasks.mill") == ["10.77.1.1", "10.77.1.2"]
    assert resolve_in_state(state, "tasks-a1.tasks.mill") == ["10.77.1.1"]
    assert resolve_in_state(state, "tasks.web.mill", "10.77.2.1") == ["10.77.2.1"]
    assert resolve_in_state(state, "tasks.example", "10.77.1.1") is None


@pytest.mark.parametrize(("payload", "limit"), [(None, 512), (4096, 1232)])
def test_many_replicas_are_truncated_over_udp_and_complete_over_tcp(
    payload: int | None, limit: int
) -> None:
    resolver = ZoneResolver(build_dns_zone(with_service(State(), "web", 1, *["healthy"] * 200)), 1)
    query = dns.message.make_query("tasks.web.mill", "A", payload=payload).to_wire()
    truncated, complete = resolver.resolve(query, False), resolver.resolve(query, True)
    assert limit - 16 < len(truncated) <= limit
    assert dns.message.from_wire(truncated).flags & dns.flags.TC
    assert not dns.message.from_wire(complete).flags & dns.flags.TC
    assert len(list_addresses(complete)) == 200


def test_zone_in_the_older_format_still_resolves_aliases() -> None:
    zone = build_dns_zone(with_service(State(), "web", 1, "healthy", project="p"))
    query = dns.message.make_query("web.mill", "A").to_wire()
    wire = ZoneResolver(convert_zone_for_older_process(zone), 1).resolve(query, False, "10.77.1.1")
    assert list_addresses(wire) == ["10.97.0.1"]


def test_short_name_resolves_without_the_search_list_only_in_containers() -> None:
    state = with_service(State(), "app", 1, "healthy", project="p", aliases=("api",), hostname="h")
    state = with_service(state, "front", 2, "healthy", project="p")
    answers = [resolve_in_state(state, name, "10.77.2.1") for name in ("app", "API", "h", "wiki")]
    assert answers == [["10.97.0.1"], ["10.97.0.1"], ["10.77.1.1"], None]
    assert resolve_in_state(state, "app-p") is None
    resolver = ZoneResolver(build_dns_zone(state), 1)
    ipv6, delegation = (
        resolver.resolve(dns.message.make_query("app", kind).to_wire(), False, "10.77.2.1")
        for kind in ("AAAA", "DS")
    )
    assert (dns.message.from_wire(ipv6).rcode(), delegation) == (dns.rcode.NOERROR, None)


@pytest.mark.parametrize("name", ["peers.es.mill", "peers.es", "peers.es-p.mill"])
def test_peers_include_replicas_that_are_not_healthy_yet(name: str) -> None:
    state = with_service(State(), "es", 1, "pending", "running", "healthy", "stopping", project="p")
    assert resolve_in_state(state, name, "10.77.1.2") == ["10.77.1.1", "10.77.1.2", "10.77.1.3"]


@pytest.mark.parametrize("removed", [("db-p", "worker-p"), ("db-p",)])
@pytest.mark.parametrize("name", ["db", "pg.mill", "db-p.mill", "tasks.pg"])
def test_stopping_container_keeps_the_names_of_a_removed_service(
    name: str, removed: tuple[str, ...]
) -> None:
    state = with_service(State(), "db", 9, "healthy")
    state = with_service(state, "db", 1, "stopping", project="p", aliases=("pg",), hostname="h")
    state = with_service(state, "worker", 2, "stopping", project="p", depends_on=("db-p",))
    state = with_service(state, "web", 3, "healthy", project="p")
    allocations = {
        key: replace(alloc, image=state.spec_of_alloc(alloc).image)
        for key, alloc in state.allocations.items()
    }
    services = {key: record for key, record in state.services.items() if key not in removed}
    state = replace(state, services=services, allocations=allocations)
    assert resolve_in_state(state, name, "10.77.2.1") == ["10.77.1.1"]
    assert "10.77.1.1" not in (resolve_in_state(state, name, "10.77.3.1") or ())


def test_stopping_container_reaches_a_service_that_is_scaled_to_zero() -> None:
    state = with_service(State(), "db", 1, "stopping", replicas=0)
    state = with_service(state, "worker", 2, "stopping", depends_on=("db",))
    assert resolve_in_state(state, "db.mill", "10.77.2.1") == ["10.77.1.1"]
