"""Handlers for API tokens, join tokens and the web UI's login settings.

A token is shown once, when it is created, and is stored only as a hash.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import re
import ssl

from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.address import address_to_base_url
from reconciler.api.server import responses
from reconciler.api.server.auth import hash_token, parse_bearer_token
from reconciler.api.server.browser_session import (
    LOGIN_LINK_TTL_MS,
    BrowserSession,
    SessionCookieCipher,
)
from reconciler.api.server.endpoint_definitions import (
    Endpoint,
    RequestContext,
    find_idempotent_request_result,
    idempotent_request_id,
    parse_bounded_duration_ms,
)
from reconciler.api.server.error_responses import ForbiddenError
from reconciler.api.server.lookups import require_node_join_support
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.token_formats import (
    MAX_LOGIN_ADDRESSES,
    JoinToken,
    LoginCode,
    format_join_token,
    format_login_code,
)
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.tokens import (
    CallerTokenResponse,
    ConfigureWebUiRequest,
    CreateTokenRequest,
    CreateTokenResponse,
    LoginLinkResponse,
    SingleSignOnSettings,
    TokenList,
    TokenRow,
    WebUiSettingsResponse,
)
from reconciler.errors import Conflict, NotFound, Unavailable, Unprocessable
from reconciler.fsm.apply_tokens import MAX_JOIN_TOKEN_USES
from reconciler.fsm.commands import ConfigureWebUi, CreateToken, RevokeToken
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    UI_ROLES,
    SignInProvider,
    Token,
    TokenPermission,
    UiSettings,
)
from reconciler.language.shared_limits_and_parsers import MAX_DURATION_MS, NAME_RE
from reconciler.ledger.replicated_state import ProposalRejectedError

SECRET_BYTES = 32
ID_BYTES = 5
"""Eight base32 characters: enough to distinguish a thousand tokens, and short enough to type."""
API_TOKEN_PREFIX = "mill_"  # noqa: S105
"""Makes a leaked token recognizable, including to secret scanners."""
MAX_SERVICES = 100
MAX_NAME_CHARS = 60
MAX_ISSUER_CHARS = 300
DEFAULT_JOIN_TOKEN_TTL_MS = 3_600_000
"""Join tokens expire after an hour by default."""


async def create_token(ctx: RequestContext) -> Response:
    """Create a token. This response is the only place where its secret value is shown."""
    body = ctx.decode_body(CreateTokenRequest)
    if body.set_secrets:
        body = _restrict_secret_setter(body)
    without = _validate_excluded_rights(ctx, body)
    if body.join:
        return await _create_join_token(ctx, body)
    if body.role is None:
        raise Unprocessable(
            "cannot create an API token: a token needs a role",
            hint="set role to admin, deploy or read, or set join",
        )
    if body.uses is not None:
        raise Unprocessable(
            "cannot create the token: the field `uses` applies only to join tokens",
            hint="omit uses, or set join",
        )
    if body.services and body.role != "deploy":
        raise Unprocessable(
            f"a token of role {body.role} cannot be limited to services",
            hint="use the role deploy, or omit the services",
        )
    secret = API_TOKEN_PREFIX + _random_urlsafe_text(ctx, SECRET_BYTES)
    token = Token(
        id=_new_token_id(ctx),
        sha256=hash_token(secret),
        role=body.role,
        services=_validate_services(body),
        expires_ms=_compute_expiry_ms(ctx, body.expires, 0),
        name=_normalize_token_name(body.name or ""),
        without=without,
        sets_secrets=bool(body.set_secrets),
        issuer=_validate_issuer(body),
    )
    return await _store_token_and_respond(ctx, token, secret)


def _restrict_secret_setter(body: CreateTokenRequest) -> CreateTokenRequest:
    """Return the request for a token that sets secrets, without the rights that would read them."""
    if body.role not in ("deploy", "read") or body.services:
        raise Unprocessable(
            "--set-secrets applies only to a token of role deploy or read that is not limited to "
            "services",
            hint="secrets belong to the whole cluster; for an admin who may not read them, use "
            "--role admin --no-secrets --no-exec",
        )
    return replace(body, without=("exec", "secrets")) if body.role == "deploy" else body


def _validate_excluded_rights(
    ctx: RequestContext, body: CreateTokenRequest
) -> tuple[TokenPermission, ...]:
    """Validate and return the rights (`exec`, `secrets`) that a new token is created without.

    They must include every right that the caller lacks. This also applies to join tokens, because a
    joined machine can decrypt every secret.
    """
    without = tuple(sorted(set(body.without or ())))
    if without and body.role not in ("deploy", "admin"):
        raise Unprocessable(
            "cannot create the token: the field `without` (denied permissions) applies only to "
            "tokens of role deploy or admin",
            hint="omit it: other tokens cannot run commands or read secrets anyway",
        )
    for right in ctx.token.without if ctx.token else ():
        if right not in without and body.role != "read":
            raise ForbiddenError(
                f"this token was created with --no-{right}, so it can only create "
                "tokens with the same restriction",
                hint=f"add --no-{right}, or use another token",
            )
    return without


def _validate_issuer(body: CreateTokenRequest) -> str:
    issuer = body.issuer or ""
    if issuer and not (body.name and body.expires):
        raise Unprocessable(
            "cannot create the token: a single sign-on token (one with an issuer) needs a name and "
            "an expiry",
            hint="set name and expires, or omit issuer",
        )
    return issuer[:MAX_ISSUER_CHARS]


async def _create_join_token(ctx: RequestContext, body: CreateTokenRequest) -> Response:
    if body.role is not None or body.services or body.name:
        raise Unprocessable(
            "a join token cannot have a role, services or a name",
            hint="omit them: a join token only lets nodes join the cluster",
        )
    uses = 1 if body.uses is None else body.uses
    if not 1 <= uses <= MAX_JOIN_TOKEN_USES:
        raise Unprocessable(
            f"invalid number of uses for the join token: {uses}",
            hint=f"use a number from 1 to {MAX_JOIN_TOKEN_USES}",
        )
    local_node = ctx.local_cluster_state.nodes.get(ctx.server_dependencies.node)
    if local_node is None:
        raise Unavailable(
            "cannot create a join token: this node does not know its own address yet",
            hint="try again",
        )
    secret = _random_urlsafe_text(ctx, SECRET_BYTES)
    token = Token(
        id=_new_token_id(ctx),
        sha256=hash_token(secret),
        role="join",
        uses=uses,
        expires_ms=_compute_expiry_ms(ctx, body.expires, DEFAULT_JOIN_TOKEN_TTL_MS),
    )
    text = format_join_token(
        JoinToken(
            address=local_node.api.partition("://")[2] or local_node.api,
            fingerprint=_ca_fingerprint(require_node_join_support(ctx).ca_pem),
            id=token.id,
            secret=secret,
            prefix=ctx.local_cluster_state.prefix,
            clear=ctx.local_cluster_state.clear,
        )
    )
    return await _store_token_and_respond(ctx, token, text)


async def list_tokens(ctx: RequestContext) -> Response:
    """List all tokens, oldest first, without their secret values."""
    state = await ctx.read_cluster_state()
    rows = sorted(state.tokens.values(), key=lambda token: (token.at_ms, token.id))
    return responses.json_response(
        TokenList(
            index=state.index,
            tokens=tuple(map(_build_token_row, rows)),
            stale=responses.stale_read_response_field(ctx),
        )
    )


async def revoke_token(ctx: RequestContext) -> Response:
    """Revoke a token, effective when the response is sent."""
    name = ctx.path_param("id")
    if name not in ctx.local_cluster_state.tokens:
        # The caller may have sent the token itself by mistake, so the error does not repeat it.
        raise NotFound(
            "cannot revoke the token: no token has that ID", hint="list them with: mill token list"
        )
    index = await ctx.server_dependencies.ledger.propose_command(RevokeToken(name))
    return responses.json_response(DeletedResourceResponse(index=index, name=name))


async def _store_token_and_respond(ctx: RequestContext, token: Token, text: str) -> Response:
    request = idempotent_request_id(ctx)
    previous = find_idempotent_request_result(ctx, request)
    if previous is not None:
        raise Conflict(
            f"this request already created a token, at log index {previous.index}",
            hint="a token is shown only once: find it with mill token list, revoke it, "
            "and create another with a new Idempotency-Key",
        )
    index = await ctx.server_dependencies.ledger.propose_command(
        CreateToken(token, request=request)
    )
    return responses.json_response(
        CreateTokenResponse(
            index=index,
            id=token.id,
            token=text,
            role=token.role,
            services=token.services,
            uses=token.uses if token.role == "join" else UNSET,
            expires_at=responses.format_optional_timestamp(token.expires_ms),
            name=token.name or UNSET,
            login=_build_login_code(ctx, token, text) if token.name else UNSET,
            without=token.without or UNSET,
            set_secrets=token.sets_secrets or UNSET,
        ),
        201,
    )


def _build_token_row(token: Token) -> TokenRow:
    return TokenRow(
        id=token.id,
        role=token.role,
        services=token.services,
        created_at=responses.format_optional_timestamp(token.at_ms),
        uses=token.uses,
        used=len(token.joined),
        expires_at=responses.format_optional_timestamp(token.expires_ms),
        name=token.name or UNSET,
        last_used=responses.format_optional_timestamp(token.used_ms),
        without=token.without or UNSET,
        set_secrets=token.sets_secrets or UNSET,
        issuer=token.issuer or UNSET,
    )


def _normalize_token_name(raw_name: str) -> str:
    name = " ".join(raw_name.split())
    if len(name) > MAX_NAME_CHARS or not name.isprintable():
        raise Unprocessable(
            f"invalid token name {raw_name[:MAX_NAME_CHARS]!r}",
            hint=f"use at most {MAX_NAME_CHARS} printable characters",
        )
    return name


def _build_login_code(ctx: RequestContext, token: Token, text: str) -> str:
    """Build the login code that a user passes to `mill login`, with this node's address listed
    first.
    """
    state, local_node = ctx.local_cluster_state, ctx.server_dependencies.node
    nodes = sorted(state.nodes.values(), key=lambda node: (node.name != local_node, node.name))
    addresses = tuple(node.api for node in nodes)[:MAX_LOGIN_ADDRESSES]
    uses_tls = any(address_to_base_url(node.api).startswith("https:") for node in nodes)
    return format_login_code(
        LoginCode(
            state.cluster,
            addresses,
            text,
            token.name,
            _ca_fingerprint(require_node_join_support(ctx).ca_pem) if uses_tls else "",
        )
    )


def _validate_services(body: CreateTokenRequest) -> tuple[str, ...]:
    """Validate and return the token's service names. The services need not exist yet."""
    names = tuple(sorted(set(body.services)))
    if len(names) > MAX_SERVICES:
        raise Unprocessable(
            f"too many services for one token: {len(names)}", hint=f"list at most {MAX_SERVICES}"
        )
    for name in names:
        if not NAME_RE.fullmatch(name):
            raise Unprocessable(
                f"invalid service name {name[:60]!r}", hint="use the name from the manifest"
            )
    return names


