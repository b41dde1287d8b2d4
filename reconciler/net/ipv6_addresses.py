"""Read this machine's IPv6 addresses, at which clients can reach the ingress."""

from __future__ import annotations

from ipaddress import IPv6Address
from pathlib import Path

ADDRESS_TABLE_PATH = Path("/proc/thread-self/net/if_inet6")
"""Has a line for each address: its hex digits, link index, prefix length, scope, flags and link."""

MAX_REPORTED_ADDRESSES = 16
"""Every heartbeat carries them."""

_GLOBAL_SCOPE = 0
_TEMPORARY_FLAG, _DUPLICATE_FLAG = 0x01, 0x08  # IFA_F_TEMPORARY, IFA_F_DADFAILED


def is_ipv6_enabled() -> bool:
    """Return False if the kernel has no IPv6, or `disable_ipv6` has removed every address."""
    return bool(_read_address_table())


def list_ipv6_addresses() -> tuple[str, ...]:
    """Return the addresses that an AAAA record may name, with the globally routable ones first."""
    addresses = {
        IPv6Address(int(digits, 16))
        for digits, _, _, scope, flags, *_ in _read_address_table()
        if int(scope, 16) == _GLOBAL_SCOPE
        and not int(flags, 16) & (_TEMPORARY_FLAG | _DUPLICATE_FLAG)
    }
    ordered = sorted(addresses, key=lambda address: (not address.is_global, address))
    return tuple(map(str, ordered[:MAX_REPORTED_ADDRESSES]))


def _read_address_table() -> list[list[str]]:
    try:
        table = ADDRESS_TABLE_PATH.read_text(errors="replace")
    except OSError:
        return []
    return [line.split() for line in table.splitlines()]
