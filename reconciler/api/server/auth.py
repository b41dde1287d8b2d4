"""Authentication and authorization with bearer tokens (RFC 6750). The cluster stores only their
hashes.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from collections.abc import Iterable
from typing import Literal

import msgspec
from starlette.datastructures import Headers

from reconciler.api.calls import Route
from reconciler.api.server.browser_session import SessionCookieCipher
from reconciler.api.server.endpoint_definitions import Endpoint
from reconciler.api.server.error_responses import ForbiddenError, UnauthorizedError
from reconciler.api.server.grant_routes import is_route_open_to_grant
from reconciler.api.server.permission_messages import describe_endpoint_action
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.sse import TOKEN_EXPIRED_MESSAGE, TOKEN_REVOKED_MESSAGE
from reconciler.api.token_formats import derive_root_token
from reconciler.api.types.tokens import SESSION_HEADER
from reconciler.errors import Unavailable
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ROOT_TOKEN_ID, Token, TokenPermission
from reconciler.fsm.token_scopes import UNLIMITED, advise_on_scopes, has_listed_calls, list_scopes

AccessLevel = Literal["nothing", "read", "bound", "deploy", "admin"]
"""A caller's access level: no token, a token's role, or `bound` for a deploy token limited to some
services.
"""
_ALL_ACCESS_LEVELS: frozenset[AccessLevel] = frozenset(
    {"nothing", "read", "bound", "deploy", "admin"}
)


class Permission(msgspec.Struct, frozen=True):
    """An entry of the permission table: a group of API actions, and the access levels that may
    perform them.

    `description` is worded as in the manual. With `own_services_only`, a token that is limited to
    some services may act only on those.
    """

    description: str
    granted_to: frozenset[AccessLevel]
    own_services_only: bool = False


PERMISSIONS: dict[str, Permission] = {
    "open": Permission(
        "check node health, join with a join token, call a signed webhook", _ALL_ACCESS_LEVELS
    ),
    "read": Permission(
        "read services, plans, events and the names of secrets", _ALL_ACCESS_LEVELS - {"nothing"}
    ),
    "clone": Permission(
        "read logs; `git clone` from the cluster",
        _ALL_ACCESS_LEVELS - {"nothing"},
        own_services_only=True,
    ),
    "services": Permission(
        "deploy, scale, restart, roll back, remove; run tasks and exec into containers",
        frozenset({"bound", "deploy", "admin"}),
        own_services_only=True,
    ),
    "images": Permission(
        "push and pull images", frozenset({"bound", "deploy", "admin"}), own_services_only=True
    ),
    "deploy": Permission(
        "sync sources, approve commits, discard hotfixes, allow previews",
        frozenset({"deploy", "admin"}),
    ),
    "push": Permission("`git push` to the cluster", frozenset({"deploy", "admin"})),
    "admin": Permission(
        "secrets, sources, nodes, tokens, volumes, certificates, backups", frozenset({"admin"})
    ),
}
"""The permission table. docs/reference/security.md lists it, and `tests/api` checks each entry."""


def required_permission(endpoint: Route) -> str:
    """Return the key in `PERMISSIONS` that an endpoint requires."""
    if endpoint.public:
        return "open"
    return (
        "services" if endpoint.role == "deploy" and endpoint.checks_service_scope else endpoint.role
    )


def has_permission(permission: str, token: Token) -> bool:
    """Return True if the token has the named permission."""
    is_limited = list_scopes(token) != UNLIMITED
    access_level: AccessLevel | Literal["join"] = "bound" if is_limited else token.role
    return access_level in PERMISSIONS[permission].granted_to


_CHALLENGE = 'Bearer realm="mill"'
_INVALID_TOKEN_CHALLENGE = _CHALLENGE + ', error="invalid_token"'


def parse_bearer_token(headers: Headers) -> str:
    """Return the bearer token from the Authorization header.

    Raises a 401 error if there is none.
    """
    scheme, _, token = headers.get("authorization", "").partition(" ")
    token = token.strip()
    if scheme.lower() != "bearer" or not token:
        raise UnauthorizedError("the request has no bearer token", challenge=_CHALLENGE)
    return token


class TokenLookup:
    """Finds a presented token among the cluster's tokens and the root token that every node has."""

    def __init__(self, cluster_key: bytes) -> None:
        self._root_token = Token(
            id=ROOT_TOKEN_ID, sha256=hash_token(derive_root_token(cluster_key))
        )

    def find_by_secret_value(self, tokens: Iterable[Token], presented: str) -> Token | None:
        """Return the token that matches `presented`, or None. Hashes are compared in constant time.

        Join tokens are not valid for the API.
        """
        hashed = hash_token(presented)
        matched = self._root_token if hmac.compare_digest(self._root_token.sha256, hashed) else None
        for token in tokens:
            if hmac.compare_digest(token.sha256, hashed) and token.role != "join":
                matched = token
        return matched


def check_token_not_expired(token: Token, now_ms: int) -> None:
    """Raise a 401 error if the token has expired."""
    if 0 < token.expires_ms <= now_ms:
        raise UnauthorizedError(TOKEN_EXPIRED_MESSAGE, challenge=_INVALID_TOKEN_CHALLENGE)


