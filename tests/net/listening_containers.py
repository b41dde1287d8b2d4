from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing

import pytest

from reconciler.net import network_namespace_setup
from reconciler.net.netns import NodeNetworkLayout
from tests.net.lab_network import bind_socket, connect_from

PORT = 80
SHOP_ON_NODE_1, SHOP_ON_NODE_2, DEFAULT_ON_NODE_1, DEFAULT_ON_NODE_2 = (
    "10.77.1.2",
    "10.77.2.2",
    "10.77.1.3",
    "10.77.2.3",
)
SHOP_SERVICE_ADDRESS, DEFAULT_SERVICE_ADDRESS = "10.97.0.1", "10.97.0.2"
NETWORKS = {"lab": ("10.77.1.9",), "shop": (SHOP_ON_NODE_1, SHOP_ON_NODE_2, SHOP_SERVICE_ADDRESS)}


class ListeningContainers:
    """Two listening containers on each of two nodes. Each node also listens on the service
    addresses.
    """

    def __init__(self, layouts: tuple[NodeNetworkLayout, NodeNetworkLayout]) -> None:
        self.layouts = layouts
        self.paths: dict[str, str] = {}

    async def create(self, stack: ExitStack) -> None:
        await asyncio.gather(
            *(network_namespace_setup.ensure_node_network(layout) for layout in self.layouts)
        )
        for address in (SHOP_ON_NODE_1, DEFAULT_ON_NODE_1, SHOP_ON_NODE_2, DEFAULT_ON_NODE_2):
            layout = self.layouts[int(address.split(".")[2]) - 1]
            name = f"c-{address[-1]}"
            self.paths[address] = await network_namespace_setup.ensure_container_network(
                layout, name, address
            )
            stack.enter_context(closing(bind_socket(self.paths[address], address, port=PORT)))
        for layout in self.layouts:
            for address in (SHOP_SERVICE_ADDRESS, DEFAULT_SERVICE_ADDRESS, layout.gateway):
                stack.enter_context(
                    closing(bind_socket(layout.node_netns_path, address, port=PORT))
                )

    async def reachable_addresses(self, netns: str, *addresses: str) -> set[str]:
        """Return the addresses that accept a connection from `netns`. The others must refuse it
        immediately.
        """
        return {
            address
            for address in addresses
            if await asyncio.to_thread(connect_from, netns, address, PORT)
        }


@pytest.fixture
async def containers() -> AsyncIterator[ListeningContainers]:
    tag = f"{os.getpid() & 0xFFFFFFFF:08x}"
    await network_namespace_setup.remove_all_namespaces(tag)
    listeners = ListeningContainers(
        (NodeNetworkLayout(tag, "node-1", 1, (2,)), NodeNetworkLayout(tag, "node-2", 2, (1,)))
    )
    try:
        with ExitStack() as stack:
            await listeners.create(stack)
            yield listeners
    finally:
        await network_namespace_setup.remove_all_namespaces(tag)
