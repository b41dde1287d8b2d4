"""Check that the machine's name servers resolve names."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from reconciler.edge.dns.control_messages import RESOLV_CONF, Address
from reconciler.executor.rpc.messages import MachineFault
from reconciler.util.files import write_private_file

CHECK_INTERVAL_S, RECHECK_INTERVAL_S = 20.0, 5.0
"""A fault must be confirmed before the errors that it causes are sent, which takes 50 s."""
NEW_NAME_INTERVAL_S = 60.0
"""A query for a new name travels to the public name servers, so it is rare."""
_TIMEOUT_S = 1.5
_ATTEMPTS = 3
_QUERY_HEADER = bytes.fromhex("6d6c 0100 0001 0000 0000 0000")  # RFC 1035, 4.1
_ROOT_NS_QUERY = _QUERY_HEADER + bytes.fromhex("00 0002 0001")
"""A query for the root name servers, which a cache answers for days."""
_NO_ERROR = 0
_NO_SUCH_NAME = 3
_REFUSED = 5
_RESOLVED = frozenset({_NO_ERROR, _NO_SUCH_NAME})


async def check_name_servers(servers: Sequence[Address]) -> tuple[MachineFault | None, bool]:
    """Return a fault unless a server resolves one of three queries, and whether any responded."""
    codes = await _fetch_response_codes(servers, _ROOT_NS_QUERY, _RESOLVED, _ATTEMPTS)
    if not servers or codes & _RESOLVED:
        return None, bool(servers)
    has_response = codes != {None}
    problem = "resolves names" if has_response else "is responding"
    return _describe_fault(servers, problem), has_response


def _describe_fault(servers: Sequence[Address], problem: str, advice: str = "") -> MachineFault:
    listing = ", ".join(host for host, _ in servers)
    return MachineFault(
        "dns",
        f"no DNS server in {RESOLV_CONF} {problem} ({listing}), so image pulls "
        f"and external lookups from containers fail: add a working DNS server to that file{advice}",
    )


def _build_new_name_query() -> bytes:
    """Return a query for the address of a random name, which no cache can have.

    The name is below `com`, whose signatures do not let a cache conclude that a name is missing
    (RFC 8198, 5.2), as those of the root zone do.
    """
    label = f"mill-{secrets.token_hex(12)}".encode()
    return _QUERY_HEADER + bytes([len(label)]) + label + b"\3com\0" + bytes.fromhex("0001 0001")


async def _fetch_response_codes(
    servers: Sequence[Address], query: bytes, final_codes: frozenset[int], attempts: int
) -> set[int | None]:
    """Send a query to all servers until one returns a final code. None stands for no response."""
    codes: set[int | None] = set()
    for _ in range(attempts):
        codes.update(await asyncio.gather(*(_fetch_response_code(s, query) for s in servers)))
        if codes & final_codes:
            break
    return codes


async def _fetch_response_code(server: Address, query: bytes) -> int | None:
    family = socket.AF_INET6 if ":" in server[0] else socket.AF_INET
    with contextlib.suppress(OSError, IndexError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(_TIMEOUT_S):
            await loop.sock_connect(sock, server)
            await loop.sock_sendall(sock, query)
            return (await loop.sock_recv(sock, 512))[3] & 15
    return None


class NameServerMonitor(msgspec.Struct):
    """Reports name servers that fail two checks in a row.

    The server of a closed network rejects the query on purpose. So error responses are a fault only
    if the query has once succeeded on this machine, which the file `marker` records.

    A cache hides the failure of its upstream servers, so a second query asks for a new name. A
    filter may block that name: its failure is a fault only if these servers have resolved such a
    name before, which a second file records, and do not refuse it.
    """

    list_servers: Callable[[], Sequence[Address]]
    marker: Path
    now: Callable[[], float] = time.monotonic
    faults: tuple[MachineFault, ...] = ()
    advisories: tuple[MachineFault, ...] = ()
    _is_failing: bool = False
    _new_name_query: bytes = b""
    _new_name_due_at: float = float("-inf")
    _new_name_fault: MachineFault | None = None

    async def run(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                await self.check()
            is_urgent = self._is_failing and not self.advisories
            await asyncio.sleep(RECHECK_INTERVAL_S if is_urgent else CHECK_INTERVAL_S)

    async def check(self) -> None:
        servers = await asyncio.to_thread(self.list_servers)
        fault, has_response = await check_name_servers(servers)
        if fault is None and has_response:
            if not await asyncio.to_thread(self.marker.exists):
                await asyncio.to_thread(self.marker.touch, 0o600)
            fault = await self._check_new_name(servers)
        has_worked = await asyncio.to_thread(self.marker.exists)
        confirmed = (fault,) if fault and self._is_failing else ()
        self._is_failing = fault is not None
        is_advisory = has_response and not has_worked
        self.faults = () if is_advisory else confirmed
        self.advisories = confirmed if is_advisory else ()

    async def _check_new_name(self, servers: Sequence[Address]) -> MachineFault | None:
        """Return the latest result for a new name. The same name is repeated only to confirm a
        fault.
        """
        if self.now() >= self._new_name_due_at:
            self._new_name_due_at = self.now() + NEW_NAME_INTERVAL_S
            self._new_name_query = _build_new_name_query()
        elif self._new_name_fault is None or self.faults:
            return self._new_name_fault
        record = self.marker.with_name(f"{self.marker.name}-uncached")
        listing = " ".join(sorted(host for host, _ in servers))
        has_worked = await asyncio.to_thread(_read_record, record) == listing
        final_codes = _RESOLVED | {_REFUSED}
        attempts = _ATTEMPTS if has_worked and not self.faults else 1
        codes = await _fetch_response_codes(servers, self._new_name_query, final_codes, attempts)
        self._new_name_fault = None
        if has_worked and not codes & final_codes:
            advice = f", or delete {record} if the server blocks unknown names on purpose"
            self._new_name_fault = _describe_fault(servers, "resolves uncached names", advice)
        elif codes & _RESOLVED and not has_worked:
            await asyncio.to_thread(write_private_file, record, listing.encode())
        return self._new_name_fault


def _read_record(path: Path) -> str:
    with contextlib.suppress(FileNotFoundError):
        return path.read_text(errors="replace")
    return ""
