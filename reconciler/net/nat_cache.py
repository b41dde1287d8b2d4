"""Load `nat_cache.c`, which speeds up busy connections to a service on the caller's own node.

The cache is optional: without it, the kernel translates every packet. It stays loaded while the
agent is stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

import structlog

from reconciler.net import ebpf
from reconciler.net.bypass_connections import BYPASS_MARK
from reconciler.net.netns import (
    NetworkSetupError,
    NodeNetworkLayout,
    run_in_namespace,
    run_network_command,
)
from reconciler.net.nftables_interface_mark import ensure_interface_mark_rule

log = structlog.get_logger()

PROGRAM_DIRECTORY = Path(__file__).parent
"""Each program's file has a line with the hash of its source, followed by its instructions."""
MAX_FLOWS = 4096
"""The cache's capacity. A connection uses two entries; the least recently used one is evicted."""
UNACKNOWLEDGED_TIMEOUT_S = 86_400
"""The last packet that conntrack saw may seem unanswered, and by default an idle connection would
then end after five minutes. With this timeout, `BypassConnectionTracker` renews it every hour.
"""

_TABLE_NAME = "nat_cache"
_CACHEABLE_LABEL = 1
_TRANSLATED_MARK, _RESET_MARK, _CLOSING_MARK = 0x4B0001, 0x4B0003, 0x4B0004  # see `nat_cache.c`
_INDEX_BYTES, _FLOW_BYTES, _TRANSLATION_BYTES, _ARRIVAL_BYTES = 4, 12, 48, 24


async def ensure_nat_cache(layout: NodeNetworkLayout, timeouts_s: Mapping[str, int]) -> None:
    """Attach an empty cache to the node's bridge, in place of any other. A failure is logged.

    `timeouts_s` are the node's conntrack timeouts by TCP state, which the cache's connections would
    not inherit.
    """
    path, bridge = Path(layout.node_netns_path), layout.bridge_name
    try:
        await asyncio.to_thread(run_in_namespace, path, lambda: _attach_cache(bridge))
        # A filter on the bridge cannot otherwise tell which container sent a packet.
        await asyncio.to_thread(ensure_interface_mark_rule, layout.node_netns_path, _TABLE_NAME)
        await run_network_command(
            "nsenter", f"--net={path}", "nft", "-f", "-", lines=_build_rules(layout, timeouts_s)
        )
    except (NetworkSetupError, OSError) as error:
        log.warning(
            "nat_cache_not_loaded",
            reason=str(error),
            hint="connections between services work, but are slower; the cache needs Linux 5.14 "
            "with the modules sch_ingress and cls_bpf",
        )


def _build_rules(layout: NodeNetworkLayout, timeouts_s: Mapping[str, int]) -> tuple[str, ...]:
    """Return the nftables commands that mark packets for the cache.

    The cache sees a mark only if no later rule drops the packet. The table is flushed and not
    deleted, so that open connections keep their timeouts.
    """
    table = f"ip {_TABLE_NAME}"
    timeouts_s = {**timeouts_s, **dict.fromkeys(("retrans", "unack"), UNACKNOWLEDGED_TIMEOUT_S)}
    policy = ", ".join(f"{state}: {seconds}" for state, seconds in timeouts_s.items())
    rules = (
        f"meta mark {_CLOSING_MARK} drop",
        f"ip saddr != {layout.subnet} accept",
        f"ip daddr != {layout.subnet} accept",
        f"ct status & confirmed == 0 ct mark {BYPASS_MARK} "
        f'ct timeout set "cached" ct label set {_CACHEABLE_LABEL}',
        f"ct label {_CACHEABLE_LABEL} meta mark set {_TRANSLATED_MARK}",
        # An entry that a reset has closed expires within 10 s.
        f"meta mark {_TRANSLATED_MARK} tcp flags & rst == rst ct expiration > 10s "
        f"meta mark set {_RESET_MARK}",
    )
    return (
        f"add table {table}",
        f"flush table {table}",
        f"add ct timeout {table} cached {{ protocol tcp; l3proto ip; policy = {{ {policy} }}; }}",
        f"add chain {table} forward {{ type filter hook forward priority filter - 1; }}",
        *(f"add rule {table} forward {rule}" for rule in rules),
    )


def _attach_cache(bridge: str) -> None:
    # Conntrack's sequence numbers are outdated for a cached connection, so only the containers can
    # check those of a reset. This fails before Linux 5.14.
    Path("/proc/sys/net/netfilter/nf_conntrack_tcp_ignore_invalid_rst").write_text("1")
    with (
        ebpf.create_map(ebpf.LRU_HASH, _FLOW_BYTES, _TRANSLATION_BYTES, MAX_FLOWS) as translations,
        ebpf.create_map(ebpf.PER_CPU_ARRAY, _INDEX_BYTES, _ARRIVAL_BYTES, 1) as arrivals,
    ):
        # Ingress first, so that it never uses a cache that the egress program has left.
        for direction in ("ingress", "egress"):
            compiled = (PROGRAM_DIRECTORY / f"nat_cache.{direction}.bpf").read_bytes()
            with ebpf.load_filter(compiled.partition(b"\n")[2], (translations, arrivals)) as fd:
                ebpf.attach_filter(bridge, direction, "nat_cache", fd)
