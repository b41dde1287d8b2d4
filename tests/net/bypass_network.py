from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest

from reconciler.edge.service_nat_controller import ServiceNatController
from reconciler.net.service_nat import ServiceNat
from tests.net.listening_containers import SHOP_ON_NODE_1, SHOP_ON_NODE_2, ListeningContainers
from tests.net.listening_containers import SHOP_SERVICE_ADDRESS as VIP
from tests.net.nat_helpers import PORT, TCP, connect, serve

BACKEND, CALLER = SHOP_ON_NODE_2, SHOP_ON_NODE_1
PROXIED = ServiceNat({VIP: (BACKEND,)}, frozenset({(VIP, "tcp", PORT)}))
BYPASSED = ServiceNat(PROXIED.backends, PROXIED.proxied, frozenset({(VIP, PORT)}))


class BypassNetwork:
    """A service's replica on node 2, and a caller and the proxy on node 1."""

    def __init__(self, containers: ListeningContainers, stack: ExitStack) -> None:
        self.containers, self.stack, self.layout = containers, stack, containers.layouts[0]
        self.server = serve(stack, containers.paths[BACKEND], TCP, BACKEND)
        self.proxy = serve(stack, self.layout.node_netns_path, TCP, VIP)
        self.tasks: list[asyncio.Task[None]] = []

    def connect(self, caller: str = CALLER) -> socket.socket:
        return connect(self.stack, self.containers.paths[caller], TCP)

    def connect_to_replica(self) -> tuple[socket.socket, socket.socket]:
        return self.connect(), self.stack.enter_context(self.server.accept()[0])

    def start_controller(self) -> ServiceNatController:
        """Start a controller in place of the previous one, as a restarted agent does."""
        for task in self.tasks:
            task.cancel()
        controller = ServiceNatController(self.layout, lambda: None)
        self.tasks.append(asyncio.create_task(controller.run()))
        return controller


@pytest.fixture
async def scene(containers: ListeningContainers) -> AsyncIterator[BypassNetwork]:
    with ExitStack() as stack:
        scene = BypassNetwork(containers, stack)
        yield scene
        for task in scene.tasks:
            task.cancel()
        await asyncio.gather(*scene.tasks, return_exceptions=True)


def assert_connected(client: socket.socket, accepted: socket.socket) -> None:
    for sender, receiver in ((client, accepted), (accepted, client)):
        sender.send(b"ping")
        assert receiver.recv(4) == b"ping"
