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
    """`is_right`: the whole response arrived in time, with status 200."""

    started_s: float
    duration_s: float
    is_right: bool

    @property
    def is_slow(self) -> bool:
        return self.duration_s > SLOW_S


async def visit(address: Address, path: str, source: str, connection: str = "keep-alive") -> Visit:
    started_s = time.time()
    try:
        async with asyncio.timeout(PATIENCE_S):
            is_right = await _request(address, path, source, connection)
    except (OSError, EOFError):
        is_right = False
    return Visit(started_s, time.time() - started_s, is_right)


async def _request(address: Address, path: str, source: str, connection: str) -> bool:
    reader, writer = await asyncio.open_connection(address.ip, address.port, local_addr=(source, 0))
    try:
        head = f"GET {path} HTTP/1.1\r\nHost: {address.host}\r\nConnection: {connection}\r\n\r\n"
        writer.write(head.encode())
        response = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", response)
        if not response.startswith(b"HTTP/1.1 200") or length is None:
            return False
        missing = int(length[1])
        while missing := missing - len(await reader.readexactly(min(missing, 100_000))):
            await asyncio.sleep(100_000 / DOWNLOAD_BYTES_PER_S)
        return True
    finally:
        writer.transport.abort()
