"""List the host names whose DNS records must follow a cluster to other machines."""

from __future__ import annotations

from reconciler.fsm.state import State


def list_public_hosts(state: State) -> list[str]:
    """Return the hosts of the web UI and of all routes, sorted."""
    specs = filter(None, map(state.live_spec, state.services))
    hosts = {route.host for spec in specs for route in spec.routes}
    return sorted({state.ui_settings.host, *hosts} - {""})
