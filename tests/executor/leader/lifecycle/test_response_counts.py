"""`watch_errors`: which responses a node counts, and which counts cause a rollback."""

from __future__ import annotations

import pytest

from reconciler.executor.agent.http_error_counts import (
    RecentResponseCounter,
    ResponseCountsQuery,
    ResponseCountsReport,
)
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.plan.error_rate_rollback import (
    describe_error_rate_rollback,
    exceeds_error_limit,
    is_above_error_limit,
    merge_response_counts,
)
from tests.language.manifests import read_texts

SWITCH_S = 1_700_000_000


def serve(
    responses: RecentResponseCounter,
    alloc: str,
    start_s: int,
    *,
    requests: int,
    errors: int,
    clients: int = 2,
) -> None:
    """Record 50 requests a second, of which the first `errors` fail."""
    for number in range(requests):
        responses.record(
            start_s + number // 50,
            AccessLogEntry(
                alloc=alloc,
                status=500 if number < errors else 200,
                visitor=f"192.0.2.{number % clients}",
                path=f"/checkout?card={number}",
            ),
        )


def report(responses: RecentResponseCounter, age_s: int = 20) -> ResponseCountsReport:
    query = ResponseCountsQuery(
        new_allocs=("new",), old_allocs=("old",), switch_age_s=age_s, with_visitors=True
    )
    return responses.report(query, SWITCH_S + age_s)


