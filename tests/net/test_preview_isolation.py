"""Previews reach no link-local address but mill's name server, on a real kernel.

The stand-in for a metadata service has an unused address, in a namespace that the test has made.
"""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from reconciler.net.addresses import NAME_SERVER_ADDRESS
from reconciler.net.netns import create_socket_in_namespace, run_ip_commands
from reconciler.net.preview_isolation import isolate_preview_container
from tests.net.lab_network import TIMEOUT_S, bind_socket
from tests.net.listening_containers import (
    DEFAULT_ON_NODE_1,
    PORT,
    SHOP_ON_NODE_1,
    SHOP_ON_NODE_2,
    ListeningContainers,
    containers,
)
from tests.net.stand_in import STAND_IN, listen_at_stand_in

__all__ = ["containers"]
pytestmark = [pytest.mark.containers, pytest.mark.slow]


async def test_only_the_preview_loses_link_local_addresses_beyond_its_node(
    containers: ListeningContainers,
) -> None:
    node, outside = containers.layouts
    preview, production = containers.paths[SHOP_ON_NODE_1], containers.paths[DEFAULT_ON_NODE_1]
    await run_ip_commands(node.node_netns, f"route add {STAND_IN} via {outside.overlay_address}")
    allowed = {NAME_SERVER_ADDRESS, SHOP_ON_NODE_2, DEFAULT_ON_NODE_1}
    with (
        listen_at_stand_in(outside.node_netns),
        closing(bind_socket(node.node_netns_path, NAME_SERVER_ADDRESS, port=PORT)),
        closing(bind_socket(outside.node_netns_path, STAND_IN, socket.SOCK_DGRAM, PORT)),
        closing(create_socket_in_namespace(preview, socket.AF_INET, socket.SOCK_DGRAM)) as client,
    ):
        assert await containers.reachable_addresses(preview, STAND_IN)
        for _ in range(2):
            await isolate_preview_container(node, "c-2")
        assert await containers.reachable_addresses(preview, STAND_IN, *allowed) == allowed
        assert await containers.reachable_addresses(production, STAND_IN)

        await run_ip_commands(node.container_netns("c-2"), "addr add 10.77.1.99/24 dev eth0")
        client.settimeout(TIMEOUT_S)
        client.bind(("10.77.1.99", 0))
        client.connect((STAND_IN, PORT))
        client.send(b"from a second address")
        with pytest.raises(ConnectionRefusedError):
            client.recv(1)
