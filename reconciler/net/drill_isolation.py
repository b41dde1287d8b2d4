"""Cut a node's containers off from everything outside the cluster, for a recovery drill.

They hold production's secrets. The node's own processes are in another namespace, so they can still
pull images and read the backup store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from reconciler.net import nftables
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout

DNS_TIMEOUT_S = 30.0
DNS_POLL_INTERVAL_S = 0.05
_TABLE = f"ip {nftables.DRILL.current}"


async def load_drill_rules(layout: NodeNetworkLayout) -> None:
    """Reject connections to the outside and to the machines. Raises `NetworkSetupError` or OSError.

    Another node's machine is reached through a tunnel, not the uplink, so it has its own rule.
    """
    machines = f'iifname "{layout.bridge_name}" ip daddr {layout.addresses.machine_network}'
    lines = (
        f"add table {_TABLE}",
        f"add chain {_TABLE} mill_refuse",
        f"add chain {_TABLE} mill_leaving {{ type filter hook forward priority filter; }}",
        f"add rule {_TABLE} mill_refuse ct direction reply accept",
        f"add rule {_TABLE} mill_refuse meta l4proto tcp reject with tcp reset",
        f"add rule {_TABLE} mill_refuse reject",
        f'add rule {_TABLE} mill_leaving oifname "uplink" goto mill_refuse',
        f"add rule {_TABLE} mill_leaving {machines} goto mill_refuse",
    )
    await nftables.replace_tables(layout.node_netns_path, nftables.DRILL, lines)


async def isolate_for_drill(layout: NodeNetworkLayout, is_dns_isolated: Callable[[], bool]) -> None:
    """Load the rules, and wait until the node's DNS server forwards no query.

    This runs before each container starts, so a node that has just rebooted or joined cannot start
    one too early. Raises NetworkSetupError, and the container then does not start.
    """
    try:
        await load_drill_rules(layout)
    except (NetworkSetupError, OSError) as error:
        raise NetworkSetupError(
            f"cannot isolate the drill's containers from the outside: {error}",
            hint="check that nftables is installed: apt-get install nftables",
        ) from error
    try:
        async with asyncio.timeout(DNS_TIMEOUT_S):
            while not is_dns_isolated():  # noqa: ASYNC110 - normally true at once
                await asyncio.sleep(DNS_POLL_INTERVAL_S)
    except TimeoutError:
        raise NetworkSetupError(
            "cannot isolate the drill's containers: the node's DNS server still forwards queries",
            hint="check the node with: mill status",
        ) from None
