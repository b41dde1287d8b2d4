"""Explain placement constraints: why a workload has no node, and which containers are misplaced.

`State.eligible_nodes` decides where a workload may run. This module only words the consequences.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator

from reconciler.errors import Conflict
from reconciler.fsm.apply_volumes import node_bound_to_volume
from reconciler.fsm.cluster_restore import can_reach_its_host
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Node, persistent_volumes
from reconciler.language.spec import ServiceSpec, Workload, cdi_device_names
from reconciler.language.value_formatting import format_list


class NoEligibleNodeError(Conflict):
    """Raised if a workload's constraints leave it no node, whatever the capacity (HTTP 409)."""

    problem_type = "no-eligible-node"


def common_eligible_nodes(state: State, specs: Iterable[Workload]) -> frozenset[str]:
    """Return the nodes on which all of `specs` may run."""
    constraints = (state.eligible_nodes(spec) for spec in specs)
    return frozenset(state.nodes).intersection(*(c for c in constraints if c is not None))


def describe_constraints(spec: Workload) -> str:
    """Return the settings that restrict a workload's nodes, as the manifest writes them."""
    parts = [f"nodes = {format_list(spec.nodes)}"] if spec.nodes else []
    parts += [f'folder "{mount.name}"' for mount in spec.folders]
    if devices := cdi_device_names(spec.devices):
        parts.append(f"devices = {format_list(devices)}")
    return " and ".join(parts)


def check_placement_constraints(specs: Iterable[Workload], state: State) -> None:
    """Raise NoEligibleNodeError if no node matches a workload, or its volume is on another node.

    A service without replicas passes, so that it can always be scaled to zero.
    """
    for spec in specs:
        if isinstance(spec, ServiceSpec) and not spec.replicas:
            continue
        reason, hint = _find_conflict(state, spec)
        if reason:
            raise NoEligibleNodeError(f"cannot schedule {spec.name}: {reason}", hint=hint)


def constraint_blocked_reason(state: State, spec: Workload) -> tuple[str, str]:
    """Return why the constraints of `spec` prevent it from starting now, and a hint; both are "" if
    they do not.
    """
    eligible = state.eligible_nodes(spec)
    if eligible is None:
        return "", ""
    reason, hint = _find_conflict(state, spec)
    nodes = [state.nodes[name] for name in sorted(eligible)]
    if reason or any(node.is_schedulable for node in nodes):
        return reason, hint
    return (
        f"no node that matches {describe_constraints(spec)} is ready: "
        + ", ".join(map(_describe_unschedulable, nodes)),
        f"bring one of these nodes back, or {_suggest_more_nodes(spec)}",
    )


def misplaced_service_warnings(state: State) -> Iterator[str]:
    """Yield a warning for each service that still runs on a node which no longer matches its
    placement constraints.
    """
    nodes_by_service: dict[str, set[str]] = {}
    for alloc in state.allocations.values():
        if alloc.live and alloc.status not in ENDED_STATUSES and alloc.status != "stopping":
            nodes_by_service.setdefault(alloc.service, set()).add(alloc.node)
    for name, nodes in sorted(nodes_by_service.items()):
        spec = state.live_spec(name)
        eligible = state.eligible_nodes(spec) if spec else None
        if spec is None or eligible is None or nodes <= eligible:
            continue
        hint = _find_conflict(state, spec)[1] or f"move it with: mill restart {name}"
        yield (
            f"{name} runs on {', '.join(sorted(nodes - eligible))}, which no longer matches "
            f"{describe_constraints(spec)}; {hint}"
        )


def _find_conflict(state: State, spec: Workload) -> tuple[str, str]:
    """Return the reason and hint if `spec` could not start even with all nodes ready and empty."""
    eligible = state.eligible_nodes(spec)
    if eligible is None:
        return "", ""
    if state.drill and can_reach_its_host(spec):
        return "a drill starts nothing with a folder, a device or privileges", "test it elsewhere"
    for mount in spec.folders:
        if state.permitted_host_directory_for_mount(spec, mount.name) is None:
            return _explain_denied_folder(state, spec, mount.name)
    if not eligible:
        return f"no node matches {describe_constraints(spec)}", _suggest_more_nodes(spec)
    for volume in persistent_volumes(spec):
        record = state.volumes.get(volume.name)
        node = node_bound_to_volume(state, record) if record and record.move is None else ""
        if node in state.nodes and node not in eligible:
            return (
                f"volume {volume.name} is on {node}, which does not match "
                f"{describe_constraints(spec)}",
                _suggest_volume_move(state, spec, volume.name, eligible),
            )
    return "", ""


def _suggest_volume_move(
    state: State, spec: Workload, volume: str, eligible: frozenset[str]
) -> str:
    """Return the steps that bring a volume to an eligible node.

    A move restarts the live revision on the target, so that revision must allow the target too.
    """
    live = state.live_spec(spec.name)
    reachable = eligible & common_eligible_nodes(state, [live] if live else [])
    target = min(
        reachable or eligible, key=lambda name: (not state.nodes[name].is_schedulable, name)
    )
    command = f"mill volume move {volume} {target}"
    if reachable:
        return f"move the volume first: {command}"
    return f"first deploy {spec.name} so that it may run on both nodes, then run: {command}"


def _explain_denied_folder(state: State, spec: Workload, name: str) -> tuple[str, str]:
    folder = state.folders.get(name)
    if folder is None:
        return (
            f"folder {name} is not registered",
            f"ask an admin to run: mill folder set {name} PATH --nodes NODE --for {spec.name}",
        )
    argv = [name, folder.path, "--nodes", ",".join(folder.nodes)]
    argv += ["--mount", folder.mount] if folder.mount else []
    argv += ["--for", ",".join(sorted({*folder.workloads, spec.name}))]
    return (
        f"it is not allowed to use folder {name}",
        f"ask an admin to run: mill folder set {shlex.join(argv)}",
    )


def _suggest_more_nodes(spec: Workload) -> str:
    if cdi_device_names(spec.devices):
        return "put the vendor's CDI file in /etc/cdi on a matching node"
    if spec.folders:
        return "compare the nodes in mill folder list with mill nodes, and ask an admin to add one"
    return "ask an admin to label a node: mill label NODE LABEL (mill nodes lists the labels)"


def _describe_unschedulable(node: Node) -> str:
    if node.status == "ready":
        return f"{node.name} cannot start containers"
    return f"{node.name} is {node.status}"
