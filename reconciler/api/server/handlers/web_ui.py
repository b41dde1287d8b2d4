"""Handlers for the web UI's settings: its public host, and OpenID Connect sign-in."""

from __future__ import annotations

import contextlib
import re

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.address import address_to_base_url
from reconciler.api.calls import web_ui as calls
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.types.tokens import SingleSignOnSettings, WebUiSettingsResponse
from reconciler.errors import NotFound, Unprocessable
from reconciler.fsm.apply_release_gates import WITHDRAWAL_FORMAT
from reconciler.fsm.commands import ConfigureWebUi, RevokeToken
from reconciler.fsm.state import State
from reconciler.fsm.state_records import UI_ROLES, SignInProvider, UiSettings
from reconciler.ledger.replicated_state import ProposalRejectedError

OIDC_REDIRECT_PATH = "/signed-in"
"""The path to which the identity provider redirects after sign-in."""
MAX_SETTING_CHARS = 300
MAX_ROLES = 100
_HOSTNAME_RE = re.compile(
    r"(?=.{4,253}$)([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.)+"
    r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
)
_VISIBLE_TEXT_RE = re.compile(r"[^\x00-\x20\x7f]+")


async def show_ui_settings(
    ctx: RequestContext, _call: calls.ShowUiSettings
) -> WebUiSettingsResponse:
    """Return the web UI's host and single sign-on settings."""
    return _build_ui_settings_response(await ctx.read_cluster_state(), ctx.server_dependencies)


async def set_ui_settings(ctx: RequestContext, call: calls.SetUiSettings) -> WebUiSettingsResponse:
    """Update the web UI's settings. Omitted fields stay unchanged."""
    body = call.body
    before = ctx.local_cluster_state.ui_settings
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
        pages = replace(pages, sign_in=await _validate_oidc_settings(ctx, body.sign_in))
    await ctx.server_dependencies.ledger.propose_command(ConfigureWebUi(pages))
    await _revoke_sessions_of_other_providers(ctx.server_dependencies)
    return _build_ui_settings_response(ctx.local_cluster_state, ctx.server_dependencies)


async def _revoke_sessions_of_other_providers(backend: ApiServerDependencies) -> None:
    """Sign out the users of an OIDC provider that was removed or replaced."""
    state = backend.ledger.state
    issuer = state.ui_settings.sign_in.issuer if state.ui_settings.sign_in else ""
    for token in state.tokens.values():
        if token.issuer not in ("", issuer):
            with contextlib.suppress(ProposalRejectedError):  # the user has just signed out
                await backend.ledger.propose_command(
                    RevokeToken(token.id, state.all_nodes_support_format(WITHDRAWAL_FORMAT))
                )


async def _validate_oidc_settings(
    ctx: RequestContext, body: SingleSignOnSettings
) -> SignInProvider:
    """Validate OIDC settings as far as possible without a sign-in, including the provider's
    discovery document.
    """
    from reconciler.api.server.oidc import check_issuer_url, discover_provider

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
    if body.secret and body.secret not in ctx.local_cluster_state.secrets:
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
    check_issuer_url(body.issuer)
    if not ctx.is_dry_run:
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
    pages = state.ui_settings
    port = "" if backend.https_port == 443 else f":{backend.https_port}"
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


CALLS = bind(
    calls.ShowUiSettings.handled_by(show_ui_settings),
    calls.SetUiSettings.handled_by(set_ui_settings),
)
