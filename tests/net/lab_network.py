"""Lab machines with one node each, and sockets in place of containers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import socket
import subprocess
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from reconciler.net import netns as namespace
from reconciler.net import network_namespace_setup
from reconciler.net.netns import NodeNetworkLayout, TunnelOverlay, create_socket_in_namespace
from tests.machines.lab import Lab

TIMEOUT_S = 20.0
BLOCKED_TIMEOUT_S = (
    0.5  # enough to conclude it is blocked: packets otherwise arrive in milliseconds
)


class LabNetwork:
    """Lab machines with one node each. Operations run in the machines' network namespaces."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.nodes = {
            machine.number: NodeNetworkLayout(
                secrets.token_hex(4),
                f"node-{machine.number}",
                machine.number,
                overlay=TunnelOverlay(machine.address),
            )
            for machine in lab.machines
        }
        self.hosts = {machine.number: machine.address for machine in lab.machines}
        self._used: set[int] = set()

    def run_on(self, number: int, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine to completion in a machine's namespace, as its agent would."""
        self._used.add(number)
        namespace.run_in_namespace(
            Path(self.lab.machine(number).netns), lambda: asyncio.run(coroutine)
        )

    def set_up_nodes(self, *numbers: int) -> None:
        for number in numbers:
            self.run_on(number, network_namespace_setup.ensure_node_network(self.nodes[number]))
            self.set_peers(number, *numbers)

    def set_peers(self, number: int, *numbers: int) -> None:
        hosts = {peer: self.hosts[peer] for peer in numbers}
        self.run_on(
            number, network_namespace_setup.ensure_routes_to_peer_nodes(self.nodes[number], hosts)
        )

    def create_container(self, number: int, alloc: str = "web-aaaaaa", address: str = "") -> str:
        address = address or f"10.77.{number}.10"
        self.run_on(
            number,
            network_namespace_setup.ensure_container_network(self.nodes[number], alloc, address),
        )
        return self.nodes[number].container_netns_path(alloc)

    def sweep(self) -> None:
        for number in sorted(self._used):
            self.run_on(
                number, network_namespace_setup.remove_all_namespaces(self.nodes[number].tag)
            )


def _list_nftables_objects(netns_path: str) -> Iterator[tuple[str, dict[str, str]]]:
    argv = ["nsenter", f"--net={netns_path}", "nft", "--json", "list", "ruleset"]
    for row in json.loads(subprocess.check_output(argv))["nftables"][1:]:
        yield from row.items()


def list_names(*netns_paths: str) -> set[str]:
    """Return the name of every table, chain, set, map and other object."""
    return {
        row["name"]
        for path in netns_paths
        for _, row in _list_nftables_objects(path)
        if "name" in row
    }


def list_chains_with_rules(*netns_paths: str) -> set[str]:
    return {
        row["chain"]
        for path in netns_paths
        for _, row in _list_nftables_objects(path)
        if "chain" in row
    }


def bind_socket(
    netns: str, address: str, kind: int = socket.SOCK_STREAM, port: int = 0
) -> socket.socket:
    server = create_socket_in_namespace(netns, socket.AF_INET, kind)
    server.settimeout(TIMEOUT_S)
    server.bind((address, port))
    if kind == socket.SOCK_STREAM:
        server.listen()
    return server


def observed_source_address(
    source_netns: str, target_netns: str, address: str, port: int = 0
) -> str:
    """Connect from one namespace to another and return the source address that the server sees."""
    with (
        closing(bind_socket(target_netns, address, port=port)) as server,
        closing(
            create_socket_in_namespace(source_netns, socket.AF_INET, socket.SOCK_STREAM)
        ) as client,
    ):
        client.settimeout(TIMEOUT_S)
        client.connect(server.getsockname())
        accepted, source = server.accept()
        accepted.close()
        return str(source[0])


def connect_from(netns: str, address: str, port: int) -> bool:
    """Return True if a connection is accepted, and False if it is refused."""
    with closing(create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_STREAM)) as client:
        client.settimeout(TIMEOUT_S)
        try:
            client.connect((address, port))
        except ConnectionRefusedError:
            return False
    return True


def can_deliver_datagram(
    source_netns: str, target_netns: str, address: str, timeout_s: float = TIMEOUT_S
) -> bool:
    """Return True if a repeatedly sent datagram arrives before the timeout. No reply is needed."""
    with (
        closing(bind_socket(target_netns, address, socket.SOCK_DGRAM)) as server,
        closing(
            create_socket_in_namespace(source_netns, socket.AF_INET, socket.SOCK_DGRAM)
        ) as client,
    ):
        server.settimeout(0.1)
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError):  # an unreachable route, or a timeout
                client.sendto(b"here", server.getsockname())
                return server.recv(10) == b"here"
        return False


@contextlib.contextmanager
def open_tcp_connection(
    source_netns: str, target_netns: str, address: str, via: str = ""
) -> Iterator[Callable[[bytes], bytes]]:
    """Open a connection and yield a function that sends a body and returns the bytes that the peer
    received. `via` is a service address that leads to `address`.
    """
    with (
        closing(bind_socket(target_netns, address)) as server,
        closing(
            create_socket_in_namespace(source_netns, socket.AF_INET, socket.SOCK_STREAM)
        ) as client,
        ThreadPoolExecutor(1) as sender,
    ):
        client.settimeout(TIMEOUT_S)
        client.connect((via or address, server.getsockname()[1]))
        with closing(server.accept()[0]) as accepted:
            accepted.settimeout(TIMEOUT_S)

            def transfer(body: bytes) -> bytes:
                sent = sender.submit(client.sendall, body)
                received = bytearray()
                while len(received) < len(body) and (chunk := accepted.recv(1 << 16)):
                    received += chunk
                sent.result(TIMEOUT_S)
                return bytes(received)

            yield transfer
