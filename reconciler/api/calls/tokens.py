"""The API calls for tokens and login links."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Header, Query, Route
from reconciler.api.types.answers import ApiResponse
from reconciler.api.types.tokens import (
    SESSION_HEADER,
    CallerTokenResponse,
    CreateTokenRequest,
    CreateTokenResponse,
    LoginLinkResponse,
    RevokeTokenResponse,
    TokenList,
    UserRevocationResponse,
)


class ShowCallerToken(Call[CallerTokenResponse], frozen=True):
    """Get the name and permissions of the caller's token."""

    route = Route("GET", "/v1/token", role="read", served_by="here")


class CreateLoginLink(Call[LoginLinkResponse], frozen=True):
    """Create a login link for the web UI, valid once and for one minute at this node."""

    route = Route(
        "POST",
        "/v1/session",
        role="read",
        served_by="here",
        status=201,
        checks_service_scope=True,
        audit_exempt=True,
    )


class EndBrowserSession(Call[ApiResponse], frozen=True):
    """Sign out of the web UI."""

    route = Route(
        "DELETE",
        "/v1/session",
        role="read",
        headers=(Header("cookie", SESSION_HEADER, "the session", "The session's cookie"),),
    )
    cookie: str


class ListTokens(Call[TokenList], frozen=True):
    """List tokens, without their secret values."""

    route = Route("GET", "/v1/tokens", role="admin", audit_exempt=True)


class CreateToken(Call[CreateTokenResponse], frozen=True):
    """Create an API token or a join token."""

    route = Route("POST", "/v1/tokens", role="admin", status=201)
    body: CreateTokenRequest


class RevokeToken(Call[RevokeTokenResponse], frozen=True):
    """Revoke a token."""

    route = Route("DELETE", "/v1/tokens/{id}", role="admin")
    id: str
    sign_out: Annotated[bool, Query("Its user signs out, so keep its unused approvals")] = False


UserNamesParam = Annotated[tuple[str, ...], Query("One of the user's names")]
CreatedParam = Annotated[bool, Query("Also end the tokens that the user created")]
KeptTokensParam = Annotated[tuple[str, ...], Query("The ID of a token that stays valid")]


class PlanUserRevocation(Call[UserRevocationResponse], frozen=True):
    """List what revoking a user would end."""

    route = Route("GET", "/v1/revocation", role="admin", audit_exempt=True)
    user: UserNamesParam = ()
    created: CreatedParam = False
    keep: KeptTokensParam = ()


class RevokeUser(Call[UserRevocationResponse], frozen=True):
    """Revoke a user's tokens, sessions and unused approvals."""

    route = Route("POST", "/v1/revocation", role="admin")
    user: UserNamesParam = ()
    created: CreatedParam = False
    keep: KeptTokensParam = ()
