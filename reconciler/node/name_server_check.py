"""Check that the machine's name servers resolve names."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from reconciler.edge.dns.control_messages import RESOLV_CONF, Address
from reconciler.executor.rpc.messages import MachineFault

CHECK_INTERVAL_S, RECHECK_INTERVAL_S = 20.0, 5.0
"""A fault must be confirmed before the errors that it causes are sent, which takes 50 s."""
_TIMEOUT_S, _ATTEMPTS = 1.5, 3
_ROOT_NS_QUERY = bytes.fromhex("6d6c 0100 0001 0000 0000 0000 00 0002 0001")
"""A query for the root name servers (RFC 1035, 4.1)."""
_NO_ERROR, _NO_SUCH_NAME = 0, 3


async def check_name_servers(servers: Sequence[Address]) -> tuple[MachineFault | None, bool]:
    """Return a fault unless a server resolves one of three queries, and whether any responded."""
    codes: set[int | None] = set()
    for _ in range(_ATTEMPTS):
        codes.update(await asyncio.gather(*map(_fetch_response_code, servers)))
        if not servers or codes & {_NO_ERROR, _NO_SUCH_NAME}:
            return None, bool(servers)
    has_response = codes != {None}
    problem = "resolves names" if has_response else "is responding"
    listing = ", ".join(host for host, _ in servers)
    fault = MachineFault(
        "dns",
        f"no DNS server in {RESOLV_CONF} {problem} ({listing}), so image pulls "
        "and external lookups from containers fail: add a working DNS server to that file",
    )
    return fault, has_response


async def _fetch_response_code(server: Address) -> int | None:
    family = socket.AF_INET6 if ":" in server[0] else socket.AF_INET
    with contextlib.suppress(OSError, IndexError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(_TIMEOUT_S):
            await loop.sock_connect(sock, server)
            await loop.sock_sendall(sock, _ROOT_NS_QUERY)
            return (await loop.sock_recv(sock, 512))[3] & 15
    return None


class NameServerMonitor(msgspec.Struct):
    """Reports name servers that fail two checks in a row.

    The server of a closed network rejects the query on purpose. So error responses are a fault only
    if the query has once succeeded on this machine, which the file `marker` records.
    """

    list_servers: Callable[[], Sequence[Address]]
    marker: Path
    faults: tuple[MachineFault, ...] = ()
    advisories: tuple[MachineFault, ...] = ()
    _is_failing: bool = False

    async def run(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                await self.check()
            is_urgent = self._is_failing and not self.advisories
            await asyncio.sleep(RECHECK_INTERVAL_S if is_urgent else CHECK_INTERVAL_S)

    async def check(self) -> None:
        fault, has_response = await check_name_servers(await asyncio.to_thread(self.list_servers))
        has_worked = await asyncio.to_thread(self.marker.exists)
        confirmed = (fault,) if fault and self._is_failing else ()
        self._is_failing = fault is not None
        if has_response and not has_worked:
            self.faults, self.advisories = (), confirmed
            if fault is None:
                await asyncio.to_thread(self.marker.touch, 0o600)
        else:
            self.faults, self.advisories = confirmed, ()
