"""Check who may approve a source's commits, and who may make a protected source deploy again."""

from __future__ import annotations

from reconciler.api.server.error_responses import ForbiddenError
from reconciler.executor.leader.admission.source_protection import (
    SourceProtectedError,
    is_protected,
)
from reconciler.fsm.apply_release_gates import is_approver
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ReleaseGates, Source, Token
from reconciler.fsm.token_scopes import list_scopes


def has_trusted_name(token: Token) -> bool:
    """Return True if an admin chose the token's name, or it is a verified email address.

    A session from before an upgrade has no mark, so at least its form is checked.
    """
    return not token.has_unverified_name and (not token.issuer or "@" in token.name)


def is_named_approver(token: Token | None, gates: ReleaseGates) -> bool:
    return (
        token is not None
        and bool(gates.approvers)
        and has_trusted_name(token)
        and is_approver(gates, token.name or token.id)
    )


def check_token_may_approve(token: Token | None, source: Source) -> None:
    """Raise a 403 error if the source names approvers, and the token is not one of theirs."""
    gates = source.gates
    if gates is None or not gates.approvers or is_named_approver(token, gates):
        return
    name = (token.name or token.id) if token else "this user"
    if token and is_approver(gates, name):
        raise ForbiddenError(
            f"cannot approve a commit of {source.name}: the name {name} is from single sign-on, "
            "and is not a verified email address",
            hint="have the provider verify your address, or use a token that an admin created",
        )
    raise ForbiddenError(
        f"cannot approve a commit of {source.name}: {name} is not one of its approvers",
        hint=f"ask {' or '.join(gates.approvers)}",
    )


def check_token_may_redeploy(token: Token | None, source: Source | None, operation: str) -> None:
    """Raise a 403 error if the source is protected, and the token is not an admin's.

    No gate applies to another deploy of the running commit, which reads the current image tags and
    secrets, and may undo a rollback or an admin's hotfix.
    """
    if source is not None and is_protected(source) and (token is None or token.role != "admin"):
        raise SourceProtectedError(operation, source.name, "ask an admin, or push a commit")


def check_token_may_end_hold(token: Token | None, source: Source) -> None:
    """Raise a 403 error if a protected source is held, unless the token is an admin's or an
    approver's. The commit that was rolled back may still have its approval.
    """
    if source.gates is None or source.hold is None or is_named_approver(token, source.gates):
        return
    if is_protected(source) and (token is None or token.role != "admin"):
        users = " or ".join(("an admin", *source.gates.approvers))
        hint = (
            f"ask {users}, or push a revert of the bad commit, which ends the hold; an admin can "
            f"name the users who may end holds with: mill git gate {source.name} --approvers NAMES"
        )
        raise SourceProtectedError("end the hold", source.name, hint)


def list_unknown_approver_warnings(state: State, gates: ReleaseGates | None) -> tuple[str, ...]:
    """Return a warning for each approver who cannot approve at present, as after a typing error."""
    tokens = [
        token
        for token in state.tokens.values()
        if token.role in ("deploy", "admin")
        and any(scope.can_approve for scope in list_scopes(token))
    ]
    return tuple(
        f"no token that may approve is named {name}; see: mill token list"
        for name in (gates.approvers if gates else ())
        if not ("@" in name and state.ui_settings.sign_in)
        and not any(is_named_approver(token, ReleaseGates(approvers=(name,))) for token in tokens)
    )
