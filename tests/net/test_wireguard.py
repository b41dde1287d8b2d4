"""WireGuard tunnels between lab machines, on a real kernel."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from reconciler.net import network_namespace_setup, wireguard
from reconciler.net.netns import create_socket_in_namespace
from reconciler.net.wireguard import WireGuardKeys, remove_vxlan
from reconciler.pki.tunnel_keys import TunnelKey, TunnelKeyStore
from reconciler.util.processes import wait_for_exit
from tests.net.lab_network import TIMEOUT_S, LabNetwork, bind_socket, open_tcp_connection

pytestmark = [pytest.mark.containers, pytest.mark.slow]

PLAINTEXT_MARKER = b"a text that is looked for on the wire"
_SO_RCVBUFFORCE = 33
PAYLOAD = PLAINTEXT_MARKER + os.urandom(64 << 10)


@contextmanager
def capture_packets(network: LabNetwork, number: int) -> Iterator[bytearray]:
    """Capture all packets on a machine's link."""
    captured = bytearray()
    stop = threading.Event()
    with closing(
        create_socket_in_namespace(
            network.lab.machine(0).netns, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)
        )
    ) as sniffer:  # ETH_P_ALL
        sniffer.bind((f"m{number}", 0))
        sniffer.settimeout(0.1)
        sniffer.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 8 << 20)

        def listen() -> None:
            while True:
                try:
                    captured.extend(sniffer.recv(1 << 17))
                except TimeoutError:
                    if stop.is_set():
                        return  # all queued packets have been read

        thread = threading.Thread(target=listen)
        thread.start()
        try:
            yield captured
        finally:
            stop.set()
            thread.join()


class WireGuardLab:
    """Sets up WireGuard between lab nodes, with separate keys for each generation."""

    def __init__(self, lab_network: LabNetwork, key_dir: Path) -> None:
        self.lab_network = lab_network
        self.key_dir = key_dir

    def key_of(self, number: int, generation: int) -> TunnelKey:
        return TunnelKeyStore(self.key_dir / str(number)).load_or_create_key(generation)

    def ensure_tunnels(self, number: int, generation: int, *peers: int) -> dict[int, int]:
        """Configure a node's tunnels as the agent does, and return each peer's last
        handshake time.
        """
        handshakes: dict[int, int] = {}
        local_key = self.key_of(number, generation)
        keys = WireGuardKeys(
            generation,
            local_key.private,
            local_key.public,
            {peer: self.key_of(peer, generation).public for peer in peers},
        )

        async def work() -> None:
            handshakes.update(
                await wireguard.ensure_encrypted_tunnels(
                    self.lab_network.nodes[number], keys, self.lab_network.hosts
                )
            )

        self.lab_network.run_on(number, work())
        return handshakes

    def wait_for_handshake(self, generation: int) -> None:
        """Wait until nodes 1 and 2 have both completed a handshake."""
        while not all(
            [
                *self.ensure_tunnels(1, generation, 2).values(),
                *self.ensure_tunnels(2, generation, 1).values(),
            ]
        ):
            pass

    def switch_to_generation(self, number: int, generation: int) -> None:
        hosts = {peer: self.lab_network.hosts[peer] for peer in (1, 2)}
        self.lab_network.run_on(
            number,
            network_namespace_setup.ensure_routes_to_peer_nodes(
                self.lab_network.nodes[number], hosts, generation
            ),
        )


@pytest.fixture
def wireguard_lab(lab_network: LabNetwork, tmp_path: Path) -> WireGuardLab:
    return WireGuardLab(lab_network, tmp_path)


def test_connection_survives_enabling_encryption_and_key_rotation(
    lab_network: LabNetwork, wireguard_lab: WireGuardLab
) -> None:
    """The marker is visible on the wire before encryption and not afterwards. Each payload spans
    many packets.
    """
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    with open_tcp_connection(web, api, "10.77.2.10") as transfer:
        with capture_packets(lab_network, 1) as captured:
            assert transfer(PAYLOAD) == PAYLOAD
        assert PLAINTEXT_MARKER in captured
        for generation in (1, 2):
            wireguard_lab.wait_for_handshake(generation)
            for number in (1, 2):  # in between, the two nodes send through different tunnels
                wireguard_lab.switch_to_generation(number, generation)
                assert transfer(PAYLOAD) == PAYLOAD
            with capture_packets(lab_network, 1) as captured:
                assert transfer(PAYLOAD) == PAYLOAD
            assert len(captured) > len(PAYLOAD)
            assert PLAINTEXT_MARKER not in captured
            for number in (1, 2):
                node = lab_network.nodes[number]
                lab_network.run_on(number, remove_vxlan(node))
                lab_network.run_on(number, wireguard.remove_encrypted_tunnels(node, generation - 1))
            assert transfer(PAYLOAD) == PAYLOAD


