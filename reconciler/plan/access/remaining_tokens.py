"""List the tokens that stay valid after a token is revoked or a source is removed. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from reconciler.fsm.project_membership import list_project_workloads
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Token
from reconciler.fsm.token_scopes import list_scopes
from reconciler.plan.access.user_access import (
    has_expired,
    list_created_tokens,
    list_owned_tokens,
    list_tokens_with_similar_names,
)

TOKEN_ID_PREFIX = "t-"  # noqa: S105
"""Every ID has this prefix, except that of the cluster's first token, which no user has created."""


def describe_remaining_tokens(revoked: Token, tokens: Iterable[Token], now_ms: int) -> list[str]:
    """Return a line for each valid token that may have the same owner as `revoked`, or that this
    owner has created, directly or through another token.
    """
    others = [token for token in tokens if token.id != revoked.id]
    names = [revoked.name] if revoked.name else []
    related = dict.fromkeys(
        (
            *list_owned_tokens(others, names),
            *list_tokens_with_similar_names(others, names),
            *list_created_tokens(others, names, [revoked.id]),
        )
    )
    lines = [describe_token(token) for token in related if not has_expired(token, now_ms)]
    # Only admins create tokens, but a named person may have had another role before.
    if names or revoked.role == "admin":
        unrelated = [t for t in others if t not in related and not has_expired(t, now_ms)]
        lines += describe_unknown_creators(unrelated, [revoked.name or revoked.id])
    return lines


def describe_unknown_creators(tokens: Iterable[Token], users: Iterable[str]) -> list[str]:
    """Return a line for each user if any of the tokens does not record its creator."""
    if all(token.creator_id or not token.id.startswith(TOKEN_ID_PREFIX) for token in tokens):
        return []
    return [
        "older tokens do not record who created them; check with: mill audit --user "
        + shlex.quote(user)
        for user in users
    ]


def describe_project_tokens(state: State, projects: Iterable[str], now_ms: int) -> list[str]:
    """Return a line for each valid token that is limited to one of the projects, or to a service
    of it.
    """
    lines = []
    for project in sorted(projects):
        workloads = list_project_workloads(state, project)
        for token in state.tokens.values():
            is_for_project = any(
                project in (scope.projects or ()) or not workloads.isdisjoint(scope.services or ())
                for scope in list_scopes(token)
            )
            # A session ends with its rule, which has its own line.
            if is_for_project and not token.issuer and not has_expired(token, now_ms):
                owner = f" of {token.name}" if token.name else ""
                lines.append(
                    f"the {token.role} token {token.id}{owner} for project {project} is still "
                    f"valid; if nobody needs it any more, run: mill token revoke {token.id}"
                )
        lines += [
            f"access rule {rule.grant.rule} still covers project {project}; see: mill access list"
            for rule in state.ui_settings.access
            if project in rule.grant.projects
        ]
    return lines


def describe_token(token: Token) -> str:
    """Say that a token is still valid, and how to end it."""
    text = f"the {token.role} {'session' if token.issuer else 'token'} {token.id}"
    if token.name:
        text += f" of {token.name}"
    if token.creator_id and not token.issuer:
        text += f", created by {token.creator_name or token.creator_id},"
    return f"{text} is still valid; to end it, run: mill token revoke {token.id}"