def _compute_expiry_ms(ctx: RequestContext, expires: str, default_ms: int) -> int:
    """Return a token's expiry time in ms since the epoch, or 0 if it never expires."""
    ttl_ms = parse_bounded_duration_ms(expires) if expires else default_ms
    if ttl_ms is None:
        raise Unprocessable(
            f"invalid token expiry {expires[:40]!r}",
            hint=f"use a duration such as 1h or 30d, at most {MAX_DURATION_MS // 86_400_000}d",
        )
    return ctx.server_dependencies.clock.wall_ms() + ttl_ms if ttl_ms else 0


def _ca_fingerprint(ca_pem: bytes) -> str:
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ca_pem.decode("ascii"))).hexdigest()


def _random_urlsafe_text(ctx: RequestContext, count: int) -> str:
    return (
        base64.urlsafe_b64encode(ctx.server_dependencies.random_bytes(count)).rstrip(b"=").decode()
    )


def _new_token_id(ctx: RequestContext) -> str:
    return "t-" + base64.b32encode(ctx.server_dependencies.random_bytes(ID_BYTES)).decode().lower()


async def show_caller_token(ctx: RequestContext) -> Response:
    """Return the name and permissions of the caller's token."""
    token = ctx.token
    assert token is not None, "no open call"
    return responses.json_response(
        CallerTokenResponse(
            index=ctx.local_cluster_state.index,
            id=token.id,
            name=token.name or token.id,
            role=token.role,
            services=token.services,
            expires_at=responses.format_optional_timestamp(token.expires_ms),
            without=token.without or UNSET,
            set_secrets=token.sets_secrets or UNSET,
        )
    )


