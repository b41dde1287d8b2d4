"""Limit what a token that was created with `--set-secrets` may set."""

from __future__ import annotations

from reconciler.api.server.error_responses import ForbiddenError
from reconciler.fsm.secret_encryption import (
    deploy_key_secret_name,
    generated_secret_names,
    webhook_secret_name,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Token


def check_token_may_set_secret(
    token: Token | None, state: State, name: str, registries: tuple[str, ...]
) -> None:
    """Raise ForbiddenError if a token that is not an admin's would gain an admin's rights this way.

    Allowing a registry would send the present value to a host of the caller's choice, and the
    cluster's own credentials are not the business of a token that deploys applications.
    """
    if token is None or token.role == "admin":
        return
    if registries:
        raise ForbiddenError(
            f"this token may set secret {name}, but not allow it to be sent to a registry",
            hint=f"omit --registry, and ask an admin to run: mill secret set {name} --registry "
            f"{registries[0]}",
        )
    if name in _list_cluster_credentials(state):
        raise ForbiddenError(
            f"this token may not set secret {name}: the cluster uses it for a git source or for "
            "single sign-on",
            hint="use a token of role admin",
        )


def _list_cluster_credentials(state: State) -> set[str]:
    names = set(generated_secret_names(state))
    for source in state.sources.values():
        names |= {
            source.secret_ref,
            source.forge_secret,
            webhook_secret_name(source.name),
            deploy_key_secret_name(source.name),
        }
    return names | ({state.pages.sign_in.secret} if state.pages.sign_in else set())
