"""Load the settings pages: secret names, tokens and notifications."""

from __future__ import annotations

import msgspec

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.calls.secrets import ListSecrets
from reconciler.api.calls.tokens import ListTokens
from reconciler.api.calls.web_ui import ShowUiSettings
from reconciler.api.types.alarms import AlarmReceiverRow
from reconciler.api.types.rows import SecretListEntry
from reconciler.api.types.tokens import AccessRuleRow, TokenRow
from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.change_list import ChangeView, list_change_views
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import seconds_between
from reconciler.ui.page import Page


class SecretsPage(Page, frozen=True, kw_only=True):
    """The secrets' names, each with its latest known change. No value is requested."""

    template = "secrets.html"
    secrets: list[tuple[SecretListEntry, ChangeView | None]]


async def load_secrets(api: InProcessApiClient, state: ClusterSnapshot) -> SecretsPage:
    latest = {
        change.row.subject: change
        for change in reversed(list_change_views(state, previews=True))
        if change.row.kind == "secret"
    }
    secrets = (await api.call(ListSecrets())).secrets
    return SecretsPage(secrets=[(secret, latest.get(secret.name)) for secret in secrets])


class TokenView(msgspec.Struct, frozen=True, kw_only=True):
    """A token with its Revoke button."""

    row: TokenRow
    is_expired: bool
    buttons: list[ActionButton]


class TokensPage(Page, frozen=True, kw_only=True):
    """The access rules, and all tokens, newest first; None if the viewer may not list them."""

    template = "tokens.html"
    tokens: list[TokenView] | None
    rules: tuple[AccessRuleRow, ...]


async def load_tokens(api: InProcessApiClient, state: ClusterSnapshot) -> TokensPage:
    rules = (await api.call(ShowUiSettings())).access
    try:
        tokens = (await api.call(ListTokens())).tokens
    except ApiResponseError as error:
        if error.status != 403:
            raise
        return TokensPage(tokens=None, rules=rules)
    return TokensPage(
        tokens=[
            TokenView(
                row=token,
                is_expired=seconds_between(token.expires_at, state.now) >= 0
                if token.expires_at
                else False,
                buttons=[_revoke_action(token, is_own=token.id == state.user.id)],
            )
            for token in reversed(tokens)
        ],
        rules=rules,
    )


def _revoke_action(token: TokenRow, *, is_own: bool) -> ActionButton:
    ident = token.id
    return ActionButton(
        name="Revoke",
        submit_label=f"Revoke {token.name or ident}",
        expected=None,
        confirmation_text=ident,
        path=f"/settings/tokens/{ident}/revoke",
        command=f"mill token revoke {ident}",
        steps=(
            "The token stops working at once, on every node, and its sessions end.",
            *(["This is your own token, so you are logged out."] if is_own else []),
            "This cannot be undone.",
        ),
    )


class NotificationsPage(Page, frozen=True, kw_only=True):
    """The alarm receivers."""

    template = "notifications.html"
    receivers: tuple[AlarmReceiverRow, ...]


async def load_notifications(api: InProcessApiClient) -> NotificationsPage:
    return NotificationsPage(receivers=(await api.call(ListAlarms())).receivers)
