"""Limit the rate of failed authentications from each client address."""

from __future__ import annotations

import ipaddress
from collections import OrderedDict

import msgspec
from starlette.requests import Request

from reconciler.errors import MillError
from reconciler.util.clock import Clock

AUTH_FAILURE_BURST = 30
"""Enough failures for a team behind one address whose token was just revoked."""
AUTH_FAILURES_PER_S = 1.0
MAX_TRACKED_ADDRESSES = 4_096
"""Beyond this limit, the address with the oldest failure is evicted."""
_IPV6_PREFIX_LENGTH = 64


class TooManyRequestsError(MillError):
    """Too many invalid tokens came from this address: 429. `retry_after_s` is in whole seconds."""

    problem_type = "too-many-requests"
    status = 429

    def __init__(self, retry_after_s: int) -> None:
        super().__init__(
            "too many invalid tokens from this address",
            hint=f"try again in {retry_after_s} s with a valid token",
        )
        self.retry_after_s = retry_after_s


class _FailureBucket(msgspec.Struct):
    remaining: float
    updated_s: float


class AuthFailureLimiter:
    """Limits failed authentications per client address, with a bounded set of token buckets.

    It stops guessing from flooding the log and the event loop, and never blocks a valid token.
    Tokens have at least 192 bits, so their security does not depend on this limit.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._buckets: OrderedDict[str, _FailureBucket] = OrderedDict()

    def rate_limit_error(self, host: str) -> TooManyRequestsError | None:
        """Return a 429 error if the host has used up its failed attempts, otherwise None."""
        bucket = self._buckets.get(_rate_limit_key(host))
        if bucket is None:
            return None
        remaining = self._remaining_attempts(bucket)
        return (
            None
            if remaining >= 1
            else TooManyRequestsError(max(1, round((1 - remaining) / AUTH_FAILURES_PER_S)))
        )

    def record_failure(self, host: str) -> None:
        """Count one failed authentication from the host."""
        key = _rate_limit_key(host)
        bucket = self._buckets.pop(
            key, _FailureBucket(float(AUTH_FAILURE_BURST), self._clock.monotonic())
        )
        remaining = max(0.0, self._remaining_attempts(bucket) - 1)
        self._buckets[key] = _FailureBucket(remaining, self._clock.monotonic())
        if len(self._buckets) > MAX_TRACKED_ADDRESSES:
            self._buckets.popitem(last=False)

    def _remaining_attempts(self, bucket: _FailureBucket) -> float:
        elapsed_s = self._clock.monotonic() - bucket.updated_s
        return min(float(AUTH_FAILURE_BURST), bucket.remaining + elapsed_s * AUTH_FAILURES_PER_S)


def client_address_for_rate_limit(request: Request) -> str:
    """Return the client address against which failed authentications are counted."""
    return request.client.host if request.client is not None else ""


def _rate_limit_key(host: str) -> str:
    """Return the address or, for IPv6, its /64 network, since one machine may own all of it."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host
    if address.version == 4:
        return host
    return str(ipaddress.ip_network((address, _IPV6_PREFIX_LENGTH), strict=False))