SESSION_ENDED_MESSAGE = "your session has ended"


def has_session_ended(backend: ApiServerDependencies, token: Token, headers: Headers) -> bool:
    """Return whether the web UI sent a request for a session that has logged out or expired."""
    if not (cookie := headers.get(SESSION_HEADER)):
        return False
    cipher = SessionCookieCipher(backend.cluster_key)
    session = cipher.decrypt_session(cookie, backend.clock.wall_ms())
    return session is None or session.has_logged_out(backend.ledger.state, token.id)


def check_session_not_ended(backend: ApiServerDependencies, token: Token, headers: Headers) -> None:
    """Raise a 401 error if the request belongs to a browser's session that has ended."""
    if has_session_ended(backend, token, headers):
        raise UnauthorizedError(SESSION_ENDED_MESSAGE, challenge=_INVALID_TOKEN_CHALLENGE)


TOKEN_RECHECK_INTERVAL_S = 1.0
"""How soon an open stream or session is closed after its token is revoked or expires."""
MAX_UNKNOWN_TOKEN_CHECKS = 10
"""A follower may learn of a token later than the leader that accepted it, so check this many times.
"""


async def wait_until_token_invalid(
    backend: ApiServerDependencies,
    token: Token | None,
    presented: str = "",
    headers: Headers | None = None,
) -> str:
    """Wait until a token is revoked or expires, or the browser's session in the request's `headers`
    ends, and return the reason.

    If `token` is None, this node has not replicated it yet, and looks it up by `presented`.
    """
    lookup = TokenLookup(backend.cluster_key)
    checks = 0
    while True:
        tokens = backend.ledger.state.tokens
        if token is None:
            token = lookup.find_by_secret_value(tokens.values(), presented)
            checks = checks + 1
            if token is None and checks > MAX_UNKNOWN_TOKEN_CHECKS:
                return TOKEN_REVOKED_MESSAGE
        elif token.id != ROOT_TOKEN_ID:  # the root token is not in the replicated state
            current = tokens.get(token.id)
            if current is None:
                return TOKEN_REVOKED_MESSAGE
            if 0 < current.expires_ms <= backend.clock.wall_ms():
                return TOKEN_EXPIRED_MESSAGE
        if token and headers and has_session_ended(backend, token, headers):
            return SESSION_ENDED_MESSAGE
        await asyncio.sleep(TOKEN_RECHECK_INTERVAL_S)


def hash_token(text: str) -> str:
    """Return the SHA-256 hash under which the cluster stores a token."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()


def unknown_token_error(state: State, log_error: str) -> UnauthorizedError | Unavailable:
    """Return the error for an unknown token: 401, or 503 if this node has no cluster state yet.

    `log_error` is the reason why the Raft log cannot be opened, if any.
    """
    if not state.cluster and log_error:
        return Unavailable(
            f"this node cannot open its Raft log: {log_error}",
            hint="repair the disk or free up space; the node then recovers automatically",
        )
    if not state.cluster:
        return Unavailable(
            "this node has not loaded the cluster state yet", hint="try again in a moment"
        )
    return UnauthorizedError(
        "this token is not valid for this cluster", challenge=_INVALID_TOKEN_CHALLENGE
    )


def may_use_route(route: Route, token: Token) -> bool:
    """Return whether the token's role, service limits and excluded rights allow a route."""
    scopes = list_scopes(token)
    if has_listed_calls(scopes):
        return any(is_route_open_to_grant(route, scope) for scope in scopes)
    if route.admits_secret_setters and token.sets_secrets:
        return True
    return has_permission(required_permission(route), token) and route.right not in token.without


def check_token_may_call_endpoint(endpoint: Endpoint, token: Token) -> None:
    """Raise a 403 error if the token's role, service limits or excluded rights forbid
    the endpoint.
    """
    if may_use_route(endpoint, token):
        return
    scopes = list_scopes(token)
    if endpoint.right is not None and has_permission(required_permission(endpoint), token):
        check_token_has_permission(endpoint.right, token)
    if scopes != UNLIMITED:
        raise ForbiddenError(
            f"this token may not {describe_endpoint_action(endpoint)}",
            hint=advise_on_scopes(scopes),
        )
    raise ForbiddenError(
        f"a token of role {token.role} may not {describe_endpoint_action(endpoint)}",
        hint=f"use a token of role {endpoint.role}"
        + (", or one created with --set-secrets" if endpoint.admits_secret_setters else ""),
    )


def check_token_has_permission(right: TokenPermission, token: Token) -> None:
    """Raise a 403 error if the token was created without the given right (`exec` or `secrets`)."""
    if right in token.without:
        action = {"exec": "run commands in containers", "secrets": "read secrets"}[right]
        scopes = list_scopes(token)
        hint = f"use another token; this one was created with --no-{right}"
        if not all(scope.can_exec for scope in scopes):
            hint = advise_on_scopes(scopes)
        raise ForbiddenError(f"this token may not {action}", hint=hint)
