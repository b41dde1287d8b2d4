"""Certificate records in the state machine, and the renewal schedule derived from them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from reconciler.executor.leader.certificates.dns import (
    HostDnsChecker,
    HostDoesNotResolveToClusterError,
)
from reconciler.executor.leader.certificates.renewal_loop import (
    HOUR_MS,
    acme_outage_retry_delay_ms,
    host_order_retry_delay_ms,
    hosts_due_for_order,
    list_certificate_problems,
    pick_renewal_time_in_window,
    renewal_time_ms,
)
from reconciler.fsm import commands as c
from reconciler.fsm.certificate_hosts import hosts_needing_acme_certificate
from reconciler.fsm.state_records import (
    ACME_SERVER_ENTRY,
    AcmeAccount,
    AcmeOrder,
    CertificateRecord,
    EncryptedText,
    HttpChallengeResponse,
)
from reconciler.language.spec import Route
from tests.fsm.machine import FsmDriver, make_cluster, make_service

DAY_MS = 24 * HOUR_MS
SEALED_PAIR = EncryptedText(b"n" * 12, b"sealed")
HOST, OTHER_HOST = "app.example.com", "www.example.com"


def make_account(name: str = "ca") -> AcmeAccount:
    return AcmeAccount(
        directory=f"https://{name}.example/dir",
        url=f"https://{name}.example/me",
        key=SEALED_PAIR,
        contact=("ops@example.com",),
    )


def make_order(number: int = 1, server: str = "ca") -> AcmeOrder:
    return AcmeOrder(
        url=f"https://{server}.example/order/{number}",
        account=f"https://{server}.example/me",
        key=SEALED_PAIR,
        answers=(HttpChallengeResponse("token", "token.print"),),
    )


def make_keep_command(host: str, begins_ms: int, number: int = 1) -> c.StoreCertificate:
    return c.StoreCertificate(
        host=host,
        order=make_order(number).url,
        pair=SEALED_PAIR,
        begins_ms=begins_ms,
        ends_ms=begins_ms + 90 * DAY_MS,
    )


@pytest.fixture
def machine() -> FsmDriver:
    """Return a cluster with two routed hosts and an ACME account."""
    machine = make_cluster()
    machine.deploy(
        make_service("web", routes=tuple(Route(host=host) for host in (OTHER_HOST, HOST)))
    )
    assert not machine.submit(c.SetAcmeAccount(make_account()))
    return machine


def test_only_public_exact_hosts_without_tls_secret_need_acme_certificate() -> None:
    machine = make_cluster()
    machine.deploy(
        make_service(
            "web",
            routes=(
                Route(host="App.example.com"),
                Route(host="*.example.org", tls_secret="own"),
                Route(host="one.example.org"),
                Route(host="a.b.example.org"),
                Route(host="*.example.net"),
                Route(host="*"),
                Route(host="localhost"),
                Route(host="app.localhost"),
                Route(host="own.example.com", tls_secret="own"),
                Route(host="10.0.0.1"),
            ),
        )
    )
    assert list(hosts_needing_acme_certificate(machine.state)) == [
        "a.b.example.org",
        "app.example.com",
    ]


def test_host_has_one_pending_order_which_completes_once(machine: FsmDriver) -> None:
    assert not machine.submit(c.BeginCertificateOrder(HOST, make_order()))
    assert "is already in progress" in machine.submit(c.BeginCertificateOrder(HOST, make_order(2)))
    assert hosts_due_for_order(machine.state, 0, {}) == [OTHER_HOST]
    assert "no longer in progress" in machine.submit(make_keep_command(HOST, 0, number=2))
    assert not machine.submit(make_keep_command(HOST, 0))
    assert "no longer in progress" in machine.submit(make_keep_command(HOST, 0))
    assert machine.state.certificates[HOST].order is None


def test_changing_acme_server_abandons_pending_orders(machine: FsmDriver) -> None:
    assert not machine.submit(c.BeginCertificateOrder(HOST, make_order()))
    assert not machine.submit(make_keep_command(HOST, 0))
    assert not machine.submit(c.BeginCertificateOrder(OTHER_HOST, make_order(2)))
    assert not machine.submit(c.SetAcmeAccount(make_account("new")))
    assert "account has changed" in machine.submit(
        c.BeginCertificateOrder(OTHER_HOST, make_order(3))
    )
    assert machine.state.certificates[HOST].pair == SEALED_PAIR
    assert hosts_due_for_order(machine.state, 1, {}) == [HOST, OTHER_HOST]
    assert not machine.submit(c.SetAcmeAccount(None))
    assert hosts_due_for_order(machine.state, 1, {}) == []
    assert list(machine.state.certificates) == [HOST]


def test_three_failures_back_off_for_an_hour_unless_renewal_is_requested(
    machine: FsmDriver,
) -> None:
    now = 10**12
    for failures in (1, 2, 3):
        assert not machine.submit(c.BeginCertificateOrder(HOST, make_order(failures)))
        assert not machine.submit(
            c.FailCertificateOrder(
                host=HOST,
                error="it saw a 404",
                at_ms=now,
                retry_ms=now + host_order_retry_delay_ms(failures),
                order=make_order(failures).url,
                counts=True,
            )
        )
    assert machine.state.certificates[HOST].failures == 3
    assert hosts_due_for_order(machine.state, now + HOUR_MS - 1, {}) == [OTHER_HOST]
    assert hosts_due_for_order(machine.state, now + HOUR_MS, {}) == [HOST, OTHER_HOST]
    assert hosts_due_for_order(machine.state, now - DAY_MS, {}) == [
        HOST,
        OTHER_HOST,
    ]  # the clock went backwards
    assert (
        f"{HOST} has no certificate yet: it saw a 404"
        == list_certificate_problems(machine.state, now)[HOST]
    )
    assert not machine.submit(c.RenewCertificate(HOST))
    assert hosts_due_for_order(machine.state, now, {}) == [HOST, OTHER_HOST]
    assert "no route needs" in machine.submit(c.RenewCertificate("elsewhere.example.com"))


def test_all_hosts_wait_while_acme_server_is_unavailable(machine: FsmDriver) -> None:
    assert not machine.submit(
        c.FailCertificateOrder(
            host=ACME_SERVER_ENTRY, error="it cannot be reached", at_ms=5, retry_ms=50, counts=True
        )
    )
    assert hosts_due_for_order(machine.state, 10, {}) == []
    assert hosts_due_for_order(machine.state, 50, {}) == [HOST, OTHER_HOST]
    assert not machine.submit(c.BeginCertificateOrder(HOST, make_order()))
    assert ACME_SERVER_ENTRY not in machine.state.certificates
    assert [acme_outage_retry_delay_ms(n) for n in (1, 2, 100)] == [30_000, 60_000, 1_800_000]
    assert [acme_outage_retry_delay_ms(n, 2_000) for n in (1, 5, 100)] == [2_000, 2_000, 1_800_000]


def test_retry_delay_is_capped_at_a_day_and_lower_for_short_lifetimes() -> None:
    assert host_order_retry_delay_ms(100) == host_order_retry_delay_ms(100, 90 * DAY_MS) == DAY_MS
    assert host_order_retry_delay_ms(100, DAY_MS) == 2 * HOUR_MS


def test_unrouted_host_is_trimmed_after_its_certificate_expires(machine: FsmDriver) -> None:
    assert not machine.submit(c.BeginCertificateOrder(HOST, make_order()))
    assert not machine.submit(make_keep_command(HOST, 0))
    machine.deploy(make_service("web", routes=(Route(host=OTHER_HOST),)))
    assert not machine.submit(c.Trim(90 * DAY_MS))
    assert HOST in machine.state.certificates
    assert not machine.submit(c.Trim(90 * DAY_MS + 1))
    assert machine.state.certificates == {}


@given(
    lifetime_ms=st.integers(1, 400 * DAY_MS), advised_ms=st.none() | st.integers(0, 500 * DAY_MS)
)
def test_certificate_is_renewed_within_its_lifetime(
    lifetime_ms: int, advised_ms: int | None
) -> None:
    record = CertificateRecord(pair=SEALED_PAIR, begins_ms=0, ends_ms=lifetime_ms)
    renew_at_ms = renewal_time_ms(record, advised_ms)
    assert 0 <= renew_at_ms <= lifetime_ms
    if advised_ms is not None:
        assert renew_at_ms <= advised_ms
    elif lifetime_ms >= 10 * DAY_MS:
        assert renew_at_ms == 2 * lifetime_ms // 3


def test_renewal_times_are_spread_across_window_by_host() -> None:
    hosts = [f"{number}.example.com" for number in range(100)]
    times = {pick_renewal_time_in_window(host, 1_000, 2_000) for host in hosts}
    assert len(times) > 50
    assert all(1_000 <= time_ms <= 2_000 for time_ms in times)
    assert pick_renewal_time_in_window(HOST, 5, 5) == 5


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        (["10.0.0.1", "2a01::5"], "its AAAA record points to 2a01::5"),
        (["10.0.0.1"], "resolves only to 10.0.0.1, which is not publicly reachable"),
        (["10.0.0.1", "9.9.9.9"], ""),
        (["9.9.9.9", "2a01::1"], "check that port 80 of 2a01::1 is open"),
    ],
)
async def test_validation_failure_reports_suspicious_dns_records(
    machine: FsmDriver, addresses: list[str], expected: str
) -> None:
    async def resolve_host(_: str) -> list[str]:
        return addresses

    letsencrypt_account = replace(
        make_account(), directory="https://acme-v02.api.letsencrypt.org/directory"
    )
    assert not machine.submit(c.SetAcmeAccount(letsencrypt_account))
    diagnosis = await HostDnsChecker(resolve_host, lambda: ["2a01::1"]).diagnose(
        HOST, machine.state
    )
    assert expected in diagnosis
    assert bool(expected) is bool(diagnosis)


@pytest.mark.parametrize(
    ("addresses", "error"),
    [
        (["127.0.1.1"], ""),
        (["127.0.1.1", "::1"], ""),
        (["127.0.1.1", "9.9.9.9"], "resolves to 9.9.9.9, which is not a node"),
        ([], "has no address"),
        (["2a01::1"], ""),
        (["2a01::5"], "resolves to 2a01::5, which is not a node"),
    ],
)
async def test_order_needs_a_node_address_or_a_loopback_answer_from_etc_hosts(
    machine: FsmDriver, addresses: list[str], error: str
) -> None:
    async def resolve_host(_: str) -> list[str]:
        return addresses

    nodes = {
        name: replace(node, api="192.0.2.1:4400") for name, node in machine.state.nodes.items()
    }
    check = HostDnsChecker(resolve_host, lambda: ["2a01::1"]).check_resolves_to_cluster
    if error:
        with pytest.raises(HostDoesNotResolveToClusterError, match=error):
            await check(HOST, replace(machine.state, nodes=nodes))
    else:
        await check(HOST, replace(machine.state, nodes=nodes))


@pytest.mark.parametrize("is_renewal", [False, True])
def test_order_that_stays_pending_is_reported(machine: FsmDriver, is_renewal: bool) -> None:
    if is_renewal:
        assert not machine.submit(c.BeginCertificateOrder(HOST, make_order()))
        assert not machine.submit(make_keep_command(HOST, 0))
    order = replace(make_order(2), created_ms=60 * DAY_MS)
    assert not machine.submit(c.BeginCertificateOrder(HOST, order))
    assert list_certificate_problems(machine.state, 60 * DAY_MS + 60_000) == {}
    problems = list_certificate_problems(machine.state, 60 * DAY_MS + HOUR_MS)
    assert "has not completed the order" in problems[HOST]
