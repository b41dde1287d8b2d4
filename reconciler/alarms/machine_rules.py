"""Alarms about machines and nodes. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, FaultScope, format_name_list, make_alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.link_rules import list_nodes_that_reach
from reconciler.alarms.resource_rules import evaluate_resource_alarms
from reconciler.errors import reports_full_disk
from reconciler.executor.rpc.messages import MachineFault
from reconciler.fsm.apply_nodes import all_nodes_support_encryption
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.node_versions import (
    describe_too_old_version,
    is_too_old,
    list_supported_nodes,
    node_mill_version,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.recent_events import list_recent_notes
from reconciler.util.clock import format_rfc3339
from reconciler.util.containment import contain
from reconciler.util.durations import format_human_duration
from reconciler.version import VERSION

CLOCK_SKEW_THRESHOLD_MS = 10_000
"""The clock skew that raises an alarm. A smaller difference may only be a delayed heartbeat."""
JOIN_GRACE_MS = 120_000
"""How long the agent of a new node may take to start."""
_UPGRADE_HINT = (
    f"upgrade the node: run `systemctl stop mill` there, install mill {VERSION}, and run "
    "`systemctl start mill`"
)
_SCOPES_BY_CHECK: dict[str, FaultScope] = {
    "tunnel": "traffic",
    "visitors": "",
    "port": "",
    "clock": "",
}
"""By the first word of a host check's name. Any other check affects the workloads of its node."""


def evaluate_machine_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    """Yield alarms about hosts, notification delivery, version skew and encryption.

    Nodes come from the reports, because the state is empty until a node has read its log.
    """
    for name in sorted(observed.nodes):
        with contain("node", name):
            report = observed.nodes[name]
            if report.log_error:
                yield make_alarm(
                    AlarmKind.LOG,
                    name,
                    "failed",
                    f"{name}: cannot write its Raft log: {report.log_error}",
                    hint="repair the disk or free up space; the node then recovers automatically",
                    scope="node",
                )
            if report.runtime_error:
                yield make_alarm(
                    AlarmKind.RUNTIME,
                    name,
                    "failed",
                    f"{name}: containerd is down, so no container can start: "
                    f"{report.runtime_error}",
                    since_ms=_fault_since_ms(state, name),
                    hint="check containerd on that node",
                    scope="node",
                )
            if report.is_suspicion_unexplained:
                yield _suspect_alarm(name, report.suspicion)
            if report.faults:
                lines = tuple(f"{name}: {fault}" for fault in report.faults)
                yield Alarm(
                    kind=AlarmKind.MACHINE,
                    subject=name,
                    severity="failed",
                    scope="node",
                    summary=lines[0],
                    status_lines=lines,
                )
            yield from (
                _host_check_alarm(name, fault)
                for fault in report.failed_checks
                if fault.name != "peers" or len(state.nodes) > 1
            )
            if abs(report.clock_skew_ms) >= CLOCK_SKEW_THRESHOLD_MS:
                skew = (
                    f"{format_human_duration(abs(report.clock_skew_ms) / 1000)} "
                    f"{'ahead of' if report.clock_skew_ms > 0 else 'behind'}"
                )
                yield _host_check_alarm(
                    name,
                    MachineFault(
                        "clock",
                        f"its clock is {skew} the other nodes"
                        if len(observed.nodes) > 2
                        else f"its clock is {skew} the other node's; one of the two is wrong",
                        "timedatectl set-ntp true",
                    ),
                )
            if report.usage is not None:
                yield from evaluate_resource_alarms(state, name, report.usage)
    for receiver, reason in sorted(observed.delivery_errors.items()):
        yield make_alarm(
            AlarmKind.MESSAGE,
            receiver,
            "failed",
            f"cannot send alarm notifications to {receiver}: {reason}",
            command=f"mill alarms test {receiver.partition(' ')[0]}",
        )
    for text in version_skew_warnings(state):
        yield make_alarm(AlarmKind.VERSIONS, state.cluster, "soon", text)
    if (
        observed.separate_machines
        and len(state.nodes) > 1
        and all_nodes_support_encryption(state)
        and not (
            state.tunnel_key_generation
            or state.next_tunnel_key_generation
            or state.is_encryption_disabled
        )
    ):
        yield make_alarm(
            AlarmKind.ENCRYPTION,
            state.cluster,
            "soon",
            "container traffic between nodes is not encrypted: encryption starts a day after the "
            "last node was upgraded, or start it now with: mill encrypt",
            command="mill encrypt",
        )


