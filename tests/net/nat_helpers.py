from __future__ import annotations

import asyncio
import socket
import subprocess
from contextlib import ExitStack

import pytest

from reconciler.net.netns import NodeNetworkLayout, create_socket_in_namespace
from reconciler.net.service_nat import ServiceNat, delete_stale_udp_flows, ensure_service_nat
from tests.net.listening_containers import SHOP_SERVICE_ADDRESS as VIP
from tests.net.listening_containers import ListeningContainers

PORT = 9001
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


def open_socket(stack: ExitStack, netns: str, kind: int) -> socket.socket:
    sock = stack.enter_context(create_socket_in_namespace(netns, socket.AF_INET, kind))
    sock.settimeout(10)
    return sock


def serve(stack: ExitStack, netns: str, kind: int, address: str) -> socket.socket:
    server = open_socket(stack, netns, kind)
    server.bind((address, PORT))
    if kind == TCP:
        server.listen()
    return server


def connect(stack: ExitStack, netns: str, kind: int) -> socket.socket:
    client = open_socket(stack, netns, kind)
    client.connect((VIP, PORT))
    return client


def assert_round_trip(client: socket.socket, server: socket.socket) -> None:
    client.send(b"ping")
    if server.type == TCP:
        with server.accept()[0] as connection:
            connection.send(connection.recv(4))
    else:
        server.sendto(*server.recvfrom(4))
    assert client.recv(4) == b"ping"


def assert_refused(stack: ExitStack, netns: str, kind: int) -> None:
    def exchange() -> None:
        client = connect(stack, netns, kind)
        client.send(b"ping")
        client.recv(4)

    with pytest.raises(ConnectionRefusedError):
        exchange()


async def load(containers: ListeningContainers, nat: ServiceNat) -> None:
    await asyncio.gather(*(ensure_service_nat(layout, nat) for layout in containers.layouts))
    for layout in containers.layouts:
        await delete_stale_udp_flows(layout, nat)


def run_nft(layout: NodeNetworkLayout, *args: str) -> str:
    command = ["nsenter", f"--net={layout.node_netns_path}", "nft", *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
