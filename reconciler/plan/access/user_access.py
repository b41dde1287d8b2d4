"""Find the tokens and approvals that belong to a user, and the tokens that the user created. Pure.

mill has no accounts, so a user is a set of names. They match in either case of their ASCII letters.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from reconciler.fsm.apply_release_gates import list_unused_approvals
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CommitApproval, Token
from reconciler.util.user_names import fold_ascii_case


def is_one_of_names(name: str, names: Iterable[str]) -> bool:
    return bool(name) and fold_ascii_case(name) in map(fold_ascii_case, names)


def list_owned_tokens(tokens: Iterable[Token], names: Collection[str]) -> list[Token]:
    """Return the tokens that have one of the names, oldest first."""
    return _sort_by_age(token for token in tokens if is_one_of_names(token.name, names))


def list_tokens_with_similar_names(tokens: Iterable[Token], names: Collection[str]) -> list[Token]:
    """Return the other tokens that may be the user's: `NAME@…` for a name, and `NAME` for an
    address.
    """
    local_parts = [name.partition("@")[0] for name in names]
    return _sort_by_age(
        token
        for token in tokens
        if not is_one_of_names(token.name, names)
        and (
            is_one_of_names(token.name.partition("@")[0], names)
            or is_one_of_names(token.name, local_parts)
        )
    )


def list_created_tokens(
    tokens: Iterable[Token],
    names: Collection[str],
    creator_ids: Iterable[str] = (),
    *,
    trusted_id: str = "",
) -> list[Token]:
    """Return the tokens that a user created, directly or through other tokens. A token comes before
    those that it created.

    `creator_ids` are further tokens whose creations count, which may be revoked already. The
    creations of the token `trusted_id` do not count, unless it has one of the names.
    """
    remaining = _sort_by_age(token for token in tokens if not is_one_of_names(token.name, names))
    ids = set(creator_ids)
    created: list[Token] = []
    # Two tokens may have the same time, so one pass in the order of age is not enough.
    while generation := [
        token
        for token in remaining
        if is_one_of_names(token.creator_name, names)
        or (token.creator_id in ids and token.creator_id != trusted_id)
    ]:
        created += generation
        ids.update(token.id for token in generation)
        remaining = [token for token in remaining if token not in generation]
    return created


def list_unused_approvals_of_user(
    state: State, names: Collection[str], token_ids: Collection[str]
) -> list[tuple[str, CommitApproval]]:
    """Return the source of each approval that was given under one of the names, or with one of the
    tokens. An approval outlives an expired session, so its token alone does not find it.
    """
    return [
        (name, approval)
        for name, source in sorted(state.sources.items())
        for approval in list_unused_approvals(state, source)
        if approval.token in token_ids or is_one_of_names(approval.by, names)
    ]


def has_expired(token: Token, now_ms: int) -> bool:
    return 0 < token.expires_ms <= now_ms


def _sort_by_age(tokens: Iterable[Token]) -> list[Token]:
    return sorted(tokens, key=lambda token: (token.at_ms, token.id))