def _suspect_alarm(name: str, reason: str) -> Alarm:
    summary = f"{name} is suspect: {reason}"
    return Alarm(
        kind=AlarmKind.MACHINE,
        subject=name,
        part="suspect",
        severity="soon",
        summary=summary,
        status_lines=(summary,),
        cause=f"{AlarmKind.DISK}:{name}" if reports_full_disk(reason) else "",
        hint=f"another node did that work; check the disk, containerd and network of {name}",
    )


def _host_check_alarm(name: str, fault: MachineFault) -> Alarm:
    """Create the alarm for a failed host check, with the command to run on that machine."""
    summary = f"{name}: {fault.what}"
    return Alarm(
        kind=AlarmKind.MACHINE,
        subject=name,
        part=fault.name,
        scope=_SCOPES_BY_CHECK.get(fault.name.partition("-")[0], "node"),
        severity="failed",
        summary=summary,
        status_lines=(f"{summary}: {fault.line}" if fault.line else summary,),
        command=fault.line,
    )


def version_skew_warnings(state: State) -> Iterator[str]:
    """Yield a warning that lists the versions if the nodes run different versions of mill."""
    by_version: dict[tuple[int, str], list[str]] = {}
    for node in sorted(list_supported_nodes(state), key=lambda node: node.name):
        by_version.setdefault((node.format, node_mill_version(node)), []).append(node.name)
    if len(by_version) > 1:
        summary = "; ".join(
            f"{version} on {', '.join(names)}" for (_, version), names in sorted(by_version.items())
        )
        yield (
            f"the nodes run different versions of mill: {summary}. New features are unavailable "
            "until all nodes are upgraded"
        )


def evaluate_node_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> Iterator[Alarm]:
    for name in sorted(state.nodes):
        with contain("node", name):
            node = state.nodes[name]
            if _is_joining(state, node, now_ms):
                continue
            if node.status != "down" and is_too_old(node.format):
                yield make_alarm(
                    AlarmKind.NODE,
                    name,
                    "failed",
                    f"{name} gets no work: it {describe_too_old_version(node.version)}",
                    hint=_UPGRADE_HINT,
                )
            elif node.status == "down":
                connection_error = (
                    observed.nodes[name].connection_error if name in observed.nodes else ""
                )
                yield _node_down_alarm(state, node, connection_error, observed)
            error = observed.nodes[name].edge_error if name in observed.nodes else ""
            if error:
                ports = [
                    fault.name
                    for fault in observed.nodes[name].failed_checks
                    if fault.name.startswith("port-")
                ]
                yield make_alarm(
                    AlarmKind.EDGE,
                    name,
                    "failed",
                    f"the edge of {name} cannot apply the routes: {error}",
                    cause=f"machine:{name}:{ports[0]}" if ports else "",
                    scope="" if ports else "traffic",
                )
    voters = [
        node
        for name, node in state.nodes.items()
        if name in observed.nodes and observed.nodes[name].voter
    ]
    causes = {node.name: _find_lost_vote_cause(node, observed.nodes[node.name]) for node in voters}
    lost = sorted(name for name, cause in causes.items() if cause)
    if lost and len(voters) - len(lost) == len(voters) // 2 + 1:
        is_down = state.nodes[lost[0]].status == "down"
        yield make_alarm(
            AlarmKind.MAJORITY,
            state.cluster,
            "soon",
            f"only {len(voters) - len(lost)} of {len(voters)} voting nodes "
            f"{'are up' if is_down else 'receive the log'}: if one more fails, the cluster "
            "loses quorum and accepts no changes",
            since_ms=state.nodes[lost[0]].since_ms if is_down else 0,
            cause=causes[lost[0]],
            hint="restore the nodes that are down, or add a node",
        )


