"""Warn of services that the failure of one node would take down needlessly. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.plan.capacity import find_other_node_for_replica

MAX_PLACEMENT_CHECKS = 50
"""Each check reads all allocations. Further services are named once these are spread."""


def unspread_service_warnings(state: State) -> Iterator[str]:
    """Yield a warning for each service whose replicas share a node while another could take one."""
    ready = {node.name for node in state.nodes.values() if node.is_schedulable}
    checks = 0
    for name, service in sorted(state.services.items()):
        spec = state.live_spec(name)
        if spec is None or spec.replicas < 2 or service.owner in state.preview_sources:
            continue
        live = [alloc for alloc in state.active_allocs_of_service(name) if alloc.live]
        nodes = {alloc.node for alloc in live}
        if (
            len(live) < 2
            or len(nodes) > 1
            or not nodes < ready
            or state.running_deploy_for_workload(name)
        ):
            continue
        if (checks := checks + 1) > MAX_PLACEMENT_CHECKS:
            return
        if other := find_other_node_for_replica(state, spec, live[0].digest, live[0].node):
            yield (
                f"all {len(live)} replicas of {name} run on {live[0].node}, although {other} could "
                f"take one; spread them with: mill restart {name}"
            )
