"""Apply the command that sets the mirrors of an image registry."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import (
    CommandRejectedError,
    copy_mapping_with_key,
    copy_mapping_without_keys,
    emit_event,
)
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State

MAX_REGISTRIES = 64


def set_registry_mirrors(state: State, command: c.SetRegistryMirrors) -> State:
    """Replace or remove the mirrors of a registry."""
    current = state.registry_mirrors
    if current.get(command.registry, ()) == command.mirrors:
        return state
    mirrors = (
        copy_mapping_with_key(current, command.registry, command.mirrors)
        if command.mirrors
        else copy_mapping_without_keys(current, command.registry)
    )
    if len(mirrors) > MAX_REGISTRIES:
        raise CommandRejectedError(
            f"cannot set the mirrors of {command.registry}: the cluster has reached the limit of "
            f"{MAX_REGISTRIES} registries",
            "remove one with: mill registry remove NAME",
        )
    return emit_event(
        replace(state, registry_mirrors=mirrors),
        "",
        ClusterEventData(
            kind="mirrors_set",
            subject=command.registry,
            message=", ".join(command.mirrors),
            by=command.by,
        ),
    )
