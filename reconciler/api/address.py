"""Convert API addresses (host:port) to URLs.

The host determines the scheme: the API uses TLS on every address except loopback.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence

WARNING_HEADER = "mill-warning"
"""A response header with a percent-encoded warning about a request that has succeeded."""
API_PORT = 4400
"""The API port of a node installed on a machine."""
QueryParams = Sequence[tuple[str, str]]


def address_to_base_url(address: str) -> str:
    """Return the URL for host:port, such as `http://127.0.0.1:4400` or `https://10.0.0.1:4400`.

    An address that already has a scheme only loses its trailing slash.
    """
    if "://" in address:
        return address.rstrip("/")
    scheme = "http" if is_loopback(parse_host(address)) else "https"
    return f"{scheme}://{address.rstrip('/')}"


def is_loopback(host: str) -> bool:
    """Return True for 127.0.0.0/8, ::1 and localhost, where traffic cannot be intercepted."""
    if host == "localhost":
        return True
    try:
        return socket.inet_pton(socket.AF_INET, host)[0] == 127
    except OSError:
        return host in ("::1", "0:0:0:0:0:0:0:1")  # any other name could resolve to anything


def parse_host(address: str) -> str:
    """Return the host part of host:port or of a URL."""
    address = address.rpartition("://")[2]
    authority = address.partition("/")[0]
    if authority.startswith("["):
        return authority[1:].partition("]")[0]
    # Two colons or more without brackets: an IPv6 address that names no port.
    return authority if authority.count(":") > 1 else authority.partition(":")[0]