async def create_login_link(ctx: RequestContext) -> Response:
    """Create a short-lived link that logs the caller's browser in to the web UI, for
    `mill open`.
    """
    if ctx.server_context.preload_ui is not None:
        ctx.server_context.preload_ui()
    until_ms = ctx.server_dependencies.clock.wall_ms() + LOGIN_LINK_TTL_MS
    sealed = SessionCookieCipher(ctx.server_dependencies.cluster_key).encrypt(
        BrowserSession(parse_bearer_token(ctx.request.headers), until_ms)
    )
    return responses.json_response(
        LoginLinkResponse(
            index=ctx.local_cluster_state.index,
            path=f"/in/{sealed}",
            expires_at=responses.format_rfc3339(until_ms),
        ),
        201,
    )


# -- web UI settings: its public host, and OpenID Connect sign-in ----------------------------------

OIDC_REDIRECT_PATH = "/signed-in"
"""The path to which the identity provider redirects after sign-in."""
MAX_SETTING_CHARS = 300
MAX_ROLES = 100
_HOSTNAME_RE = re.compile(
    r"(?=.{4,253}$)([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.)+"
    r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
)
_VISIBLE_TEXT_RE = re.compile(r"[^\x00-\x20\x7f]+")


async def show_ui_settings(ctx: RequestContext) -> Response:
    """Return the web UI's host and single sign-on settings."""
    return responses.json_response(
        _build_ui_settings_response(await ctx.read_cluster_state(), ctx.server_dependencies)
    )


