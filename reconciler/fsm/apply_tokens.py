"""Apply the commands for API tokens, join tokens and web UI sign-in."""

from __future__ import annotations

import re

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import (
    CommandRejectedError,
    ResourceMissingError,
    copy_mapping_with_key,
    copy_mapping_without_keys,
    emit_event,
)
from reconciler.fsm.apply_release_gates import list_unused_approvals_of_token, withdraw_approval
from reconciler.fsm.certificate_hosts import live_service_specs
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.grant_scope import describe_grants
from reconciler.fsm.state import State
from reconciler.fsm.state_records import EndedSession, Token
from reconciler.fsm.token_scopes import get_given_limits

_SHA256_PATTERN = re.compile(r"[0-9a-f]{64}", re.ASCII)


MAX_TOKENS = 1_000
"""The maximum number of tokens, because every request is checked against all of them."""
MAX_SIGN_INS_PER_USER = 10
"""The maximum number of sign-in tokens that one user keeps, such as one per device."""
MAX_ENDED_SESSIONS = 20
"""For each token, because anyone who has a token can log in and out without a limit."""
MAX_JOIN_TOKEN_USES = 253
"""The maximum number of uses of a join token; no cluster has more nodes."""


def create_token(state: State, command: c.CreateToken) -> State:
    """Add an API or join token, created at the log entry's time and not yet used by any joining
    node.
    """
    token = replace(command.token, at_ms=state.time_ms, joined=())
    _validate_new_token(state, token)
    state = replace(state, tokens=copy_mapping_with_key(state.tokens, token.id, token))
    if token.issuer:
        state = replace(
            state,
            tokens=copy_mapping_without_keys(state.tokens, *_stale_sign_in_token_ids(state, token)),
        )
    return emit_event(
        state,
        "",
        ClusterEventData(kind="token_created", subject=token.id, message=_describe_scope(token)),
    )


def _stale_sign_in_token_ids(state: State, token: Token) -> list[str]:
    """Return the ids of the web UI sign-in tokens to remove: expired ones, and this user's oldest
    ones beyond the limit.

    This leaves capacity for manually created tokens.
    """
    signed_in = [other for other in state.tokens.values() if other.issuer]
    user_tokens = [
        other for other in signed_in if (other.issuer, other.name) == (token.issuer, token.name)
    ]
    user_tokens.sort(key=lambda other: (other.at_ms, other.id != token.id, other.id), reverse=True)
    return [
        other.id
        for other in signed_in
        if other.expires_ms <= state.time_ms or other in user_tokens[MAX_SIGN_INS_PER_USER:]
    ]


def configure_web_ui(state: State, command: c.ConfigureWebUi) -> State:
    """Store the web UI settings. The UI's host must be exclusive, because a service on it could
    steal users' sessions.
    """
    settings = command.pages
    conflicts = sorted(
        spec.name
        for spec in live_service_specs(state)
        if any(route.host.lower() == settings.host for route in spec.routes)
    )
    if settings.host and conflicts:
        raise CommandRejectedError(
            f"cannot serve the web UI on this host: host {settings.host} is already routed to "
            f"{', '.join(conflicts)}",
            "choose a host for the web UI that no service uses",
        )
    sign_in_method = settings.sign_in.issuer if settings.sign_in else "tokens alone"
    return emit_event(
        replace(state, ui_settings=settings),
        "",
        ClusterEventData(
            kind="pages_set", subject=settings.host or "addresses of nodes", message=sign_in_method
        ),
    )


def _validate_new_token(state: State, token: Token) -> None:
    if not token.id or token.id in state.tokens:
        raise CommandRejectedError(
            f"cannot create the token: token ID {token.id!r} already exists",
            "try again; IDs are generated at random",
        )
    if not _SHA256_PATTERN.fullmatch(token.sha256) or any(
        other.sha256 == token.sha256 for other in state.tokens.values()
    ):
        raise CommandRejectedError(
            "cannot create the token: token digest is invalid or is already used by another token"
        )
    if len(state.tokens) >= MAX_TOKENS:
        raise CommandRejectedError(
            f"the cluster has reached the limit of {MAX_TOKENS} tokens",
            "revoke one with: mill token revoke ID",
        )
    if get_given_limits(token).services and token.role != "deploy":
        raise CommandRejectedError(
            f"a token with role {token.role} cannot be limited to services",
            "use role deploy, or omit the services",
        )
    if token.role == "join" and not (1 <= token.uses <= MAX_JOIN_TOKEN_USES and token.expires_ms):
        raise CommandRejectedError("a join token must have 1 to 253 uses and an expiry time")
    if token.expires_ms and token.expires_ms <= state.time_ms:
        raise CommandRejectedError(
            "cannot create the token: the token's expiry time is in the past",
            "check the clocks of the nodes",
        )


