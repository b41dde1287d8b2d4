"""Tests for the per-address rate limit on invalid tokens."""

from __future__ import annotations

from reconciler.api.server.auth_rate_limit import (
    AUTH_FAILURE_BURST,
    MAX_TRACKED_ADDRESSES,
    AuthFailureLimiter,
)
from reconciler.util.clock import FakeClock


def exhaust_bucket(failures: AuthFailureLimiter, host: str) -> None:
    for _ in range(AUTH_FAILURE_BURST):
        failures.record_failure(host)


def test_rate_limit_is_per_address() -> None:
    failures = AuthFailureLimiter(FakeClock())
    exhaust_bucket(failures, "10.0.0.1")
    error = failures.rate_limit_error("10.0.0.1")
    assert error is not None
    assert error.retry_after_s == 1
    assert failures.rate_limit_error("10.0.0.2") is None


def test_rate_limit_bucket_refills_up_to_the_burst_size() -> None:
    clock = FakeClock()
    failures = AuthFailureLimiter(clock)
    exhaust_bucket(failures, "x")
    clock.advance(1)
    assert failures.rate_limit_error("x") is None
    failures.record_failure("x")
    assert failures.rate_limit_error("x") is not None
    clock.advance(10_000)
    exhaust_bucket(failures, "x")
    assert failures.rate_limit_error("x") is not None


def test_ipv6_addresses_in_one_64_prefix_share_a_bucket() -> None:
    failures = AuthFailureLimiter(FakeClock())
    exhaust_bucket(failures, "2001:db8::1")
    assert failures.rate_limit_error("2001:db8::ffff") is not None
    assert failures.rate_limit_error("2001:db8:0:1::1") is None


def test_rate_limiter_tracks_a_limited_number_of_addresses() -> None:
    failures = AuthFailureLimiter(FakeClock())
    exhaust_bucket(failures, "first")
    for number in range(MAX_TRACKED_ADDRESSES):
        failures.record_failure(str(number))
    assert len(failures._buckets) == MAX_TRACKED_ADDRESSES
    assert failures.rate_limit_error("first") is None
