"""Decide whether a service's old containers stay on standby during a watch. Pure.

Before format 22, standby was the default, and a spec could not record `standby = true`.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.language.spec import ServiceSpec, Workload

WATCH_DEFAULTS_FORMAT = 22
"""The format of the first release that watches by default, and keeps no standby by default."""


def wants_standby(state: State, spec: ServiceSpec) -> bool:
    if state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT):
        return spec.requests_standby
    return spec.standby


def with_recordable_standby[Spec: Workload](spec: Spec, state: State) -> Spec:
    """Return a manifest's spec without its `standby = true` while that is still the default, so
    that the manifest can be deployed during an upgrade.
    """
    if isinstance(spec, ServiceSpec) and not state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT):
        return replace(spec, requests_standby=False)
    return spec