def test_containers_of_both_nodes_answer_a_nodes_address_for_strangers_through_each_tunnel(
    lab_network: LabNetwork, wireguard_lab: WireGuardLab
) -> None:
    lab_network.set_up_nodes(1, 2)
    containers = {f"10.77.{n}.10": lab_network.create_container(n) for n in (1, 2)}
    node = lab_network.nodes[1]

    def list_observed_addresses() -> Iterator[str]:
        for address, netns in containers.items():
            with (
                bind_socket(netns, address) as server,
                create_socket_in_namespace(
                    node.node_netns_path, socket.AF_INET, socket.SOCK_STREAM
                ) as client,
            ):
                client.settimeout(TIMEOUT_S)
                client.bind((node.public_client_address, 0))
                client.connect(server.getsockname())
                accepted, (source, _) = server.accept()
                accepted.close()
                yield source

    assert list(list_observed_addresses()) == ["198.18.0.1"] * 2
    wireguard_lab.wait_for_handshake(1)
    for number in (1, 2):
        wireguard_lab.switch_to_generation(number, 1)
        lab_network.run_on(number, remove_vxlan(lab_network.nodes[number]))
    assert list(list_observed_addresses()) == ["198.18.0.1"] * 2


def test_running_containers_follow_a_smaller_path_mtu(
    lab_network: LabNetwork, wireguard_lab: WireGuardLab
) -> None:
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    for number in (1, 2):
        set_route = [
            "ip",
            "route",
            "replace",
            f"{lab_network.lab.subnet}.0/24",
            "dev",
            "eth0",
            "mtu",
            "1300",
        ]
        assert lab_network.lab.run(number, set_route).returncode == 0
    wireguard_lab.wait_for_handshake(1)
    for number, container in ((1, web), (2, api)):
        wireguard_lab.switch_to_generation(number, 1)
        output = subprocess.run(
            ["ip", "-n", Path(container).name, "link", "show", "eth0"],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        assert "mtu 1220 " in output
    with open_tcp_connection(web, api, "10.77.2.10") as transfer:
        assert transfer(PAYLOAD) == PAYLOAD


def test_tunnel_is_recreated_after_its_process_is_killed(
    lab_network: LabNetwork, wireguard_lab: WireGuardLab
) -> None:
    lab_network.set_up_nodes(1, 2)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    wireguard_lab.wait_for_handshake(1)
    for number in (1, 2):
        wireguard_lab.switch_to_generation(number, 1)
    pid = wireguard.find_wireguard_go_pid(lab_network.nodes[1], 1)
    if pid is None:
        pytest.skip("this kernel has WireGuard itself")
    os.kill(pid, 9)
    asyncio.run(wait_for_exit(pid))
    wireguard_lab.wait_for_handshake(1)
    wireguard_lab.switch_to_generation(1, 1)
    with open_tcp_connection(web, api, "10.77.2.10") as transfer:
        assert transfer(PAYLOAD) == PAYLOAD


def test_remove_node_removes_tunnel_processes_and_run_directory(
    lab_network: LabNetwork, wireguard_lab: WireGuardLab
) -> None:
    lab_network.set_up_nodes(1)
    wireguard_lab.ensure_tunnels(1, 1)
    wireguard_lab.ensure_tunnels(1, 2)
    node = lab_network.nodes[1]
    lab_network.run_on(1, network_namespace_setup.remove_node_network(node))
    assert [wireguard.find_wireguard_go_pid(node, generation) for generation in (1, 2)] == [
        None
    ] * 2
    assert not Path(f"/run/mill-{node.tag}").exists()
