"""Set up a machine's network, and do so again whenever another program has removed a part."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog

from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.network_inventory import list_network_parts, list_node_tables
from reconciler.net.network_namespace_setup import ensure_node_network
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.containment import contain

log = structlog.get_logger()

CHECK_INTERVAL_S = 6.0


class NetworkRepairer:
    """Keeps in place whatever `ensure_node_network` has set up, and otherwise only reads.

    `reload_rules` makes the owners of the rules and tunnels, which depend on the cluster's state,
    restore them.
    """

    def __init__(self, layout: NodeNetworkLayout, reload_rules: Callable[[], None]) -> None:
        self._layout = layout
        self._reload_rules = reload_rules
        self._expected: set[str] = set()
        self._tables: set[tuple[int, bytes]] = set()

    async def set_up(self) -> set[str]:
        """Set up the network, and return its parts. Raises `NetworkSetupError` or OSError."""
        await ensure_node_network(self._layout)
        parts = await asyncio.to_thread(list_network_parts, self._layout)
        self._expected |= parts
        return parts

    async def run(self) -> None:
        while True:
            await sleep_until_next_tick(CHECK_INTERVAL_S)
            with contain("check", "network"):
                await self.repair()

    async def repair(self) -> None:
        """Restore what is missing. Raises `NetworkSetupError` or OSError.

        It fails if the namespace has lost its name: a new one would cut off the running containers.
        """
        parts = await asyncio.to_thread(list_network_parts, self._layout)
        if missing := self._expected - parts:
            if await self.set_up() == parts:
                self._expected = parts  # what is still missing belonged to another program
            else:
                log.warning("network_repaired", missing=", ".join(sorted(missing)))
        tables = await asyncio.to_thread(list_node_tables, self._layout)
        if missing or self._tables - tables:
            self._reload_rules()
        self._tables = tables
