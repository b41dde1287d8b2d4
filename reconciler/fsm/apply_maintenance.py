"""Apply the command that turns a service's maintenance mode on or off."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import ResourceMissingError, copy_mapping_with_key, emit_event
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import MaintenanceMode


def set_maintenance_mode(state: State, command: c.SetMaintenanceMode) -> State:
    """Turn maintenance mode on or off. If it is on already, only a new message has an effect."""
    service = state.services.get(command.service)
    if service is None:
        raise ResourceMissingError(f"service {command.service} not found")
    mode = None
    if command.is_on:
        mode = service.maintenance or MaintenanceMode(command.by, state.time_ms)
        mode = replace(mode, message=command.message or mode.message)
    if mode == service.maintenance:
        return state
    service = replace(service, maintenance=mode)
    state = replace(state, services=copy_mapping_with_key(state.services, service.name, service))
    note = ClusterEventData(
        kind="maintenance_on" if mode else "maintenance_off", subject=service.name, by=command.by
    )
    return emit_event(state, "", note)
