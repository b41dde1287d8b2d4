"""Conflicts, repair and removal of a machine's network, on a real kernel."""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.net import netns as namespace
from reconciler.net import network_namespace_setup
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, TunnelOverlay
from reconciler.node.diagnostics import NetworkOverlapMonitor
from tests.machines.lab import OUTSIDE_ADDRESS
from tests.net.conftest import NodePair
from tests.net.lab_network import (
    LabNetwork,
    bind_socket,
    observed_source_address,
    open_tcp_connection,
)

pytestmark = [pytest.mark.containers, pytest.mark.slow]

BODY = os.urandom(1_000_000)


def dump_host_network(network: LabNetwork, number: int) -> str:
    """Return the links, addresses, routes and rules in a machine's host namespace."""
    commands = (
        ["ip", "-br", "link"],
        ["ip", "-br", "addr"],
        ["ip", "route", "show", "table", "all"],
        ["ip", "rule"],
        ["nft", "list", "ruleset"],
    )
    return "\n".join(network.lab.run(number, argv).stdout for argv in commands)


def test_remove_and_sweep_restore_host_network(lab_network: LabNetwork) -> None:
    before = dump_host_network(lab_network, 1)
    tag = lab_network.nodes[1].tag
    for cleanup in (
        network_namespace_setup.remove_node_network(lab_network.nodes[1]),
        network_namespace_setup.remove_all_namespaces(tag),
    ):
        lab_network.set_up_nodes(1, 2)
        web = lab_network.create_container(1)
        assert dump_host_network(lab_network, 1) != before
        with (
            closing(bind_socket(web, "10.77.1.10")),
            closing(bind_socket(lab_network.nodes[1].node_netns_path, "0.0.0.0")),
        ):
            lab_network.run_on(1, cleanup)
            assert dump_host_network(lab_network, 1) == before
        assert not [path.name for path in namespace.NETNS_DIR.glob(f"mill-{tag}-c1*")]
        assert not Path(lab_network.nodes[1].node_netns_path).exists()
        lab_network.run_on(1, network_namespace_setup.remove_node_network(lab_network.nodes[1]))
    lab_network.set_up_nodes(1, 2)
    assert (
        observed_source_address(
            lab_network.create_container(1), lab_network.create_container(2), "10.77.2.10"
        )
        == "10.77.1.10"
    )


def test_second_cluster_on_a_machine_is_rejected_without_disruption(
    lab_network: LabNetwork,
) -> None:
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    other = NodeNetworkLayout(
        secrets.token_hex(4), "other", 1, overlay=TunnelOverlay(lab_network.hosts[1])
    )
    with open_tcp_connection(web, api, "10.77.2.10") as transfer:
        try:
            with pytest.raises(
                NetworkSetupError,
                match=r"another node on this machine already uses "
                r"10\.77",
            ):
                lab_network.run_on(1, network_namespace_setup.ensure_node_network(other))
        finally:
            lab_network.run_on(1, network_namespace_setup.remove_all_namespaces(other.tag))
        assert transfer(BODY) == BODY


def test_overlapping_route_added_later_only_causes_a_warning(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1)
    layout = lab_network.nodes[1]

    async def warns_of(route: str) -> None:
        changed = asyncio.Event()
        overlaps = NetworkOverlapMonitor(layout, changed.set)
        watcher = asyncio.create_task(overlaps.run())
        try:
            await asyncio.wait_for(changed.wait(), 60)
        finally:
            watcher.cancel()
        assert any(f"{route} on eth0" in warning for warning in overlaps.warnings)

    for route in ("172.31.64.0/20", "10.77.200.0/24"):
        lab_network.lab.run(1, ["ip", "route", "add", route, "dev", "eth0"])
        lab_network.run_on(1, warns_of(route))
    lab_network.run_on(1, network_namespace_setup.ensure_node_network(layout))


def test_missing_underlay_address_is_named_in_error(lab_network: LabNetwork) -> None:
    layout = replace(lab_network.nodes[1], overlay=TunnelOverlay("203.0.113.9"))
    with pytest.raises(NetworkSetupError, match=r"no network interface .* 203\.0\.113\.9"):
        lab_network.run_on(1, network_namespace_setup.ensure_node_network(layout))


def test_vxlan_id_in_use_is_reported(lab_network: LabNetwork) -> None:
    line = f"ip link add other type vxlan id 77 dstport 4789 local {lab_network.hosts[1]}"
    lab_network.lab.run(1, line.split())
    with pytest.raises(NetworkSetupError, match="VXLAN 77 on UDP port 4789 is already in use"):
        lab_network.set_up_nodes(1)


def test_invalid_peer_address_does_not_block_other_peers(lab_network: LabNetwork) -> None:
    lab_network.set_up_nodes(1, 2)
    lab_network.set_peers(1)
    hosts = {2: lab_network.hosts[2], 3: "machine-three.example"}
    with pytest.raises(ValueError, match=r"machine-three\.example"):
        lab_network.run_on(
            1, network_namespace_setup.ensure_routes_to_peer_nodes(lab_network.nodes[1], hosts)
        )
    assert (
        observed_source_address(
            lab_network.create_container(1), lab_network.create_container(2), "10.77.2.10"
        )
        == "10.77.1.10"
    )


