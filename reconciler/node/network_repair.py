"""Set up a machine's network, and do so again whenever another program has removed a part."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path

import structlog

from reconciler.executor.rpc.messages import StartRequest
from reconciler.language.container_settings import ALL_CAPABILITIES
from reconciler.net import container_veth, network_inventory
from reconciler.net.drill_isolation import load_drill_rules
from reconciler.net.netns import NodeNetworkLayout, is_namespace
from reconciler.net.network_namespace_setup import ensure_node_network
from reconciler.net.nftables import count_foreign_transactions
from reconciler.net.preview_isolation import PREVIEW_LINK_GROUP, load_preview_rules
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.containment import contain

log = structlog.get_logger()

CHECK_INTERVAL_S = 6.0
CHECKS_PER_CONTAINER_VISIT = 4
"""Only every fourth check enters the containers' namespaces, because that costs time for each."""


class NetworkRepairer:
    """Keeps in place whatever `ensure_node_network` has set up, and the links and guards of the
    containers in `list_running`. While nothing is missing, it only reads.

    `reload_rules` makes the owners of the rules and tunnels, which depend on the cluster's state,
    restore them.
    """

    def __init__(
        self,
        layout: NodeNetworkLayout,
        reload_rules: Callable[[], None],
        list_running: Callable[[], Sequence[StartRequest]],
    ) -> None:
        self._layout = layout
        self._reload_rules = reload_rules
        self._list_running = list_running
        self._expected: set[str] = set()
        self._routes: set[str] = set()
        self._foreign_transactions: int | None = None
        self._are_guards_loaded = False

    async def set_up(self) -> set[str]:
        """Set up the network, and return its parts. Raises `NetworkSetupError` or OSError."""
        await ensure_node_network(self._layout)
        parts = await asyncio.to_thread(network_inventory.list_network_parts, self._layout)
        self._expected |= parts
        if self._foreign_transactions is None:
            with contextlib.suppress(OSError):  # `mill dev` also runs on a kernel without nftables
                await self._have_rules_changed()
        return parts

    async def run(self) -> None:
        for number in itertools.count():
            await sleep_until_next_tick(CHECK_INTERVAL_S)
            with contain("check", "network"):
                await self.repair(visit_containers=number % CHECKS_PER_CONTAINER_VISIT == 0)

    async def repair(self, *, visit_containers: bool = True) -> None:
        """Restore what is missing. Raises `NetworkSetupError` or OSError.

        It fails if the namespace has lost its name: a new one would cut off the running containers.
        """
        with contain("check", "network rules"):
            await self._repair_rules()
        parts = await asyncio.to_thread(network_inventory.list_network_parts, self._layout)
        if missing := self._expected - parts:
            if await self.set_up() == parts:
                self._expected = parts  # what is still missing belonged to another program
            else:
                log.warning("network_repaired", missing=", ".join(sorted(missing)))
        # A tunnel's routes also end with its link or address.
        routes = await asyncio.to_thread(
            network_inventory.list_routes, self._layout.node_netns_path
        )
        if missing or self._routes - routes:
            self._reload_rules()
        self._routes = routes
        await self._repair_containers(visit_containers)

    async def _have_rules_changed(self) -> bool:
        """Return whether another process has changed the node's rules since the last call."""
        count = await asyncio.to_thread(count_foreign_transactions, self._layout.node_netns_path)
        if count is None:
            return False
        has_changed = count != self._foreign_transactions
        self._foreign_transactions = count
        return has_changed

    async def _repair_rules(self) -> None:
        if await self._have_rules_changed():
            self._are_guards_loaded = False
            self._reload_rules()
        if self._are_guards_loaded:
            return
        running = self._list_running()
        if any(request.is_preview for request in running):
            await load_preview_rules(self._layout)
        if any(request.drill for request in running):
            await load_drill_rules(self._layout)
        self._are_guards_loaded = True

    async def _repair_containers(self, should_visit: bool) -> None:
        # The link of a container that starts or stops during the check is incomplete on purpose.
        running = [request for request in self._list_running() if request.address]
        links = await asyncio.to_thread(network_inventory.list_container_links, self._layout)
        for request in running:
            with contain("network", request.alloc):
                is_attached = links.get(self._layout.container_veth_name(request.alloc), False)
                is_intact = True
                if should_visit and not _can_change_own_network(request):
                    is_intact = await asyncio.to_thread(self._has_routes, request)
                if not (is_attached and is_intact) and request in self._list_running():
                    await asyncio.to_thread(self._reconnect, request, is_intact)
                    log.warning("network_repaired", missing=f"link of {request.alloc}")

    def _has_routes(self, request: StartRequest) -> bool:
        if not is_namespace(Path(self._layout.container_netns_path(request.alloc))):
            return True  # it has just been removed, or cannot be entered
        return network_inventory.has_container_routes(self._layout, request.alloc, request.address)

    def _reconnect(self, request: StartRequest, is_intact: bool) -> None:
        if not is_intact:  # the kernel adds an address's routes only if the address is new
            container_veth.disconnect_container(self._layout, request.alloc)
        group = PREVIEW_LINK_GROUP if request.is_preview else 0
        container_veth.connect_container(self._layout, request.alloc, request.address, group)


def _can_change_own_network(request: StartRequest) -> bool:
    """Return whether a container may have replaced its routes on purpose, as a VPN client does."""
    return request.privileged or not {"NET_ADMIN", ALL_CAPABILITIES}.isdisjoint(
        request.capabilities
    )
