"""Authenticate and stream the requests of Docker and git, which are not API calls."""

from __future__ import annotations

import asyncio
import base64
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from starlette.datastructures import Headers
from starlette.requests import Request

from reconciler.api.server.auth import TokenLookup, check_token_not_expired
from reconciler.api.server.auth_rate_limit import client_address_for_rate_limit
from reconciler.api.server.endpoint_definitions import ServerContext
from reconciler.api.server.error_responses import UnauthorizedError
from reconciler.executor.storage.disk_space_guard import PushRejectedError
from reconciler.fsm.state_records import Token

UPLOAD_IDLE_TIMEOUT_S = 60.0
"""A client that sends nothing for this long in the middle of a body is considered dead."""
TOKEN_REPLICATION_TIMEOUT_S = 1.0
"""How long a follower waits for a new token to be replicated."""
SIGN_IN_AGAIN_HINT = "sign in again with: mill login --sso"
BASIC_AUTH_CHALLENGE = 'Basic realm="mill"'


class BasicAuthenticator:
    """Authenticates clients such as Docker and git, which use HTTP Basic (RFC 7617) instead of
    bearer tokens.
    """

    def __init__(self, server_context: ServerContext) -> None:
        self._server_context = server_context
        self._token_lookup = TokenLookup(server_context.backend.cluster_key)

    async def authenticate(self, request: Request) -> Token:
        """Return the caller's token, sent as the password of any user or as a bearer token."""
        sent_token = _parse_password(request.headers)
        if not sent_token:
            raise _login_required_error("cannot log in to the image registry: no token was sent")
        ledger = self._server_context.backend.ledger
        token = self._token_lookup.find_by_secret_value(ledger.state.tokens.values(), sent_token)
        host = client_address_for_rate_limit(request)
        if token is None:
            rate_limit_error = self._server_context.auth_failures.rate_limit_error(host)
            if rate_limit_error is not None:
                raise rate_limit_error
            if not ledger.is_leader:
                await ledger.wait_until_or_timeout(
                    TOKEN_REPLICATION_TIMEOUT_S,
                    lambda state: (
                        self._token_lookup.find_by_secret_value(state.tokens.values(), sent_token)
                        is not None
                    ),
                )
                token = self._token_lookup.find_by_secret_value(
                    ledger.state.tokens.values(), sent_token
                )
        if token is None:
            self._server_context.auth_failures.record_failure(host)
            error = _login_required_error("the password is not a valid token for this cluster")
            if ledger.state.ui_settings.sign_in:  # an expired sign-on token is soon forgotten
                error.hint += f"; if you use single sign-on, {SIGN_IN_AGAIN_HINT}"
            raise error
        try:
            check_token_not_expired(token, self._server_context.backend.clock.wall_ms())
        except UnauthorizedError as error:
            if token.issuer:
                error.hint = SIGN_IN_AGAIN_HINT
            raise
        self._server_context.backend.token_usage.record_use(token.id)
        request.scope["mill.token"] = token
        return token


async def iter_body_chunks(request: Request) -> AsyncIterator[bytes]:
    """Yield the request body, which may not fit in memory, as it arrives. Fails if the client
    stalls.
    """
    stream = aiter(request.stream())
    while True:
        try:
            async with asyncio.timeout(UPLOAD_IDLE_TIMEOUT_S):
                chunk = await anext(stream, None)
        except TimeoutError as error:
            raise PushRejectedError(
                f"the image upload timed out: no data received for {UPLOAD_IDLE_TIMEOUT_S:g} s",
                hint="push again",
            ) from error
        if chunk is None:
            return
        yield chunk


async def read_first_chunk_before_responding(
    chunks: AsyncGenerator[bytes],
) -> AsyncGenerator[bytes]:
    """Wait for the first chunk and return the complete stream, so that errors are raised before the
    response starts.
    """
    first = await anext(chunks, b"")

    async def all_chunks() -> AsyncGenerator[bytes]:
        async with contextlib.aclosing(chunks):
            yield first
            async for chunk in chunks:
                yield chunk

    return all_chunks()


def _login_required_error(message: str) -> UnauthorizedError:
    error = UnauthorizedError(message, challenge=BASIC_AUTH_CHALLENGE)
    error.hint = "log in with any user name, and a token of this cluster as the password"
    return error


def _parse_password(headers: Headers) -> str:
    scheme, _, value = headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return value.strip()
    if scheme.lower() != "basic":
        return ""
    try:
        return base64.b64decode(value.strip(), validate=True).decode().partition(":")[2].strip()
    except ValueError:  # not ASCII, not base64, or not UTF-8
        return ""
