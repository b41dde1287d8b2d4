"""Check a host before an HTTP client or the resolver gets it. Pure."""

from __future__ import annotations

import re
from ipaddress import ip_address


def is_usable_host(host: str) -> bool:
    """Return True if both accept this name or address. An IPv6 address has no brackets."""
    try:
        host.encode("idna")
        if re.fullmatch(r"[0-9]+(?:\.[0-9]+){3}|.*:.*", host):
            ip_address(host)
        elif host.startswith("xn--"):
            import idna  # imported lazily: 300 KB of tables that few hosts need

            idna.decode(host)
    except ValueError:
        return False
    return True