async def set_ui_settings(ctx: RequestContext) -> Response:
    """Update the web UI's settings. Omitted fields stay unchanged."""
    body, before = ctx.decode_body(ConfigureWebUiRequest), ctx.local_cluster_state.pages
    pages = before
    if body.host is not UNSET:
        host = body.host.lower()
        if host and (not _HOSTNAME_RE.fullmatch(host) or host.rpartition(".")[2].isdecimal()):
            raise Unprocessable(
                f"invalid host name for the web UI: {body.host[:MAX_SETTING_CHARS]!r}",
                hint="use a DNS name that points to the nodes, such as mill.example.com",
            )
        pages = replace(pages, host=host)
    if body.sign_in is None:
        pages = replace(pages, sign_in=None)
    elif body.sign_in is not UNSET:
        pages = replace(
            pages, sign_in=await _validate_oidc_settings(ctx.local_cluster_state, body.sign_in)
        )
    await ctx.server_dependencies.ledger.propose_command(ConfigureWebUi(pages))
    await _revoke_sessions_of_other_providers(ctx.server_dependencies)
    return responses.json_response(
        _build_ui_settings_response(ctx.local_cluster_state, ctx.server_dependencies)
    )


async def _revoke_sessions_of_other_providers(backend: ApiServerDependencies) -> None:
    """Sign out the users of an OIDC provider that was removed or replaced."""
    state = backend.ledger.state
    issuer = state.pages.sign_in.issuer if state.pages.sign_in else ""
    for token in state.tokens.values():
        if token.issuer not in ("", issuer):
            with contextlib.suppress(ProposalRejectedError):  # the user has just signed out
                await backend.ledger.propose_command(RevokeToken(token.id))


