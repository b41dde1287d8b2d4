"""Build the command that replaces a token. Pure."""

from __future__ import annotations

import shlex

from reconciler.fsm.grant_scope import list_grant_options
from reconciler.fsm.state_records import Token
from reconciler.fsm.token_scopes import get_given_limits
from reconciler.language.value_formatting import format_duration

MINUTE_MS = 60_000


def format_replacement_command(token: Token) -> str:
    """Return the command that creates a token with the same permissions and lifetime.

    No command replaces a sign-on session, so the token must not be one.
    """
    words = ["mill", "token", "create"]
    if token.name:
        words += ["--name", token.name]
    if token.role == "join":
        words += ["--join", "--uses", str(token.uses)]
    else:
        words += ["--role", token.role, *_list_limit_options(token)]
    if token.expires_ms:
        # The two times are read a moment apart, so their difference is rounded.
        minutes = max(1, round((token.expires_ms - token.at_ms) / MINUTE_MS))
        words += ["--expires", format_duration(minutes * MINUTE_MS)]
    return shlex.join(words)


def _list_limit_options(token: Token) -> list[str]:
    limits = get_given_limits(token)
    if limits.grants:  # only a sign-on token has several
        options = list_grant_options(limits.grants[0])
    elif limits.project:
        options = ["--project", limits.project]
    else:
        options = [word for service in limits.services for word in ("--service", service)]
    options += [f"--no-{right}" for right in token.without if right != "exec" or not limits.grants]
    if token.sets_secrets:
        options.append("--set-secrets")
    return options