@pytest.mark.parametrize("visitors", [20, 1_000])
@pytest.mark.parametrize(("victims", "reverted"), [("crawler", False), ("visitors", True)])
def test_errors_count_only_if_enough_clients_get_them(
    victims: str, visitors: int, reverted: bool
) -> None:
    nodes = [RecentResponseCounter(), RecentResponseCounter()]
    for number in range(2_000):
        for group, address in (("crawler", number // 2 % 2), ("visitors", number // 2 % visitors)):
            status = 500 if group == victims else 200
            entry = AccessLogEntry(alloc="new", status=status, visitor=f"{group}-{address}")
            nodes[number % 2].record(SWITCH_S + 1, entry)
    counts = merge_response_counts(report(node).new for node in nodes)
    assert (counts.errors, counts.requests) == (2_000, 4_000)
    assert is_above_error_limit(counts, 20) is reverted


@pytest.mark.parametrize(
    ("old_errors", "requests", "errors", "clients", "reverted"),
    [
        pytest.param(0, 100, 30, 2, True, id="bad release"),
        pytest.param(0, 0, 0, 2, False, id="no traffic"),
        pytest.param(0, 100, 100, 1, False, id="one client"),
        pytest.param(30, 100, 30, 2, False, id="old version failed equally"),
        pytest.param(15, 100, 30, 2, False, id="exactly twice the old rate"),
        pytest.param(15, 100, 31, 2, True, id="more than twice the old rate"),
        pytest.param(0, 9, 9, 2, False, id="nine errors"),
        pytest.param(0, 10, 10, 2, True, id="ten errors"),
        pytest.param(0, 400, 20, 2, False, id="exactly at the limit"),
        pytest.param(0, 400, 21, 2, True, id="above the limit"),
    ],
)
def test_rollback_needs_every_condition(
    old_errors: int, requests: int, errors: int, clients: int, reverted: bool
) -> None:
    responses = RecentResponseCounter()
    serve(responses, "old", SWITCH_S - 10, requests=100, errors=old_errors)
    serve(responses, "new", SWITCH_S, requests=requests, errors=errors, clients=clients)
    counts = report(responses)
    assert exceeds_error_limit(counts.new, counts.old, 5) is reverted


def test_new_errors_expire_after_a_minute_and_the_baseline_does_not() -> None:
    responses = RecentResponseCounter()
    serve(responses, "old", SWITCH_S - 500, requests=100, errors=100)
    serve(responses, "old", SWITCH_S - 10, requests=100, errors=7)
    serve(responses, "new", SWITCH_S, requests=100, errors=30)
    serve(responses, "new", SWITCH_S + 3590, requests=50, errors=0)
    counts = report(responses, age_s=3600)
    assert (counts.old.requests, counts.old.errors) == (100, 7)
    assert (counts.new.requests, counts.new.errors, counts.new.clients) == (50, 0, ())
    assert counts.new.total_requests == 150


@pytest.mark.parametrize(
    ("alloc", "status", "details"),
    [
        ("", 503, "direct_response"),
        ("new", 0, "downstream_remote_disconnect"),
        ("new", 101, "via_upstream"),
        ("new", 503, "upstream_reset_before_response_started{overflow}"),
    ],
)
def test_requests_that_say_nothing_about_the_version_are_not_counted(
    alloc: str, status: int, details: str
) -> None:
    responses = RecentResponseCounter()
    responses.record(
        SWITCH_S, AccessLogEntry(alloc=alloc, status=status, visitor="a", path="/", why=details)
    )
    assert report(responses).new.requests == 0


def record_many(
    responses: RecentResponseCounter, alloc: str, path: str, status: int, waited_ms: int, why: str
) -> None:
    for number in range(20):
        entry = AccessLogEntry(
            alloc=alloc,
            path=path.format(f"{alloc}{number}"),
            status=status,
            why=why,
            visitor=f"192.0.2.{number}",
            duration_ms=waited_ms + 5000,
            upload_ms=5000,
        )
        responses.record(SWITCH_S + (1 if alloc == "new" else -1), entry)


QUICK, SLOW = (200, 20, "via_upstream"), (200, 25_000, "via_upstream")
GAVE_UP, CANCELLED = (0, 3000, "http2.remote_reset"), (0, 300, "downstream_remote_disconnect")
LEFT_STREAM = (200, 3000, "downstream_remote_disconnect")


@pytest.mark.parametrize(
    ("old", "new", "reverted"),
    [
        pytest.param({"/a": QUICK}, {"/a": GAVE_UP, "/": QUICK}, True, id="one path hangs"),
        pytest.param({"/a/{}": QUICK}, {"/a/{}": GAVE_UP, "/": QUICK}, True, id="path with IDs"),
        pytest.param({"/a": QUICK}, {"/a": LEFT_STREAM}, True, id="hang after the headers"),
        pytest.param({}, {"/a": GAVE_UP}, True, id="responds to nothing"),
        pytest.param({"/a": SLOW}, {"/a": GAVE_UP}, True, id="slow service responds to nothing"),
        pytest.param({"/a": QUICK}, {"/a": CANCELLED}, False, id="cancellations"),
        pytest.param({"/a": SLOW}, {"/a": GAVE_UP, "/": QUICK}, False, id="long poll"),
        pytest.param({"/a": GAVE_UP, "/": QUICK}, {"/a": GAVE_UP}, False, id="only long polls"),
        pytest.param({"/": QUICK}, {"/a": GAVE_UP, "/": QUICK}, False, id="new long poll"),
        pytest.param({}, {"/a": LEFT_STREAM}, False, id="only streams"),
        pytest.param({"/a": GAVE_UP}, {"/b": GAVE_UP}, False, id="old version hung too"),
        pytest.param(
            {"/a.v1.B/Get": QUICK},
            {"/a.v1.C/Get": GAVE_UP, "/": QUICK},
            False,
            id="another gRPC service",
        ),
    ],
)
def test_abandoned_requests_cause_a_rollback_only_if_the_version_hangs(
    old: dict[str, tuple[int, int, str]], new: dict[str, tuple[int, int, str]], reverted: bool
) -> None:
    responses = RecentResponseCounter()
    for alloc, traffic in (("old", old), ("new", new)):
        for path, outcome in traffic.items():
            record_many(responses, alloc, path, *outcome)
    counts = report(responses)
    assert exceeds_error_limit(counts.new, counts.old, 5) is reverted
    assert counts.new.has_other_errors is reverted


@pytest.mark.parametrize(("new_stalls", "reverted"), [(1, False), (3, True)])
def test_abandoned_requests_are_compared_with_those_of_the_old_version(
    new_stalls: int, reverted: bool
) -> None:
    responses = RecentResponseCounter()
    for alloc, stalls in (("old", 1), ("new", new_stalls)):
        for outcome in (*[GAVE_UP] * stalls, *[QUICK] * 11):
            record_many(responses, alloc, "/search", *outcome)
    counts = report(responses)
    assert exceeds_error_limit(counts.new, counts.old, 5) is reverted


def test_hangs_that_began_before_the_switch_are_not_taken_for_long_polls() -> None:
    responses = RecentResponseCounter()
    for alloc, outcome in (("old", QUICK), ("old", GAVE_UP), ("new", GAVE_UP)):
        record_many(responses, alloc, "/search", *outcome)
    counts = report(responses)
    assert is_above_error_limit(counts.new, 5)
    assert not exceeds_error_limit(counts.new, counts.old, 5)


def test_reason_has_both_rates_and_printable_paths_without_queries() -> None:
    responses = RecentResponseCounter()
    serve(responses, "old", SWITCH_S - 10, requests=200, errors=1)
    serve(responses, "new", SWITCH_S, requests=99, errors=29)
    responses.record(
        SWITCH_S + 2, AccessLogEntry(alloc="new", status=502, visitor="a", path="/a\n\x1b")
    )
    counts = report(responses)
    assert describe_error_rate_rollback("web", counts.new, counts.old, 5) == (
        "web failed 30 of 100 requests (30.0%) with HTTP 5xx, above watch_errors = 5; the previous "
        "version failed 1 of 200 requests (0.5%) in its last minute; most frequent failing paths: "
        "/checkout, /a%0A%1B"
    )


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("watch = true", "must be a duration or false"),
        ('watch_errors = 5; watch = "1m"', "needs a `route`"),
        ('watch_errors = 100; watch = "1m"; route "a" {}', "from 1 to 99"),
    ],
)
def test_watch_errors_that_could_never_act_is_rejected(body: str, message: str) -> None:
    (problem,) = read_texts(f'service "s" {{ image = "a"; port = 1; {body} }}').problems
    assert message in problem.message


def test_reason_says_that_the_service_closed_the_connections() -> None:
    def describe() -> str:
        counts = report(responses)
        return describe_error_rate_rollback("web", counts.new, counts.old, 5)

    responses, closed = RecentResponseCounter(), "the service closed the connection without"
    for why in ("lua_response", "upstream_reset_before_response_started{connection_termination}"):
        responses.record(SWITCH_S + 2, AccessLogEntry(alloc="new", status=503, why=why))
    assert f"2 of 2 requests (100.0%) because {closed}" in describe()
    responses.record(SWITCH_S + 2, AccessLogEntry(alloc="new", status=503, why="via_upstream"))
    assert f"with HTTP 5xx, or because {closed}" in describe()
