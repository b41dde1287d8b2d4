"""Tests that a new host's certificate is served at once, before it has a filter chain."""

from __future__ import annotations

import ssl
from collections import Counter

import pytest
import pytest_asyncio

from reconciler.edge import controller
from reconciler.edge.envoy import supervisor
from reconciler.edge.envoy.listeners import CERTIFICATE_SLOTS, TemporaryCertificateSlots
from reconciler.fsm.state import State
from reconciler.language.spec import Route
from tests.edge.backends import EchoBackend
from tests.edge.helpers import make_site
from tests.edge.hosts import FakePublicCa, IssuedCertificate, serial_number
from tests.edge.http3 import connect_http3
from tests.edge.nodes import EdgeNode, LoadGenerator, RequestFunction
from tests.edge.states import (
    FakeLedger,
    service_spec,
    with_alloc,
    with_live_service,
    with_next_index,
    with_secret,
    without_service,
)

PUBLIC_CA = FakePublicCa()


@pytest_asyncio.fixture
async def node(node: EdgeNode, web: EchoBackend, monkeypatch: pytest.MonkeyPatch) -> EdgeNode:
    """Provide a node with empty slots, where new certificates stay until `promote_certificates`."""
    monkeypatch.setattr(controller, "CHAIN_PROMOTION_DELAY_S", 600.0)
    monkeypatch.setattr(supervisor, "HTTP3_DEBOUNCE_S", 0.05)
    state, _ = with_host(State(), web, "old.example.com")
    state, _ = with_host(state, web, "*.example.org")
    node.enable_https().start(FakeLedger(state))
    await node.wait_until_confirmed()
    await promote_certificates(node)
    return node


def with_host(
    state: State, backend: EchoBackend, host: str, *names: str
) -> tuple[State, IssuedCertificate]:
    """Add a service with a host and a certificate; return the state and the certificate."""
    number, issued = len(state.services) + 1, PUBLIC_CA.issue(*(names or (host,)))
    name = f"s{number}"
    state = with_secret(state, name, issued.chain + issued.key)
    state = with_live_service(
        state,
        service_spec(name, backend.port, Route(host=host, tls_secret=name)),
        f"127.77.0.{number}",
    )
    return with_alloc(state, f"{name}-a", name, backend.address, backend.port), issued