def _describe_scope(token: Token) -> str:
    """Describe a token's role and scope for an event message."""
    limits = get_given_limits(token)
    match token.role:
        case "join":
            return f"join, for {token.uses} node{'s' * (token.uses != 1)}"
        case "deploy" if limits.grants:
            return f"deploy, with {describe_grants(limits.grants)}"
        case "deploy" if limits.services:
            return f"deploy, for {', '.join(limits.services)}"
        case _:
            return token.role


def revoke_token(state: State, command: c.RevokeToken) -> State:
    """Revoke a token. The last permanent admin token cannot be revoked, or no new token could be
    created.
    """
    token = state.tokens.get(command.id)
    if token is None:
        raise ResourceMissingError(f"token {command.id} not found")
    permanent_admin_ids = [
        t.id for t in state.tokens.values() if t.role == "admin" and not t.expires_ms
    ]
    if permanent_admin_ids == [token.id]:
        raise CommandRejectedError(
            f"cannot revoke {token.id}: it is the last admin token that does not expire",
            "create another first with: mill token create --role admin",
        )
    for source, commit in (
        list_unused_approvals_of_token(state, token) if command.ends_approvals else ()
    ):
        state = withdraw_approval(state, c.WithdrawApproval(source, commit))
    state = replace(state, tokens=copy_mapping_without_keys(state.tokens, token.id))
    return emit_event(
        state, "", ClusterEventData(kind="token_revoked", subject=token.id, message=token.role)
    )


def record_token_use(state: State, command: c.RecordTokenUse) -> State:
    """Set the last-use time of those of the given tokens that still exist, and record a logout."""
    used = {
        token_id: replace(state.tokens[token_id], used_ms=state.time_ms)
        for token_id in command.ids
        if token_id in state.tokens
    }
    ended = {
        token_id: unexpired
        for token_id, sessions in state.ended_sessions.items()
        if (unexpired := tuple(s for s in sessions if s.expires_ms >= command.forget_before_ms))
    }
    if session := command.ended_session:
        ended[session.token] = _add_ended_session(ended.get(session.token, ()), session)
    return replace(state, tokens=state.tokens | used, ended_sessions=ended)


def _add_ended_session(
    sessions: tuple[EndedSession, ...], added: EndedSession
) -> tuple[EndedSession, ...]:
    """Return a token's ended sessions, oldest first. One cut-off replaces those over the limit."""
    ordered = sorted({*sessions, added}, key=lambda session: (session.expires_ms, session.id))
    cutoff = [replace(session, id="") for session in ordered[:-MAX_ENDED_SESSIONS][-1:]]
    return (*cutoff, *ordered[-MAX_ENDED_SESSIONS:])


def set_cluster_ca(state: State, command: c.SetClusterCa) -> State:
    """Set the cluster's CA. It cannot be replaced, because the issued certificates depend on it."""
    if state.authority is not None:
        raise CommandRejectedError(
            "cannot create a certificate authority: the cluster already has a certificate authority"
        )
    return replace(state, authority=command.authority)


def check_join_token_admits_node(
    state: State, token_id: str, key_sha256: str, *, is_new_node: bool
) -> None:
    """Raise CommandRejectedError unless a join token currently allows a node to join the cluster.

    Expiry is judged at the state's time. If `is_new_node` is False, the join is a retry, which
    needs a token that has a use left or that this same key has used.
    """
    token = state.tokens.get(token_id)
    if token is None or token.role != "join":
        raise CommandRejectedError(
            "join token not found: it was revoked or never existed",
            "create a new one with: mill token create --join",
        )
    if token.expires_ms <= state.time_ms:
        raise CommandRejectedError(
            "the join token has expired", "create a new one with: mill token create --join"
        )
    if len(token.joined) >= token.uses and (is_new_node or key_sha256 not in token.joined):
        raise CommandRejectedError(
            f"the join token has no uses left: {len(token.joined)} of {token.uses} used",
            "create a new one with: mill token create --join --uses N",
        )


def consume_join_token(state: State, token_id: str, key_sha256: str) -> State:
    """Consume one use of a join token. Call `check_join_token_admits_node` first."""
    token = state.tokens[token_id]
    spent = replace(token, joined=(*token.joined, key_sha256))
    return replace(state, tokens=copy_mapping_with_key(state.tokens, token.id, spent))


def expired_token_ids(state: State, before_ms: int) -> list[str]:
    """Return the ids of the tokens that expired before `before_ms`."""
    return [t.id for t in state.tokens.values() if 0 < t.expires_ms < before_ms]
