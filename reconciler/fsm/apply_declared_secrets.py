"""Apply the commands that let a git source manage secrets."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import ResourceMissingError, copy_mapping_with_key
from reconciler.fsm.declared_secrets import reject_manual_change_of_declared_secret
from reconciler.fsm.secret_encryption import age_key_secret_name
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Secret, SecretVersion


def create_source_age_key(state: State, command: c.CreateSourceAgeKey) -> State:
    """Store a source's age key, unless it has one: files may already be encrypted for that one."""
    name = age_key_secret_name(command.source)
    if name in state.secrets:
        return state
    secret = Secret(name, (SecretVersion(1, command.nonce, command.sealed, state.time_ms),))
    return replace(state, secrets=copy_mapping_with_key(state.secrets, name, secret))


def assign_secret_to_source(state: State, command: c.AssignSecretToSource) -> State:
    """Let a source declare and change an existing secret. Rejected while another declares it."""
    secret = state.secrets.get(command.name)
    if secret is None:
        raise ResourceMissingError(f"secret {command.name} not found")
    if secret.source == command.source:
        return state
    reject_manual_change_of_declared_secret(state, command.name, "assign")
    secret = replace(secret, source=command.source, file="", generated=False)
    return replace(state, secrets=copy_mapping_with_key(state.secrets, secret.name, secret))