async def promote_certificates(node: EdgeNode) -> None:
    """Skip the quiet period, and wait until all new certificates have filter chains."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(controller, "CHAIN_PROMOTION_DELAY_S", 0.05)
        await node.apply_state(with_next_index(node.log.state))
        await node.wait_until(lambda _: not node.builder.certificate_slots.has_occupied_slots)


def https_requests(node: EdgeNode, host: str) -> RequestFunction:
    """Return a function that sends each HTTPS request on a new connection."""

    async def send() -> Counter[object]:
        client = node.https_client(host, PUBLIC_CA.root)
        try:
            result = await client.request()
        finally:
            client.close()
        return Counter([(result.status, result.serial)])

    return send


@pytest.mark.slow
async def test_new_certificate_is_served_immediately_and_throughout_promotion(
    node: EdgeNode, web: EchoBackend
) -> None:
    state, new = with_host(node.log.state, web, "new.example.com")
    await node.apply_state(state)
    load = LoadGenerator(https_requests(node, "new.example.com"))
    async with connect_http3(
        node.ingress.address, node.ingress.https_port, "new.example.com", PUBLIC_CA.root.encode()
    ) as client:
        assert (await client.request("new.example.com")).status == 200
        await load.wait_for_results(3)
        await promote_certificates(node)
        assert (await client.request("new.example.com")).status == 200
    await load.wait_for_results(3)
    assert set(await load.stop()) == {(200, serial_number(new))}


@pytest.mark.slow
async def test_agent_restart_keeps_serving_certificates_in_slots(
    node: EdgeNode, web: EchoBackend
) -> None:
    state, new = with_host(node.log.state, web, "new.example.com")
    await node.apply_state(state)
    load = LoadGenerator(https_requests(node, "new.example.com"))
    await load.wait_for_results(3)
    assert node.builder.certificate_slots.has_occupied_slots
    await node.stop()
    node.start(node.log)
    await node.wait_until_confirmed()
    await promote_certificates(node)
    await load.wait_for_results(3)
    assert set(await load.stop()) == {(200, serial_number(new))}


@pytest.mark.slow
async def test_more_new_certificates_than_slots_are_all_served(
    node: EdgeNode, web: EchoBackend
) -> None:
    for count in (len(CERTIFICATE_SLOTS) - 1, 2, 1, len(CERTIFICATE_SLOTS) + 1):
        state, issued = node.log.state, {}
        for _ in range(count):
            host = f"h{len(state.services)}.example.com"
            state, issued[host] = with_host(state, web, host)
        await node.apply_state(state)
        for host, certificate in issued.items():
            assert await https_requests(node, host)() == {(200, serial_number(certificate)): 1}


async def test_new_host_below_wildcard_serves_its_own_certificate(
    node: EdgeNode, web: EchoBackend
) -> None:
    state, new = with_host(node.log.state, web, "new.example.org")
    state, any_net = with_host(state, web, "*.example.net")
    state, net = with_host(state, web, "new.example.net")
    await node.apply_state(state)
    for host, issued in (
        ("new.example.org", new),
        ("new.example.net", net),
        ("other.example.net", any_net),
    ):
        assert await https_requests(node, host)() == {(200, serial_number(issued)): 1}


async def test_certificate_in_slot_can_be_renewed_and_removed(
    node: EdgeNode, web: EchoBackend
) -> None:
    state, _ = with_host(node.log.state, web, "new.example.com")
    await node.apply_state(state)
    name, renewed = f"s{len(state.services)}", PUBLIC_CA.issue("new.example.com")
    state = await node.apply_state(with_secret(state, name, renewed.chain + renewed.key))
    assert await https_requests(node, "new.example.com")() == {(200, serial_number(renewed)): 1}
    await node.apply_state(without_service(state, name))
    with pytest.raises(ssl.SSLCertVerificationError):
        await https_requests(node, "new.example.com")()


def test_all_sites_get_chains_after_unconfirmed_publish() -> None:
    tracker, old, new = (
        TemporaryCertificateSlots(),
        make_site("old", "old.test"),
        make_site("new", "new.test"),
    )
    assert tracker.assign_certificates_to_filter_chains((old,), ()) == ((old,), {})
    tracker.record_envoy_response(acked=True)
    sites, slots = tracker.assign_certificates_to_filter_chains((new, old), ())
    assert (sites, new in slots.values()) == ((old,), True)
    tracker.record_envoy_response(acked=False)
    sites, slots = tracker.assign_certificates_to_filter_chains((new, old), ())
    assert (sites, new in slots.values()) == ((new, old), False)


def test_promoted_site_keeps_its_slot_for_http3_if_more_certificates_arrive() -> None:
    tracker = TemporaryCertificateSlots()
    first, *others = (make_site(f"s{number}", f"s{number}.test") for number in range(12))
    for sites in ((), (first,)):
        tracker.assign_certificates_to_filter_chains(sites, ())
        tracker.record_envoy_response(acked=True)
    tracker.move_to_permanent_filter_chains()
    assert tracker.assign_certificates_to_filter_chains((first,), ())[0] == (first,)
    tracker.record_envoy_response(acked=True)
    chained, slots = tracker.assign_certificates_to_filter_chains((first, *others), ())
    assert first in slots.values()
    assert {*chained, *slots.values()} == {first, *others}


def test_new_site_gets_chain_if_default_certificate_also_matches() -> None:
    tracker, new = TemporaryCertificateSlots(), make_site("new", "new.test")
    tracker.assign_certificates_to_filter_chains((), ("*.test",))
    tracker.record_envoy_response(acked=True)
    assert tracker.assign_certificates_to_filter_chains((new,), ("*.test",))[0] == (new,)