def test_renumbered_node_fails_with_leave_hint_and_starts_after_sweep(
    lab_network: LabNetwork,
) -> None:
    lab_network.set_up_nodes(1, 2)
    lab_network.nodes[1] = renumbered = replace(lab_network.nodes[1], number=7)
    with pytest.raises(
        NetworkSetupError, match="VXLAN 77 on UDP port 4789 is already in use"
    ) as caught:
        lab_network.set_up_nodes(1)
    assert "mill leave" in caught.value.hint
    lab_network.run_on(1, network_namespace_setup.remove_all_namespaces(renumbered.tag))
    lab_network.run_on(1, network_namespace_setup.ensure_node_network(renumbered))
    lab_network.set_peers(1, 2)
    lab_network.run_on(
        2,
        network_namespace_setup.ensure_routes_to_peer_nodes(
            lab_network.nodes[2], {7: lab_network.hosts[1]}
        ),
    )
    web = lab_network.create_container(2)
    assert (
        observed_source_address(lab_network.lab.machine(1).netns, web, "10.77.2.10")
        == "172.31.78.7"
    )
    assert observed_source_address(renumbered.node_netns_path, web, "10.77.2.10") == "172.31.77.7"


@pytest.mark.parametrize(
    "loss",
    [
        "nft flush ruleset",
        "ip link del {uplink}",
        "ip -n {node} link del uplink",
        "ip -n {node} link del eth0",
        "ip -n {node} link set eth0 down",
        "ip link set {uplink} down",
        "ip route del 10.77.0.0/16",
        "ip -n {node} route flush proto 77",
        "ip -n {node} neigh flush dev eth0 nud permanent",
        "ip -n {node} route del default",
    ],
)
def test_ensure_node_repairs_lost_network_configuration(node_pair: NodePair, loss: str) -> None:
    network, web, api = node_pair
    layout = network.nodes[1]
    result = network.lab.run(
        1, loss.format(uplink=layout.uplink_interface_name, node=layout.node_netns).split()
    )
    assert result.returncode == 0, result.stderr
    network.run_on(1, network_namespace_setup.ensure_node_network(layout))
    network.set_peers(1, 2)
    hub, machine = network.lab.machine(0).netns, network.lab.machine(1).netns
    assert observed_source_address(web, api, "10.77.2.10") == "10.77.1.10"
    assert observed_source_address(web, hub, OUTSIDE_ADDRESS) == network.hosts[1]
    assert observed_source_address(machine, api, "10.77.2.10") == "172.31.78.1"


# For each input line, fork a process that sets up the node with LAST set to that line, and print
# its exit code.
AGENT_SCRIPT = """
import asyncio, os, sys
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.net import network_namespace_setup as node_network
from reconciler.net.netns import NodeNetworkLayout, TunnelOverlay
async def main():
    await node_network.ensure_node_network({layout!r})
    await node_network.ensure_routes_to_peer_nodes({layout!r}, {peers!r})
for line in sys.stdin:
    os.environ["LAST"] = line.strip()
    if not os.fork():
        asyncio.run(main())
        sys.exit()
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""
# Wraps a program. The modifying call whose number equals LAST kills its caller.
KILLING_WRAPPER_SCRIPT = """#!/bin/sh
case " $* " in *" -json "*) exec {real} "$@" ;; esac
echo x >> "$COUNT-$LAST"
[ $(wc -l < "$COUNT-$LAST") = "$LAST" ] && kill -9 $PPID && exit
exec {real} "$@"
"""


@pytest.mark.soak
def test_setup_killed_before_any_command_is_repaired_by_next_run(
    lab_network: LabNetwork, tmp_path: Path
) -> None:
    lab_network.set_up_nodes(2)
    lab_network.set_peers(2, 1)
    api, hub = lab_network.create_container(2), lab_network.lab.machine(0).netns
    layout = lab_network.nodes[1]
    for program in ("ip", "nft", "bridge"):
        (tmp_path / program).write_text(KILLING_WRAPPER_SCRIPT.format(real=shutil.which(program)))
        (tmp_path / program).chmod(0o755)
    argv = [
        "env",
        f"PATH={tmp_path}:{os.environ['PATH']}",
        f"COUNT={tmp_path}/count",
        sys.executable,
        "-c",
        AGENT_SCRIPT.format(layout=layout, peers={2: lab_network.hosts[2]}),
    ]
    with subprocess.Popen(
        lab_network.lab.machine(1).command(argv),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as agents:
        assert agents.stdout is not None
        killed, last = True, 0
        while killed:
            last += 1
            assert last < 50, "the setup never finished"
            print(last, file=agents.stdin, flush=True)
            code = int(agents.stdout.readline())
            killed = code == -signal.SIGKILL
            assert killed or code == 0
            lab_network.run_on(1, network_namespace_setup.ensure_node_network(layout))
            lab_network.set_peers(1, 2)
            web = lab_network.create_container(1)
            assert observed_source_address(web, api, "10.77.2.10") == "10.77.1.10"
            assert observed_source_address(web, hub, OUTSIDE_ADDRESS) == lab_network.hosts[1]
            lab_network.run_on(1, network_namespace_setup.remove_node_network(layout))
    assert last > 8
