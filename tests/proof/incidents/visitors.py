"""Requests that arrive at a fixed rate, whatever the responses."""

from __future__ import annotations

import asyncio
import re
import time
from typing import NamedTuple

PATIENCE_S = 30
SLOW_S = 4.5
DOWNLOAD_BYTES_PER_S = 700_000


class Address(NamedTuple):
    ip: str
    port: int
    host: str


class Visit(NamedTuple):
    """`is_right`: the whole response arrived in time, with status 200.

    `version` counts the releases before the one that sent a right response.
    """

    started_s: float
    duration_s: float
    is_right: bool
    version: int | None = None

    @property
    def is_slow(self) -> bool:
        return self.duration_s > SLOW_S


async def visit(address: Address, path: str, source: str, connection: str = "keep-alive") -> Visit:
    started_s = time.time()
    try:
        async with asyncio.timeout(PATIENCE_S):
            version = await _request(address, path, source, connection)
    except OSError, EOFError:
        version = None
    return Visit(started_s, time.time() - started_s, version is not None, version)


async def _request(address: Address, path: str, source: str, connection: str) -> int | None:
    """Return the version of a right response, or None."""
    reader, writer = await asyncio.open_connection(address.ip, address.port, local_addr=(source, 0))
    try:
        head = f"GET {path} HTTP/1.1\r\nHost: {address.host}\r\nConnection: {connection}\r\n\r\n"
        writer.write(head.encode())
        response = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", response)
        if not response.startswith(b"HTTP/1.1 200") or length is None:
            return None
        missing = int(length[1])
        due_s = time.monotonic()
        while missing := missing - len(await reader.readexactly(min(missing, 100_000))):
            due_s += 100_000 / DOWNLOAD_BYTES_PER_S  # a busy test must not slow its own download
            await asyncio.sleep(due_s - time.monotonic())
        version = re.search(rb"(?im)^version: (\d+)", response)
        return int(version[1]) if version else 0
    finally:
        writer.transport.abort()
