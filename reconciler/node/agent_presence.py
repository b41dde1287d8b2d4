"""Show the DNS process that this node's agent runs (see `edge/agent_absence.py`)."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from reconciler.api.address import address_to_base_url
from reconciler.edge.agent_absence import RENEWAL_INTERVAL_S, AgentPresence, record_presence
from reconciler.fsm.state import State
from reconciler.util.aligned_timers import sleep_until_next_tick


async def renew_presence(
    node: str, run_dir: Path, ca_file: Path, get_served_state: Callable[[], State]
) -> None:
    """Renew the agent's file until cancelled, once its edge serves a state. Paths are absolute."""
    while True:
        state = get_served_state()
        peers = (item for item in state.nodes.values() if item.name != node)
        # The DNS process queries them in this order.
        ordered = sorted(peers, key=lambda item: item.status == "down")
        urls = tuple(address_to_base_url(item.api) for item in ordered)
        presence = AgentPresence(str(run_dir / "envoy"), str(ca_file), urls)
        if state.index:
            with contextlib.suppress(OSError):  # the disk is full; the next renewal tries again
                record_presence(run_dir / "dns", presence, time.monotonic())
        await sleep_until_next_tick(RENEWAL_INTERVAL_S)
