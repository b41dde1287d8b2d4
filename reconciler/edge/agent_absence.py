"""Fail the ingress's health path while the node's agent is away and another node can take over.

Without its agent, a node keeps old routes and passwords. The DNS process runs this watch, because
it outlives the agent. The agent renews a file in that process's directory, and Envoy's script for
the health path looks for a marker in its own.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import msgspec

PRESENCE_FILE = "agent.json"
ABSENCE_MARKER_FILE = "agent.absent"
MAX_ABSENCE_S = 30.0
RENEWAL_INTERVAL_S = 2.0
QUERY_INTERVAL_S = 5.0
"""How often the other nodes are queried while the agent is away."""
MAX_QUERY_S = 60.0
"""Enough for twenty nodes that do not respond."""
_QUERY_SCRIPT = Path(__file__).absolute().with_name("ready_peer_query.py")


class AgentPresence(msgspec.Struct, frozen=True):
    """The facts that the watch needs. `peer_urls` are the APIs of the other nodes."""

    envoy_directory: str
    ca_file: str
    peer_urls: tuple[str, ...]


def record_presence(directory: Path, presence: AgentPresence, now_s: float) -> None:
    """Record that the agent runs, and let the health path pass. Raises OSError.

    The file's time is monotonic, so that a step of the wall clock has no effect.
    """
    path = directory / PRESENCE_FILE
    times = (now_s, now_s)
    with suppress(FileNotFoundError):
        os.utime(path, times)  # first, because this works on a full disk too
    Path(presence.envoy_directory, ABSENCE_MARKER_FILE).unlink(missing_ok=True)
    encoded = msgspec.json.encode(presence)
    if not path.exists() or path.read_bytes() != encoded:
        temporary = path.with_suffix(".new")
        temporary.write_bytes(encoded)
        os.utime(temporary, times)
        temporary.replace(path)


async def watch_agent(directory: Path) -> None:
    """Keep the marker up to date, until cancelled."""
    while True:
        delay_s = MAX_ABSENCE_S
        with suppress(OSError, msgspec.DecodeError):  # no agent has written the file yet
            delay_s = await asyncio.to_thread(update_marker, directory)
        await asyncio.sleep(delay_s)


def update_marker(directory: Path) -> float:
    """Set or remove the marker if the agent is absent. Return the seconds until the next check."""
    path = directory / PRESENCE_FILE
    renewed_at = path.stat().st_mtime
    remaining_s = renewed_at + RENEWAL_INTERVAL_S + MAX_ABSENCE_S - time.monotonic()
    if remaining_s > 0:
        return min(remaining_s, MAX_ABSENCE_S)  # the time of an earlier boot may lie far ahead
    presence = msgspec.json.decode(path.read_bytes(), type=AgentPresence)
    marker = Path(presence.envoy_directory, ABSENCE_MARKER_FILE)
    can_take_over = _has_ready_peer(presence)
    if can_take_over and path.stat().st_mtime == renewed_at:
        marker.touch()
    else:
        marker.unlink(missing_ok=True)
    return QUERY_INTERVAL_S


def _has_ready_peer(presence: AgentPresence) -> bool:
    if not presence.peer_urls:
        return False
    command = [
        sys.executable,
        "-I",
        "-S",
        str(_QUERY_SCRIPT),
        presence.ca_file,
        *presence.peer_urls,
    ]
    try:
        return not subprocess.run(command, check=False, timeout=MAX_QUERY_S).returncode
    except OSError, subprocess.TimeoutExpired:
        return False
