"""ACME errors, classified by how they are handled, and a runner for blocking ACME calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from reconciler.errors import MillError, Unavailable, Unprocessable
from reconciler.util.asyncio_helpers import call_in_daemon_thread

MAX_ERROR_CHARS = 500
"""The maximum length of an ACME server's error message that is kept for users."""


class AcmeUnavailableError(MillError):
    """The ACME server is unreachable, failing, or accepts no orders for this account, so all hosts
    wait.

    `wait_s` is the delay that the server requested, or 0.
    """

    problem_type = "authority-away"
    status = 502

    def __init__(self, what: str, *, hint: str = "", wait_s: float = 0.0) -> None:
        super().__init__(what, hint=hint)
        self.wait_s = wait_s


class AcmeOrderPendingError(Unavailable):
    """An order is taking long. It is polled again later, and other orders are not affected."""

    problem_type = "still-at-work"


class AcmeRateLimitedError(MillError):
    """The ACME server rate-limits orders for this host for `wait_s` seconds (0 if unspecified)."""

    problem_type = "limited"
    status = 502

    def __init__(self, what: str, wait_s: float) -> None:
        super().__init__(what, hint="wait; the order is retried when the rate limit expires")
        self.wait_s = wait_s


class AcmeRejectedError(Unprocessable):
    """The ACME server rejected a request. `kind` is the last part of the error type (RFC 8555,
    6.7).
    """

    problem_type = "authority-refused"

    def __init__(self, what: str, kind: str = "", hint: str = "") -> None:
        super().__init__(what[:MAX_ERROR_CHARS], hint=hint)
        self.kind = kind


class AcmeAccountRejectedError(AcmeRejectedError):
    """The ACME server rejects all orders of this account, for any host."""

    problem_type = "account-refused"


# Blocking calls run in daemon threads, which are abandoned after a timeout.


CALL_TIMEOUT_S = 90.0
"""The timeout for one blocking call, which may make several requests."""


async def run_in_daemon_thread[T](call: Callable[[], T]) -> T:
    """Run a blocking call in a new daemon thread. Raises AcmeUnavailableError on a timeout."""
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            return await call_in_daemon_thread(call)
    except TimeoutError:
        raise AcmeUnavailableError(
            f"the certificate authority did not respond within {CALL_TIMEOUT_S:.0f} s"
        ) from None
