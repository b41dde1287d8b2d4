"""Alarms about the links between nodes, and about nodes that lag behind the Raft log. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from reconciler.alarms.alarm import Alarm, FaultScope, format_name_list, make_alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.util.containment import contain

Link = tuple[str, str]
"""The node that has tested a link, and the node at its other end."""
DRAIN_HINT = "; until then, drain the node, because its containers keep old service addresses"


def evaluate_link_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    """Yield alarms for closed ports, dropped large packets and lagging nodes."""
    closed = list(_closed_port_alarms(state, observed))
    yield from closed
    yield from _packet_size_alarms(observed)
    for name, health in sorted(observed.nodes.items()):
        with contain("node", name):
            if health.lag is None or name not in state.nodes:
                continue
            port = state.nodes[name].log.rpartition(":")[2]
            causes = (
                alarm.id for alarm in closed if alarm.subject == name and port in alarm.summary
            )
            cause = f"{AlarmKind.LOG}:{name}" if health.log_error else next(causes, "")
            has_other_node = any(n.is_schedulable and n.name != name for n in state.nodes.values())
            can_drain = health.lag.is_log and has_other_node and not state.nodes[name].draining
            yield make_alarm(
                AlarmKind.LAG,
                name,
                "failed",
                f"{name}: {health.lag.description}, so it may route requests to containers that "
                "have stopped",
                since_ms=health.lag.since_ms,
                cause=cause if health.lag.is_log else "",
                scope="traffic",
                command=f"mill drain {name}" if can_drain else "",
                hint=f"check that TCP {port} is open between {name} and the other nodes, and that "
                f"its disk responds{DRAIN_HINT * can_drain}"
                if health.lag.is_log
                else f"check whether Envoy or the DNS process hangs on {name}",
            )


def list_nodes_that_reach(observed: AlarmEvaluationInputs, node: str) -> list[str]:
    """Return the nodes whose pings the machine of `node` answers."""
    return [
        name
        for name, health in sorted(observed.nodes.items())
        if health.links is not None and node in health.links.reached
    ]


def _closed_port_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    ports: dict[Link, set[int]] = {}
    for name, health in observed.nodes.items():
        for peer, port in health.links.closed_ports if health.links else ():
            node = state.nodes.get(peer)
            peer_health = observed.nodes.get(peer)
            if node is None or node.status == "down":
                continue
            if peer_health and peer_health.connection_error:
                continue  # It is rebooting, or about to be marked down.
            if not (peer_health and peer_health.log_error and node.log.endswith(f":{port}")):
                ports.setdefault((name, peer), set()).add(port)
    for name, peers, links in _group_by_common_node(ports):
        numbers = [str(port) for port in sorted(set().union(*(ports[link] for link in links)))]
        summary = f"{name}: no connection with {format_name_list(peers)} on TCP "
        yield _link_alarm(
            name,
            "ports",
            summary + format_name_list(numbers),
            "open the cluster's ports in the firewalls of these machines, and in the network "
            "between them",
        )


def _packet_size_alarms(observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    limits = {
        (name, limit.node): limit
        for name, health in observed.nodes.items()
        for limit in (health.links.size_limits if health.links else ())
    }
    if not limits:
        return
    # One narrow network usually affects every link, and one MTU fixes them all.
    name, _, _ = next(_group_by_common_node(limits))
    others = sorted({node for link in limits for node in link} - {name})
    size = min(limit.bytes for limit in limits.values())
    devices = sorted((link[0] != name, limit.device) for link, limit in limits.items())
    line = f"ip link set dev {devices[0][1] or 'DEVICE'} mtu {size}"
    yield _link_alarm(
        name,
        "mtu",
        f"{name}: the network to {format_name_list(others)} drops packets larger than about "
        f"{size} bytes, so large responses hang",
        "lower the MTU on each of these machines, also in its network configuration; the tunnels "
        "adopt it within 30 s",
        line,
        "traffic",
    )


def _link_alarm(
    name: str, part: str, summary: str, hint: str, line: str = "", scope: FaultScope = ""
) -> Alarm:
    return Alarm(
        kind=AlarmKind.LINK,
        subject=name,
        part=part,
        scope=scope,
        severity="failed",
        summary=summary,
        status_lines=(f"{summary}; lower the MTU of these machines: {line}" if line else summary,),
        hint=hint,
        command=line,
    )


def _group_by_common_node(links: Collection[Link]) -> Iterator[tuple[str, list[str], list[Link]]]:
    """Attribute faulty links to as few nodes as possible. Yield each with its peers and links.

    A machine that is cut off cannot reach the others either, and they are not at fault.
    """
    remaining = sorted(links)
    while remaining:
        degrees = Counter(node for pair in set(map(frozenset, remaining)) for node in pair)
        targets = Counter(target for _, target in remaining)
        name = max(sorted(degrees), key=lambda node: (degrees[node], targets[node]))
        own = [link for link in remaining if name in link]
        yield name, sorted({node for link in own for node in link} - {name}), own
        remaining = [link for link in remaining if name not in link]
