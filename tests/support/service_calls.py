"""Route a simulated container's connection as its node would."""

from __future__ import annotations

from collections.abc import Container

from reconciler.edge.service_nat_controller import with_staged_calls
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.net.service_nat import ServiceNat


def find_callee(
    state: State, caller: Allocation, service: str, routed: Container[str]
) -> Allocation | None:
    """Return the container that gets a connection to a service's name.

    `state` is the one that the caller's node serves, and `routed` has the ids of Envoy's endpoints.
    """
    if service not in state.services:
        return None
    nat = with_staged_calls(ServiceNat(), state, f"{caller.address.rpartition('.')[0]}.0/24")
    release, addresses = nat.staged.get(state.services[service].vip, (0, ()))
    allocs = state.active_allocs_of_service(service)
    if nat.staged_callers.get(caller.address) == release:
        assert not caller.live, f"{caller.id} is live, but calls a container that is not"
        return next(alloc for alloc in allocs if alloc.address in addresses)
    return next((alloc for alloc in allocs if alloc.id in routed), None)
