"""Alarms name the link, the port or the packet size, and the node that has the fault."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.edge.peer_reachability import (
    MAX_INITIAL_MISSED_PINGS,
    MonitoredPeer,
    PeerReachabilityMonitor,
)
from reconciler.executor.rpc.messages import LinkReport, PacketSizeLimit
from reconciler.fsm import commands as c
from reconciler.ledger.replicated_state import Ledger
from reconciler.net.netns import NodeNetworkLayout
from reconciler.node.link_monitor import MAX_FAILED_CONNECTS, LinkMonitor
from reconciler.node.network_sync import TunnelController
from reconciler.util.clock import RealClock
from reconciler.versioned_structs import FORMAT
from tests.alarms.active_alarms import active_alarms
from tests.executor.world import memory_ledger
from tests.plan.cluster import PlanningCluster, make_three_node_cluster


def alarms_for(cluster: PlanningCluster, *rows: LinkReport | None) -> dict[str, Alarm]:
    nodes = {f"node-{n}": ReportedNodeHealth(links=row) for n, row in enumerate(rows, start=1)}
    return active_alarms(cluster, AlarmEvaluationInputs(nodes=nodes, leader="node-1"))


def test_port_that_one_machine_blocks_in_both_directions_raises_one_alarm_for_it() -> None:
    to_it = LinkReport(closed_ports=(("node-3", 4401),))
    from_it = LinkReport(closed_ports=(("node-1", 4401), ("node-2", 4401)))
    (alarm,) = alarms_for(make_three_node_cluster(), to_it, to_it, from_it).values()
    assert alarm.summary == "node-3: no connection with node-1 and node-2 on TCP 4401"


def test_ports_of_a_rebooting_node_raise_no_alarm() -> None:
    nodes = {
        "node-1": ReportedNodeHealth(links=LinkReport(closed_ports=(("node-3", 4401),))),
        "node-3": ReportedNodeHealth(connection_error="Connection refused"),
    }
    assert active_alarms(make_three_node_cluster(), AlarmEvaluationInputs(nodes=nodes)) == {}


def test_dropped_large_packets_raise_one_alarm_with_the_size_and_the_command() -> None:
    rows = [
        LinkReport(
            size_limits=tuple(PacketSizeLimit(f"node-{n}", 1436, "ens3") for n in {1, 2, 3} - {me})
        )
        for me in (1, 2, 3)
    ]
    (alarm,) = alarms_for(make_three_node_cluster(), *rows).values()
    assert "to node-2 and node-3 drops packets larger than about 1436 bytes" in alarm.summary
    assert alarm.command == "ip link set dev ens3 mtu 1436"


def test_down_node_that_another_node_reaches_is_not_called_lost() -> None:
    cluster = make_three_node_cluster()
    cluster.submit(c.SetNodeStatus("node-3", "down"))
    blind, seeing = LinkReport(), LinkReport(reached=("node-1", "node-3"))
    assert alarms_for(cluster, blind, blind, None)["node:node-3"].command == "mill remove node-3"
    alarm = alarms_for(cluster, blind, seeing, None)["node:node-3"]
    assert "node-1 cannot reach its agent" in alarm.summary
    assert alarm.summary.endswith("but its machine answers node-2")
    assert "remove" not in alarm.hint + alarm.command


async def register_peer(ledger: Ledger, addresses: list[str]) -> None:
    api, log, agent = addresses
    await ledger.propose_command(
        c.RegisterNode(
            name="node-2",
            number=2,
            api=api,
            log=log,
            agent=agent,
            cpu_milli=1,
            memory_bytes=1,
            format=FORMAT,
        )
    )


async def test_port_is_reported_as_closed_only_while_it_keeps_failing() -> None:
    ledger, replica = memory_ledger(RealClock())
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(3)]
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        ports = [sock.getsockname()[1] for sock in sockets]
        sockets[0].listen()
        sockets[2].listen()
        await register_peer(ledger, [f"127.0.0.1:{port}" for port in ports])
        monitor = LinkMonitor(ledger, NodeNetworkLayout("test", "node-1", 1))
        for has_leader in [False] * MAX_FAILED_CONNECTS + [True] * MAX_FAILED_CONNECTS:
            replica.leading = has_leader
            assert monitor.report().closed_ports == ()
            await monitor.probe_next_ports()
        assert monitor.report().closed_ports == (("node-2", ports[1]),)
        sockets[1].listen()
        await monitor.probe_next_ports()
        assert monitor.report().closed_ports == ()


@pytest.mark.parametrize("has_leader", [True, False])
async def test_silent_peer_is_a_blocked_tunnel_only_if_a_leader_keeps_it_up(
    tmp_path: Path, has_leader: bool
) -> None:
    ledger, replica = memory_ledger(RealClock())
    await register_peer(ledger, ["127.0.0.2:1", "127.0.0.2:2", "127.0.0.2:3"])
    replica.leading, layout = has_leader, NodeNetworkLayout("test", "node-1", 1)
    missed = {layout.addresses.overlay_address(2): 1000}
    tunnels = TunnelController(ledger, layout, tmp_path, missed, tuple)
    assert await tunnels._find_unreachable_peers(ledger.state, {}, ()) == [(0, 2)] * has_leader


def test_peer_that_never_replies_is_never_reported_as_reached() -> None:
    avoided: list[frozenset[str]] = []
    monitor = PeerReachabilityMonitor("", socket.socket, avoided.append)
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as silent:
        for _ in range(MAX_INITIAL_MISSED_PINGS + 1):
            assert avoided == []
            monitor._poll(silent, (MonitoredPeer("127.0.0.2", "127.0.0.0/24"),))
            assert monitor.responsive == []
    assert avoided == [{"127.0.0.0/24"}]
