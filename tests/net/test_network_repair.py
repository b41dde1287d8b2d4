"""The running agent's repair of its network, from any state, on a real kernel."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from reconciler.executor.rpc.messages import ProbeConfig, StartRequest
from reconciler.net import network_namespace_setup
from reconciler.net.network_policy import ensure_network_policy
from reconciler.net.preview_isolation import isolate_preview_container
from reconciler.net.service_nat import ServiceNat, ensure_service_nat
from reconciler.node.network_repair import NetworkRepairer
from tests.machines.lab import OUTSIDE_ADDRESS
from tests.net.conftest import create_lab_network
from tests.net.lab_network import LabNetwork, observed_source_address, open_tcp_connection

pytestmark = pytest.mark.containers

WEB = StartRequest(
    term=1,
    alloc="web-aaaaaa",
    service="web",
    image="web",
    digest="",
    address="10.77.1.10",
    probe=ProbeConfig(kind="running"),
    is_preview=True,
)
NAT = ServiceNat({"10.97.0.1": ("10.77.2.10",)})
NETWORKS = {"shop": ("10.77.1.10", "10.77.2.10", "10.97.0.1")}
DAMAGES = (
    "ip route flush dev {uplink}",
    "ip route flush table all dev {uplink}",
    "ip route del 10.97.0.0/16",
    "ip link set {uplink} down; ip link set {uplink} up",
    "ip link del {uplink}",
    "ip addr flush dev {uplink}",
    "ip -n {node} route flush table all",
    "ip -n {node} route flush dev eth0",
    "ip -n {node} route del default",
    "ip -n {node} route del unreachable 10.77.0.0/16",
    "ip -n {node} addr flush to 0.0.0.0/0",
    "ip -n {node} rule flush; ip -n {node} rule del priority 0",
    "ip -n {node} link set lo down",
    "ip -n {node} link del eth0",
    "ip -n {node} link del {bridge}",
    "ip -n {node} link set {veth} nomaster",
    "ip -n {node} link set {veth} down",
    "ip -n {node} link del {veth}",
    "ip -n {container} route flush table all",
    "ip -n {container} link set eth0 down",
    "ip netns exec {node} nft flush ruleset",
    "ip netns exec {node} nft flush table ip mill_previews",
    "ip netns exec {node} nft flush map ip mill_services_nat_cache mill_backends",
)


class RepairedNode:
    """The first of two nodes, with a container, and the agent's loops run by hand."""

    def __init__(self, network: LabNetwork) -> None:
        self.network = network
        self.layout = network.nodes[1]
        self.running = [WEB]
        self.needs_reload = False
        network.set_up_nodes(1, 2)
        self.web = network.create_container(1)
        self.api = network.create_container(2)
        network.run_on(1, isolate_preview_container(self.layout, WEB.alloc))
        self.start_agent()

    def start_agent(self) -> None:
        self.repairer = NetworkRepairer(self.layout, self._request_reload, lambda: self.running)
        self.network.run_on(1, self.repairer.set_up())
        self._reload()
        self.check()

    def check(self) -> None:
        self.network.run_on(1, self.repairer.repair())
        if self.needs_reload:
            self._reload()
            self.network.run_on(1, self.repairer.repair())

    def run(self, script: str) -> str:
        script = script.format(
            uplink=self.layout.uplink_interface_name,
            node=self.layout.node_netns,
            bridge=self.layout.bridge_name,
            veth=self.layout.container_veth_name(WEB.alloc),
            container=self.layout.container_netns(WEB.alloc),
        )
        result = self.network.lab.run(1, ["sh", "-ec", script])
        assert result.returncode == 0, result.stderr
        return result.stdout

    def dump(self) -> list[str]:
        listing = self.run(
            "for ip in ip 'ip -n {node}' 'ip -n {container}'; do $ip -4 route show table all; done;"
            "ip -n {node} rule; ip -n {node} -br link show group 77 | cut -d@ -f1;"
            "nft list ruleset; ip netns exec {node} nft list ruleset"
        )
        unused = re.compile(r"broadcast |local 127|32767:")  # no packet needs these
        lines = listing.replace("linkdown ", "").splitlines()
        return sorted(line for line in lines if not unused.match(line))

    def _request_reload(self) -> None:
        self.needs_reload = True

    def _reload(self) -> None:
        self.needs_reload = False
        self.network.set_peers(1, 1, 2)
        self.network.run_on(1, ensure_service_nat(self.layout, NAT))
        self.network.run_on(1, ensure_network_policy(self.layout, NETWORKS))


@pytest.fixture(scope="module")
def node() -> Iterator[RepairedNode]:
    with create_lab_network(2) as network:
        yield RepairedNode(network)


@pytest.mark.slow
def test_damage_is_repaired_and_an_open_connection_survives(node: RepairedNode) -> None:
    node.run("ip route add 198.18.0.0/24 dev eth0; ip route add 198.18.1.0/24 dev {uplink}")
    node.start_agent()
    node.run("ip route del 198.18.1.0/24")
    node.check()
    before = node.dump()
    hub = node.network.lab.machine(0).netns
    with open_tcp_connection(node.web, node.api, "10.77.2.10") as transfer:
        for damage in DAMAGES:
            node.run(damage)
            node.check()
            assert node.dump() == before, damage
            assert transfer(b"request") == b"request", damage
            assert observed_source_address(node.web, hub, OUTSIDE_ADDRESS), damage


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "ip route flush table all dev {uplink}; ip -n {node} route flush table all; "
        "ip -n {node} rule flush; ip netns exec {node} nft flush ruleset",
        "nft flush ruleset; for link in uplink eth0 {bridge} {veth}; do "
        "ip -n {node} link del $link; done",
        "nft add chain ip $(nft list tables | cut -d' ' -f3) mill_inward '{{ policy drop; }}'",
    ],
    ids=["no routes", "no links", "changed chain"],
)
def test_agent_starts_from_a_damaged_network(node: RepairedNode, damage: str) -> None:
    before = node.dump()
    node.run(damage)
    node.start_agent()
    assert node.dump() == before
    assert observed_source_address(node.web, node.api, "10.77.2.10") == WEB.address


@pytest.mark.slow
def test_deploy_is_no_damage(node: RepairedNode) -> None:
    layout, network = node.layout, node.network
    rules = node.run("nft --handle list ruleset")
    starting = layout.container_veth_name("web-bbbbbb")
    with capture_logs() as logs:
        node.run(f"ip -n {{node}} link add {starting} type veth peer name incomplete")
        network.run_on(1, ensure_service_nat(layout, ServiceNat(), NAT))
        network.run_on(1, ensure_service_nat(layout, NAT))
        network.run_on(1, ensure_network_policy(layout, NETWORKS, NETWORKS))
        network.run_on(1, node.repairer.repair())
        network.run_on(1, network_namespace_setup.remove_container_network(layout, "web-bbbbbb"))
        network.run_on(1, node.repairer.repair())
    network.set_peers(1, 1, 2)
    assert (logs, node.needs_reload) == ([], False)
    assert node.run("nft --handle list ruleset") == rules


def test_container_that_may_change_its_routes_keeps_them(node: RepairedNode) -> None:
    node.running = [replace(WEB, capabilities=("NET_ADMIN",))]
    node.run("ip -n {container} route replace default dev lo")
    node.check()
    assert "dev lo" in node.run("ip -n {container} route show default")
    node.running = [WEB]
    node.check()
    assert "dev eth0" in node.run("ip -n {container} route show default")
