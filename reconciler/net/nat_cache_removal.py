"""Remove the eBPF cache that versions 0.9 and 0.10 leave in a node's namespace when they stop."""

from __future__ import annotations

import asyncio

from reconciler.net import nftables
from reconciler.net.netns import NodeNetworkLayout, run_network_command, write_sysctl

UNACKNOWLEDGED_TIMEOUT_S = 86_400
"""Conntrack missed most packets of a cached connection, so its data may seem unacknowledged for
good, and by default it would end after five idle minutes. With this timeout,
`BypassConnectionTracker` renews it every hour.
"""

_CONNTRACK = "net/netfilter/nf_conntrack_tcp_"


async def remove_nat_cache(layout: NodeNetworkLayout) -> None:
    """Detach the cache and delete its tables, if the node has them. Open connections survive.

    Raises `NetworkSetupError` or OSError.
    """
    tables = await nftables.list_tables(layout.node_netns_path)
    deletions = tuple(
        f"delete table {family} handle {handle}"
        for family, name, handle in tables
        if name == "nat_cache"
    )
    if not deletions:
        return
    for state in ("unacknowledged", "max_retrans"):  # the tables have held these timeouts
        setting = f"{_CONNTRACK}timeout_{state}"
        await asyncio.to_thread(write_sysctl, layout.node_netns, setting, UNACKNOWLEDGED_TIMEOUT_S)
    in_node = "nsenter", f"--net={layout.node_netns_path}"
    qdisc = "dev", layout.bridge_name
    if "clsact" in await run_network_command(*in_node, "tc", "qdisc", "show", *qdisc):
        await run_network_command(*in_node, "tc", "qdisc", "del", *qdisc, "clsact")
    await nftables.run_nft_transaction(layout.node_netns_path, deletions)