async def _validate_oidc_settings(state: State, body: SingleSignOnSettings) -> SignInProvider:
    """Validate OIDC settings as far as possible without a sign-in, including the provider's
    discovery document.
    """
    from reconciler.api.server.oidc import discover_provider

    for name, value in (
        ("client", body.client),
        ("claim", body.claim),
        *(("scope", scope) for scope in body.scopes),
    ):
        if not _VISIBLE_TEXT_RE.fullmatch(value) or len(value) > MAX_SETTING_CHARS:
            raise Unprocessable(
                f"invalid OIDC {name} {value[:40]!r}",
                hint="copy it exactly from the identity provider",
            )
    if body.secret and body.secret not in state.secrets:
        raise NotFound(
            f"secret {body.secret[:MAX_SETTING_CHARS]} not found",
            hint=f"create it with: mill secret set {body.secret[:MAX_SETTING_CHARS]}",
        )
    roles = tuple((role, value) for role in UI_ROLES for value in body.roles.get(role, ()))
    if (
        not roles
        or len(roles) > MAX_ROLES
        or any(len(value) > MAX_SETTING_CHARS for _, value in roles)
    ):
        raise Unprocessable(
            f"invalid single sign-on role mapping: it has {len(roles)} claim values, but needs "
            f"between 1 and {MAX_ROLES}, of at most {MAX_SETTING_CHARS} characters each",
            hint=f"list the values of the claim {body.claim} that grant each role, with --admin, "
            "--deploy or --read",
        )
    await discover_provider(body.issuer)
    return SignInProvider(
        issuer=body.issuer,
        client=body.client,
        secret=body.secret,
        claim=body.claim,
        roles=roles,
        scopes=body.scopes,
    )


def _build_ui_settings_response(
    state: State, backend: ApiServerDependencies
) -> WebUiSettingsResponse:
    pages, port = state.pages, "" if backend.https_port == 443 else f":{backend.https_port}"
    public_urls = [f"https://{pages.host}{port}"] if pages.host else []
    url = public_urls[0] if public_urls else ""
    nodes = [address_to_base_url(state.nodes[name].api) for name in sorted(state.nodes)]
    return WebUiSettingsResponse(
        index=state.index,
        host=pages.host,
        url=url,
        sign_in=_oidc_settings_body(pages),
        back=tuple(f"{base}{OIDC_REDIRECT_PATH}" for base in (*public_urls, *nodes))
        if pages.sign_in
        else (),
    )


def _oidc_settings_body(pages: UiSettings) -> SingleSignOnSettings | None:
    sign_in = pages.sign_in
    if sign_in is None:
        return None
    return SingleSignOnSettings(
        issuer=sign_in.issuer,
        client=sign_in.client,
        secret=sign_in.secret,
        claim=sign_in.claim,
        scopes=sign_in.scopes,
        roles={
            role: values
            for role in UI_ROLES
            if (
                values := tuple(
                    value for mapped_role, value in sign_in.roles if mapped_role == role
                )
            )
        },
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/token",
        show_caller_token,
        "Get the name and permissions of the caller's token",
        role="read",
        served_by="here",
        response_type=CallerTokenResponse,
    ),
    Endpoint(
        "POST",
        "/v1/session",
        create_login_link,
        "Create a login link for the web UI, valid for one minute",
        role="read",
        served_by="here",
        response_type=LoginLinkResponse,
        status=201,
        checks_service_scope=True,
        audit_exempt=True,
    ),
    Endpoint(
        "GET",
        "/v1/tokens",
        list_tokens,
        "List tokens, without their secret values",
        role="admin",
        served_by="read",
        response_type=TokenList,
        audit_exempt=True,
    ),
    Endpoint(
        "POST",
        "/v1/tokens",
        create_token,
        "Create an API token or a join token",
        role="admin",
        served_by="lead",
        response_type=CreateTokenResponse,
        status=201,
        body_type=CreateTokenRequest,
    ),
    Endpoint(
        "DELETE",
        "/v1/tokens/{id}",
        revoke_token,
        "Revoke a token",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
    ),
    Endpoint(
        "GET",
        "/v1/pages",
        show_ui_settings,
        "Get the host and single sign-on settings of the web UI",
        role="read",
        served_by="read",
        response_type=WebUiSettingsResponse,
    ),
    Endpoint(
        "PUT",
        "/v1/pages",
        set_ui_settings,
        "Configure the host or single sign-on of the web UI",
        role="admin",
        served_by="lead",
        body_type=ConfigureWebUiRequest,
        response_type=WebUiSettingsResponse,
    ),
)
