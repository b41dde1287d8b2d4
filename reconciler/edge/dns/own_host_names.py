"""Find the loopback addresses that a host's local resolver gives for the host's own names.

systemd-resolved and dnsmasq answer from /etc/hosts, where installers and cloud-init map the
machine's name to 127.0.1.1. In a container, that address is the container itself. Loopback
addresses for other names are left alone: block lists use them as their results.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

import dns.exception
import dns.message
import dns.rrset

from reconciler.edge.dns.control_messages import Address, parse_resolv_conf

HOSTS_FILE = Path("/etc/hosts")
UPLINK_RESOLV_CONF = Path("/run/systemd/resolve/resolv.conf")
"""The name servers behind systemd-resolved, which do not know /etc/hosts."""
_OWN_NAME_ADDRESS = "127.0.1.1"
_LOOPBACK_RECORDS = (b"\0\x04\x7f", b"\0\x10" + bytes(15) + b"\1")
"""The length and first bytes of an A record in 127.0.0.0/8, and of the AAAA record ::1."""


def remove_own_loopback_records(response: bytes) -> bytes | None:
    """Return an encoded response without the loopback addresses of this machine's own names, or
    None if it has none.
    """
    if not any(pattern in response for pattern in _LOOPBACK_RECORDS):
        return None  # avoids parsing nearly all responses
    try:
        message = dns.message.from_wire(response, one_rr_per_rrset=True)
    except dns.exception.DNSException, ValueError:
        return None
    own_names = _read_own_names()
    kept = [rrset for rrset in message.answer if not _is_own_loopback(rrset, own_names)]
    if len(kept) == len(message.answer):
        return None
    message.answer = kept
    return message.to_wire(max_size=65535)


def read_uplink_servers() -> tuple[Address, ...]:
    """Return the name servers behind the host's local resolver, if they are known."""
    with suppress(OSError):
        servers = parse_resolv_conf(UPLINK_RESOLV_CONF.read_text(errors="replace"))
        return tuple(server for server in servers if server != ("127.0.0.1", 53))
    return ()


def _is_own_loopback(rrset: dns.rrset.RRset, own_names: set[str]) -> bool:
    name = rrset.name.to_text(omit_final_dot=True).lower()
    address = str(rrset[0]) if rrset.rdtype.name in ("A", "AAAA") and len(rrset) else ""
    if not _is_loopback(address) or _is_localhost_name(name):
        return False
    is_block_list_entry = name.partition(".")[0].isdigit()
    return name in own_names or (address == _OWN_NAME_ADDRESS and not is_block_list_entry)


def _read_own_names() -> set[str]:
    """Return the host name, and the names that /etc/hosts maps to a loopback address."""
    names = {socket.gethostname()}
    with suppress(OSError):
        for line in HOSTS_FILE.read_text(errors="replace").splitlines():
            address, *aliases = line.partition("#")[0].split() or [""]
            if _is_loopback(address):
                names.update(aliases)
    return {name.lower().rstrip(".") for name in names}


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


def _is_localhost_name(name: str) -> bool:
    """Return True for the names that mean loopback on every machine (RFC 6761, 6.3)."""
    return name.startswith(("localhost", "ip6-")) or name.endswith(".localhost")
