"""The result of a submitted form, which the next page shows beside the form's button."""

from __future__ import annotations

import msgspec

from reconciler.errors import MillError

_MESSAGE_BY_ACTION = {
    "approve": "Commit approved",
    "backup": "Backup started",
    "cancel": "Cancellation requested",
    "discard": "Hotfix discarded",
    "drain": "Drain requested",
    "forget": "Volume marked as lost",
    "pause": "Schedule paused",
    "release": "Release requested",
    "resolve": "Hotfix resolved",
    "restore": "Restore started",
    "resume": "Source resumed",
    "revoke": "Token revoked",
    "silence": "Alarm silenced",
    "spawn": "Run started",
    "stop": "Stop requested",
    "suspend": "Source suspended",
    "sync": "Sync requested",
    "undrain": "Node undrained",
    "unpause": "Schedule resumed",
    "unsilence": "Silence ended",
    "verify": "Verification started",
    "withdraw": "Approval withdrawn",
}
"""The message for each accepted form, which claims only what the API's response proves. A form that
starts a deploy leads to its page.
"""


class FormResult(msgspec.Struct, frozen=True):
    """Either the `message` for an accepted form, or the `error` that refused it.

    `subject` is the path of the form's object, such as `/volumes/data`; "" is the top of the page.
    """

    subject: str
    message: str = ""
    error: MillError | None = None
    warnings: tuple[str, ...] = ()


def build_refusal(path: str, error: MillError) -> FormResult:
    return FormResult(_split_form_path(path)[0], error=error)


def build_acceptance(path: str, warnings: tuple[str, ...] = ()) -> FormResult | None:
    """Return the result of the accepted form at `path`, or None if there is no such form."""
    subject, action = _split_form_path(path)
    message = _MESSAGE_BY_ACTION.get(action)
    return FormResult(subject, message, warnings=warnings) if message else None


def _split_form_path(path: str) -> tuple[str, str]:
    """Return the path of a form's object, and the name of its action."""
    parts = path.split("/")
    length = 4 if path.startswith("/settings/") else 3
    return "/".join(parts[:length]), "".join(parts[length : length + 1])
