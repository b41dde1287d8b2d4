"""Load the data for the settings pages: secret names, tokens and notifications."""

from __future__ import annotations

import shlex
from urllib.parse import quote

from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.api_client import SILENCE_DURATION, ApiResponseError, InProcessApiClient
from reconciler.ui.change_list import changes_for_display
from reconciler.ui.formatting import Json, seconds_between


async def load_secrets(api: InProcessApiClient, cluster: Json) -> Json:
    """Return the secrets' names, each with its latest known change. No value is requested."""
    latest = {
        change["subject"]: change
        for change in reversed(changes_for_display(cluster, previews=True))
        if change["kind"] == "secret"
    }
    secrets = (await api.get("/v1/secrets"))["secrets"]
    return {"secrets": [{**secret, "change": latest.get(secret["name"])} for secret in secrets]}


async def load_tokens(api: InProcessApiClient, cluster: Json) -> Json:
    """Return all tokens, newest first; `tokens` is None if the viewer may not list them."""
    try:
        tokens = (await api.get("/v1/tokens"))["tokens"]
    except ApiResponseError as error:
        if error.status != 403:
            raise
        return {"tokens": None}
    return {
        "tokens": [
            {
                **token,
                "buttons": [_revoke_action(token)],
                "expired": bool(token["expires_at"])
                and seconds_between(token["expires_at"], cluster["now"]) >= 0,
            }
            for token in reversed(tokens)
        ]
    }


def _revoke_action(token: Json) -> ActionButton:
    ident = token["id"]
    return ActionButton(
        name="Revoke",
        submit_label=f"Revoke {token.get('name', ident)}",
        role="admin",
        confirmation_text=ident,
        path=f"/settings/tokens/{ident}/revoke",
        command=f"mill token revoke {ident}",
        steps=(
            "The token stops working at once, on every node, and its sessions end.",
            "This cannot be undone.",
        ),
    )


async def load_notifications(api: InProcessApiClient) -> Json:
    """Load the data for the notification settings page: the alarm receivers, and the active alarms
    with buttons to silence them.
    """
    response = await api.get("/v1/alarms")
    # An id with a slash does not fit in one segment of the form's path.
    return {
        "receivers": response["receivers"],
        "active": [
            {**alarm, "buttons": [] if "/" in alarm["id"] else [_silence_action(alarm)]}
            for alarm in response["alarms"]
        ],
    }


def _silence_action(alarm: Json) -> ActionButton:
    path = f"/settings/notifications/{quote(alarm['id'], safe=':')}"
    command = f"mill alarms silence {shlex.quote(alarm['id'])}"
    if "silenced_until" in alarm:
        return ActionButton(
            name="End silence",
            submit_label="End silence",
            path=f"{path}/unsilence",
            command=f"{command} --off",
            steps=(
                "Notifications for this alarm resume, unless its whole kind or subject "
                "is silenced too.",
            ),
        )
    return ActionButton(
        name="Silence",
        submit_label=f"Silence for {SILENCE_DURATION}",
        path=f"{path}/silence",
        command=f"{command} --for {SILENCE_DURATION}",
        steps=(
            f"No notifications are sent for this alarm for {SILENCE_DURATION}.",
            "It stays in the list of active alarms.",
        ),
    )
