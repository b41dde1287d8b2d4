"""Record sign-ins, their refusals and sign-outs in the audit log, under the user's name."""

from __future__ import annotations

from collections import Counter
from http import HTTPStatus

from starlette.requests import Request

from reconciler.api.server.audit import MAX_FIELD_CHARS, get_client_ip_address
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.types.tokens import AuditRow
from reconciler.errors import MillError
from reconciler.util.clock import format_rfc3339

REFUSAL_WINDOW_S = 600
MAX_REFUSALS_PER_USER = 5
"""Within one window. All visitors without a name count as one user, so they hide no named one."""
MAX_REFUSALS = 20
"""Within one window. Anyone can be refused, and must not push other records out of the log."""


class SignOnAuditor:
    """Writes one node's audit records about logins, with a token or with single sign-on."""

    def __init__(self, backend: ApiServerDependencies) -> None:
        self._backend = backend
        self._refusals: Counter[str] = Counter()
        self._window_end_s = 0.0

    def record_refusal(self, request: Request, user: str, error: MillError) -> None:
        """Record a failed sign-in, unless too many are recorded already.

        `user` is "" if the provider has not named one.
        """
        now_s = self._backend.clock.monotonic()
        if not self._refusals or now_s >= self._window_end_s:
            self._refusals.clear()
            self._window_end_s = now_s + REFUSAL_WINDOW_S
        if self._is_at_limit(user):
            return
        self._refusals[user] += 1
        detail = error.what[:MAX_FIELD_CHARS]
        if self._is_at_limit(user):
            detail += f"; further refusals are omitted for up to {REFUSAL_WINDOW_S // 60} minutes"
        self.record(request, "Sign in", user, detail=detail, status=error.status)

    def _is_at_limit(self, user: str) -> bool:
        return (
            self._refusals[user] >= MAX_REFUSALS_PER_USER or self._refusals.total() >= MAX_REFUSALS
        )

    def record(
        self,
        request: Request,
        action: str,
        user: str,
        token_id: str = "",
        *,
        detail: str = "",
        status: int = HTTPStatus.OK,
    ) -> None:
        backend = self._backend
        path = request.scope["path"]
        if backend.audit is not None:
            backend.audit.write(
                AuditRow(
                    at=format_rfc3339(backend.clock.wall_ms()),
                    node=backend.node,
                    by=user,
                    token=token_id,
                    address=get_client_ip_address(request),
                    method=request.method,
                    path="/in/" if path.startswith("/in/") else path,  # omit a link's code
                    what=action,
                    name="",
                    detail=detail,
                    status=int(status),
                )
            )
