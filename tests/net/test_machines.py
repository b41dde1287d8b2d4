"""Tunnels, uplinks and rules of nodes on separate lab machines, on a real kernel."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.net import netns as namespace
from reconciler.net import network_namespace_setup
from reconciler.net.netns import TunnelOverlay
from tests.machines.lab import OUTSIDE_ADDRESS
from tests.net.conftest import NodePair
from tests.net.lab_network import (
    BLOCKED_TIMEOUT_S,
    LabNetwork,
    can_deliver_datagram,
    observed_source_address,
    open_tcp_connection,
)

pytestmark = [pytest.mark.containers, pytest.mark.slow]

BODY = os.urandom(1_000_000)


def test_containers_on_two_machines_exchange_data_without_nat(node_pair: NodePair) -> None:
    _, web, api = node_pair
    assert observed_source_address(web, api, "10.77.2.10") == "10.77.1.10"
    for from_, to, address in ((web, api, "10.77.2.10"), (api, web, "10.77.1.10")):
        with open_tcp_connection(from_, to, address) as transfer:
            assert transfer(BODY) == BODY


def test_container_mtu_follows_underlay_and_avoids_fragmentation(lab_network: LabNetwork) -> None:
    for mtu in (1500, 1400):
        for number in (1, 2):
            lab_network.lab.run(number, ["ip", "link", "set", "eth0", "mtu", str(mtu)])
        lab_network.set_up_nodes(1, 2)
        alloc = f"web-{mtu:06}"
        web, api = lab_network.create_container(1, alloc), lab_network.create_container(2, alloc)
        links = subprocess.run(
            ["ip", "-n", Path(web).name, "link", "show", "eth0"],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        assert f"mtu {mtu - 80} " in links
        with open_tcp_connection(web, api, "10.77.2.10") as transfer:
            assert transfer(BODY) == BODY
        counter = lab_network.lab.run(1, ["nstat", "-asz", "IpFragCreates"]).stdout.splitlines()[-1]
        assert counter.split()[:2] == ["IpFragCreates", "0"]
        for number in (1, 2):
            lab_network.run_on(
                number,
                network_namespace_setup.remove_container_network(lab_network.nodes[number], alloc),
            )


def test_tunnel_socket_stays_in_host_namespace(node_pair: NodePair) -> None:
    network = node_pair.lab_network
    in_node = ["nsenter", f"--net={network.nodes[1].node_netns_path}", "cat", "/proc/net/udp"]
    assert ":12B5 " in network.lab.run(1, ["cat", "/proc/net/udp"]).stdout
    assert ":12B5 " not in network.lab.run(1, in_node).stdout


def test_host_reaches_remote_containers_dns_and_virtual_addresses(node_pair: NodePair) -> None:
    network, _, web = node_pair
    machine = network.lab.machine(1).netns
    first_netns, second_netns = network.nodes[1].node_netns_path, network.nodes[2].node_netns_path
    assert observed_source_address(machine, web, "10.77.2.10") == "172.31.78.1"
    assert observed_source_address(machine, first_netns, "10.77.1.1", 53) == "172.31.78.1"
    assert can_deliver_datagram(machine, first_netns, "10.77.1.1")
    assert observed_source_address(machine, first_netns, "10.97.3.4", 80) == "172.31.78.1"
    assert observed_source_address(web, second_netns, "10.97.3.4", 80) == "10.77.2.10"
    assert observed_source_address(first_netns, web, "10.77.2.10") == "172.31.77.1"


def test_outbound_traffic_is_masqueraded_and_inbound_is_blocked(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2)
    web, hub = lab_network.create_container(1), lab_network.lab.machine(0).netns
    for netns in (web, lab_network.nodes[1].node_netns_path):
        assert observed_source_address(netns, hub, OUTSIDE_ADDRESS) == lab_network.hosts[1]
    assert (
        observed_source_address(web, lab_network.lab.machine(2).netns, lab_network.hosts[2])
        == lab_network.hosts[1]
    )
    assert (
        observed_source_address(web, lab_network.lab.machine(1).netns, lab_network.hosts[1])
        == "10.77.1.10"
    )
    add_route = ["ip", "route", "add", "10.77.1.0/24", "via", lab_network.hosts[1]]
    assert lab_network.lab.run(0, add_route).returncode == 0
    assert not can_deliver_datagram(hub, web, "10.77.1.10", BLOCKED_TIMEOUT_S)
    lab_network.lab.run(
        1, ["nft", "flush", "chain", "ip", lab_network.nodes[1].nftables_table_name, "mill_inward"]
    )
    assert can_deliver_datagram(hub, web, "10.77.1.10")


def test_adding_and_removing_peers_does_not_interrupt_traffic(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    with open_tcp_connection(web, api, "10.77.2.10") as transfer:
        assert transfer(BODY) == BODY
        lab_network.run_on(3, network_namespace_setup.ensure_node_network(lab_network.nodes[3]))
        lab_network.run_on(1, network_namespace_setup.ensure_node_network(lab_network.nodes[1]))
        for number in (1, 2, 3):
            lab_network.set_peers(number, 1, 2, 3)
            assert transfer(BODY) == BODY
        third = lab_network.create_container(3)
        assert observed_source_address(web, third, "10.77.3.10") == "10.77.1.10"
        assert (
            observed_source_address(lab_network.lab.machine(2).netns, third, "10.77.3.10")
            == "172.31.78.2"
        )
        for number in (1, 2):
            lab_network.set_peers(number, 1, 2)
            assert transfer(BODY) == BODY
        assert not can_deliver_datagram(web, third, "10.77.3.10", BLOCKED_TIMEOUT_S)
    routes = lab_network.lab.run(1, ["ip", "-n", lab_network.nodes[1].node_netns, "route"]).stdout
    assert "10.77.3.0/24" not in routes
    assert "172.31.78.3" not in routes
    entries = lab_network.lab.run(
        1, ["bridge", "-n", lab_network.nodes[1].node_netns, "fdb"]
    ).stdout
    assert lab_network.hosts[2] in entries
    assert lab_network.hosts[3] not in entries


def test_node_is_reachable_after_its_address_changes(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    new_address = f"{lab_network.lab.subnet}.77"
    for line in (
        "ip addr flush dev eth0",
        f"ip addr add {new_address}/24 dev eth0",
        f"ip route add default via {lab_network.lab.subnet}.254",
    ):
        assert lab_network.lab.run(2, line.split()).returncode == 0
    lab_network.hosts[2] = new_address
    lab_network.nodes[2] = replace(lab_network.nodes[2], overlay=TunnelOverlay(new_address))
    lab_network.set_up_nodes(1, 2)
    assert observed_source_address(web, api, "10.77.2.10") == "10.77.1.10"
    assert observed_source_address(api, web, "10.77.1.10") == "10.77.2.10"


def test_tunnel_drops_packets_from_non_peers(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2)
    web, second_netns = lab_network.create_container(1), lab_network.nodes[2].node_netns_path
    assert can_deliver_datagram(second_netns, web, "10.77.1.10")
    lab_network.set_peers(1)
    assert not can_deliver_datagram(second_netns, web, "10.77.1.10", BLOCKED_TIMEOUT_S)
    lab_network.lab.run(
        1, ["nft", "flush", "chain", "ip", lab_network.nodes[1].nftables_table_name, "mill_tunnel"]
    )
    assert can_deliver_datagram(second_netns, web, "10.77.1.10")


def test_partition_cuts_overlay_until_healed(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2, 3)
    web, api, third = (
        lab_network.create_container(1),
        lab_network.create_container(2),
        lab_network.create_container(3),
    )
    lab_network.lab.partition({1, 2}, {3})
    assert not can_deliver_datagram(web, third, "10.77.3.10", BLOCKED_TIMEOUT_S)
    assert not can_deliver_datagram(third, web, "10.77.1.10", BLOCKED_TIMEOUT_S)
    assert can_deliver_datagram(web, api, "10.77.2.10")
    lab_network.lab.heal()
    assert observed_source_address(third, web, "10.77.1.10") == "10.77.3.10"


def test_packet_to_unknown_node_does_not_loop(node_pair: NodePair) -> None:
    network = node_pair.lab_network
    for address in ("10.77.9.9", "172.31.78.9"):
        argv = ["ip", "-n", network.nodes[1].node_netns, "route", "get", address]
        assert "No route to host" in network.lab.run(1, argv).stderr


def test_traffic_passes_strict_reverse_path_filtering(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    for number in (1, 2):
        node = lab_network.nodes[number]
        for name in (
            lab_network.lab.machine(number).name,
            node.node_netns,
            node.container_netns("web-aaaaaa"),
        ):
            namespace.write_sysctl(name, "net/ipv4/conf/all/rp_filter", 1)
    machine = lab_network.lab.machine(1).netns
    assert observed_source_address(web, api, "10.77.2.10") == "10.77.1.10"
    assert observed_source_address(machine, api, "10.77.2.10") == "172.31.78.1"
    assert observed_source_address(machine, web, "10.77.1.10") == "172.31.78.1"
    assert (
        observed_source_address(web, lab_network.lab.machine(0).netns, OUTSIDE_ADDRESS)
        == lab_network.hosts[1]
    )
    assert (
        observed_source_address(web, lab_network.nodes[1].node_netns_path, "10.97.3.4", 80)
        == "10.77.1.10"
    )
