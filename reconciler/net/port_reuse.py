"""Let short TCP connections reuse a port without stalling.

A server that closes first remembers the client's address and port for 60 s. It accepts them again
only with a later TCP timestamp (RFC 6191). The callers of a service share their node's address, and
by default each has its own random offset on that clock, so half of the reused ports would be
rejected. Without offsets, all containers of a node look like the one host that their address says
they are. Neither another address nor a conntrack entry for those 60 s is then needed.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from reconciler.net import netns

_SETTINGS = (
    # Each is a name, the kernel's default, and mill's value (see ip-sysctl.rst).
    ("tcp_timestamps", "1", "2"),
    # A client that closes first, as Envoy may, would run out of ports at 470 connections a second.
    ("tcp_tw_reuse", "2", "1"),
)


def enable_port_reuse(name: str) -> None:
    """Tune the network namespace `name`. Open connections are not affected. Blocks.

    A value that a container's `sysctls` has changed is kept. Raises `NetworkSetupError`.
    """

    def write() -> None:
        for setting, default, value in _SETTINGS:
            file = Path("/proc/sys/net/ipv4", setting)
            with contextlib.suppress(FileNotFoundError):
                if file.read_text().strip() == default:
                    file.write_text(value)

    netns.run_in_namespace(netns.namespace_path(name), write)
