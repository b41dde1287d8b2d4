"""Keep previews away from link-local addresses, at which a cloud serves its machine's credentials.

A preview runs code that nobody has reviewed. Its packets are recognized by the link on which they
arrive, because a container can choose its source address.
"""

from __future__ import annotations

from reconciler.net import nftables
from reconciler.net.addresses import NAME_SERVER_ADDRESS
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, run_ip_commands

PREVIEW_LINK_GROUP = 77
PREVIEW_PACKET_MARK = 0x70000000
"""Carries the link's group from the bridge to the IP layer, which can reject a connection."""
_LINK_LOCAL = f"ip daddr 169.254.0.0/16 ip daddr != {NAME_SERVER_ADDRESS}"
_FROM_PREVIEW = f"iifgroup {PREVIEW_LINK_GROUP}"
_REJECT_RULES = (
    f"meta mark {PREVIEW_PACKET_MARK} {_LINK_LOCAL} meta l4proto tcp reject with tcp reset",
    f"meta mark {PREVIEW_PACKET_MARK} {_LINK_LOCAL} reject",
)
_RULES_BY_CHAIN = {
    ("bridge", "input"): (f"{_FROM_PREVIEW} meta mark set {PREVIEW_PACKET_MARK}",),
    ("bridge", "forward"): (f"{_FROM_PREVIEW} {_LINK_LOCAL} drop",),  # a neighbour might route it
    ("ip", "input"): _REJECT_RULES,
    ("ip", "forward"): _REJECT_RULES,
}


async def load_preview_rules(layout: NodeNetworkLayout) -> None:
    """Load the rules for all previews' links. Raises `NetworkSetupError` or OSError."""
    lines = []
    for (family, hook), rules in _RULES_BY_CHAIN.items():
        table = f"{family} {nftables.PREVIEWS.current}"
        lines += [
            f"add table {table}",
            f"add chain {table} mill_{hook} {{ type filter hook {hook} priority filter; }}",
            *(f"add rule {table} mill_{hook} {rule}" for rule in rules),
        ]
    await nftables.replace_tables(layout.node_netns_path, nftables.PREVIEWS, lines)


async def isolate_preview_container(layout: NodeNetworkLayout, alloc: str) -> None:
    """Load the rules, and apply them to a container's link.

    This runs before each start, so it needs no cluster state after a reboot. Raises
    NetworkSetupError, and the container then does not start.
    """
    try:
        await load_preview_rules(layout)
    except (NetworkSetupError, OSError) as error:
        raise NetworkSetupError(
            f"cannot keep the preview's container {alloc} from link-local addresses: {error}",
            hint="check that nftables is installed: apt-get install nftables",
        ) from error
    link = layout.container_veth_name(alloc)
    await run_ip_commands(layout.node_netns, f"link set dev {link} group {PREVIEW_LINK_GROUP}")
