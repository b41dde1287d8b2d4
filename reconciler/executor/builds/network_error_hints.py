"""Explain a failed build step that may have needed a network which builds cannot use.

A proxy on a node is not opened to builds: through it, a Dockerfile could reach that node's loopback
and link-local addresses, which the sandbox exists to block.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from urllib.parse import urlsplit

from reconciler.net.external_http import InvalidProxyError, proxy_url_for

LOOKUP_TIMEOUT_S = 3.0
ROUTE_TABLE_PATH = Path("/proc/net/route")
ISOLATION_HINT = "builds cannot reach services, nodes or link-local addresses"
SERVICE_HINT = "if the step needs the service, do that work in a task or when the container starts"

_SERVICE_HOST_RE = re.compile(r"(?<![\w.-])(?!images\.mill\b)[a-z0-9][a-z0-9.-]*\.mill(?![\w.-])")
_NETWORK_ERROR_RE = re.compile(
    # Error codes are whole words in capitals: ModuleNotFoundError contains ENOTFOUND.
    r"(?-i:(?<![A-Z])(?:NXDOMAIN|ENOTFOUND|EAI_AGAIN|ECONNREFUSED|ENETUNREACH|EHOSTUNREACH)\b)"
    r"|bad address '|no such host\b"
    r"|(?:could not|couldn't|can't|cannot|unable to|failed to) (?:resolve (?:host|proxy)|connect\b)"
    r"|failure (?:in name resolution|resolving)|name or service not known|connection refused"
    r"|network (?:is )?unreachable|no route to host|proxyconnect|ProxyError",
    re.IGNORECASE,
)
_ANY_HOST = "host.invalid"
"""Stands for a host that `no_proxy` does not list. It is never looked up."""


def has_network_error(output: Iterable[str]) -> bool:
    """Return whether a step's output has a common message for a failed lookup or connection."""
    return any(_NETWORK_ERROR_RE.search(line) for line in output)


def find_internal_service_hostname(texts: Iterable[str]) -> str:
    """Return the first cluster-internal host name, such as `cms.mill`, in build arguments or
    output; otherwise "".
    """
    return next((match[0] for text in texts if (match := _SERVICE_HOST_RE.search(text))), "")


async def diagnose_machine_network(
    node: str,
    blocked: Sequence[str],
    environment: Mapping[str, str],
    routes: Path = ROUTE_TABLE_PATH,
) -> str:
    """Return the reason why builds on this machine have no outside network; otherwise "".

    `blocked` lists the IPv4 networks that the sandbox rejects.
    """
    networks = [IPv4Network(network, strict=False) for network in blocked]
    hosts = _proxy_hosts(environment)
    for host in hosts:
        addresses = await _resolve(host)
        if addresses and not any(
            ":" not in address and not any(IPv4Address(address) in net for net in networks)
            for address in addresses
        ):
            return (
                f"builds cannot reach the proxy {host}, because it is on a node, on a cluster "
                f"network or on IPv6 only: give {node} a proxy with an IPv4 address outside "
                "the cluster, or build elsewhere and use mill push"
            )
    if not hosts and not _has_default_route(routes):
        return (
            f"builds use IPv4 only, and {node} has no IPv4 default route: add one, set a proxy "
            "with an IPv4 address, or build elsewhere and use mill push"
        )
    return ""


def _proxy_hosts(environment: Mapping[str, str]) -> list[str]:
    """Return only the host names, because a proxy's URL may contain a password."""
    try:
        urls = [
            proxy_url_for(f"{scheme}://{_ANY_HOST}", environment) for scheme in ("https", "http")
        ]
    except InvalidProxyError:
        return []
    return sorted({urlsplit(url).hostname or "" for url in urls} - {""})


async def _resolve(host: str) -> list[str]:
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            results = await asyncio.get_running_loop().getaddrinfo(
                host, None, type=socket.SOCK_STREAM
            )
    except OSError, UnicodeError:
        return []
    return [str(result[4][0]) for result in results]


def _has_default_route(routes: Path) -> bool:
    try:
        rows = [line.split() for line in routes.read_text().splitlines()[1:]]
    except OSError:
        return True
    return any(row[1:2] == ["00000000"] for row in rows)