def _is_joining(state: State, node: Node, now_ms: int) -> bool:
    """Return True for a node that has just joined, and counts as down until its first heartbeat."""
    if node.status != "down" or now_ms - node.since_ms >= JOIN_GRACE_MS:
        return False
    notes = list_recent_notes(state, node.since_ms)
    kinds = {note.kind for _, note in notes if note.subject == node.name}
    return "node_joined" in kinds and "node_down" not in kinds


def _node_down_alarm(
    state: State, node: Node, connection_error: str, observed: AlarmEvaluationInputs
) -> Alarm:
    """Create the alarm for a node that is down. It does not suggest removing the node while another
    node reaches its machine.
    """
    name = node.name
    detail = f": {connection_error}" if connection_error else ""
    hint = (
        f"start the node{_UNREACHABLE_AGENT_HINT if connection_error else ''}; "
        "if it is permanently lost, remove it"
    )
    witnesses = list_nodes_that_reach(observed, name)
    if is_too_old(node.format):
        detail = f": it {describe_too_old_version(node.version)}"
        hint = f"{_UPGRADE_HINT}; if it is permanently lost, remove it"
    elif node.shutdown_volumes is not None:
        detail = ": it has not returned from a planned reboot or shutdown"
    elif witnesses:
        leader = observed.leader or "the leader"
        port = node.agent.rpartition(":")[2]
        detail = (
            f": {leader} cannot reach its agent on TCP {port}, but its machine answers "
            f"{format_name_list(witnesses)}"
        ) + (f" ({connection_error})" if connection_error else "")
        hint = (
            f"check that its agent runs, and that {leader} can connect to {node.agent}; "
            f"mill doctor on {name} checks its firewall"
        )
    return Alarm(
        kind=AlarmKind.NODE,
        scope="node",
        subject=name,
        severity="failed",
        since_ms=node.since_ms,
        summary=f"{name} is down{detail}",
        status_lines=(f"{name} is down since {format_rfc3339(node.since_ms)}{detail}",),
        hint=hint,
        command="" if witnesses else f"mill remove {name}",
        affects=frozenset(
            alloc.service
            for alloc in state.allocations.values()
            if (alloc.node, alloc.status, alloc.ended_ms) == (name, "lost", node.since_ms)
            and (service := state.services.get(alloc.service))
            and service.owner not in state.preview_sources
        ),
    )


def _find_lost_vote_cause(node: Node, health: ReportedNodeHealth) -> str:
    """Return the id of the alarm that says why a voter does not help to reach a quorum, or ""."""
    if node.status == "down":
        return f"{AlarmKind.NODE}:{node.name}"
    if health.lag is not None and health.lag.is_log:
        return f"{AlarmKind.LOG if health.log_error else AlarmKind.LAG}:{node.name}"
    return ""


_UNREACHABLE_AGENT_HINT = (
    "; if it is running, run mill doctor on it to find out why its agent is unreachable"
)


def _fault_since_ms(state: State, node: str) -> int:
    """Return when the node's current fault was recorded, or 0."""
    record = state.nodes.get(node)
    if record is None or not record.fault:
        return 0
    events = (event for chunk in reversed(state.events) for event in reversed(chunk))
    return next(
        (
            event.at_ms
            for event in events
            if isinstance(event.data, ClusterEventData)
            and (event.data.kind, event.data.node) == ("node_faulty", node)
        ),
        0,
    )
