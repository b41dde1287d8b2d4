"""Recognize private addresses. Pure."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

LOOPBACK = "loopback"

_PRIVATE_NETWORKS = tuple(
    ip_network(network)
    for network in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16"),
        *("fc00::/7", "fe80::/10"),
    )
)
"""Python's `is_private` lacks the range of VPNs, and includes 0.0.0.0 and the example ranges."""


def describe_local_address(address: str) -> str:
    """Describe a loopback or private address of a host, or return "" for any other.

    "0" stands for a variable without a value, which may be loopback too.
    """
    address = address.strip("[]")
    try:
        parsed = ip_address(address)
    except ValueError:
        return LOOPBACK if address in ("localhost", "0") or address.startswith("127.") else ""
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    if parsed.is_loopback:
        return LOOPBACK
    is_private = any(parsed in network for network in _PRIVATE_NETWORKS)
    return f"the private address {address}" if is_private else ""
