"""Send steady traffic through the ingress of two nodes and check every response.

Half of the workers keep their connection alive and half reconnect for each request; half send GET
and half POST. A failure is a reset, a timeout, a status other than 200, or a response from an old
version to a request sent after `require_version`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

TIMEOUT_S = 10.0
REQUESTS_PER_S = 120
"""High enough to detect any 0.1 s outage. A higher rate would take CPU from the system under test.
"""
WORKERS = 32
TWO_CLIENTS = ("127.0.0.2", "127.0.0.3")


@dataclass
class LoadGenerator:
    """Sends HTTP requests and records their count, the responding versions and failures."""

    ports: tuple[int, ...]
    host: str
    path: str = "/work"
    sent: int = 0
    versions: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    started_at: float = field(default_factory=time.monotonic)
    required_version: str = ""
    addresses: tuple[str, ...] = ("127.0.0.1",)
    clients: tuple[str, ...] = ()
    """The source addresses of the workers; by default the kernel chooses."""

    def require_version(self, version: str) -> None:
        """Require `version` to serve every request sent from now on."""
        self.required_version = version

    @property
    def rate(self) -> float:
        """The average number of requests per second so far."""
        return self.sent / (time.monotonic() - self.started_at)

    async def run_worker(self, number: int, tickets: asyncio.Queue[int]) -> None:
        keep_alive, post = number % 2 == 0, number // 2 % 2 == 0
        port = self.ports[number // 4 % len(self.ports)]
        address = self.addresses[number // 4 % len(self.addresses)]
        source = (self.clients[number % len(self.clients)], 0) if self.clients else None
        connection: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        while True:
            await tickets.get()
            expected = self.required_version
            self.sent += 1
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    if connection is None:
                        connection = await asyncio.open_connection(address, port, local_addr=source)
                    body, closes = await _send_request(
                        connection, self.host, self.path, post=post, keep_alive=keep_alive
                    )
                self._check_version(body, expected)
                if keep_alive and not closes:
                    continue
            except (OSError, TimeoutError, ValueError, asyncio.IncompleteReadError) as error:
                self.failures.append(f"worker {number} at {datetime.now(UTC).time()}: {error!r}")
            if connection is not None:
                connection[1].close()
                connection = None

    def _check_version(self, body: str, expected: str) -> None:
        fields = dict(word.split("=", 1) for word in body.split() if "=" in word)
        version = fields.get("version", "?")
        self.versions[version] += 1
        if expected and version != expected:
            self.failures.append(f"answered by {version} after {expected} was routed")


async def _send_request(
    connection: tuple[asyncio.StreamReader, asyncio.StreamWriter],
    host: str,
    path: str,
    *,
    post: bool,
    keep_alive: bool,
) -> tuple[str, bool]:
    reader, writer = connection
    body = b"x" * 100 if post else b""
    head = f"{'POST' if post else 'GET'} {path} HTTP/1.1\r\nHost: {host}\r\n"
    head += f"Content-Length: {len(body)}\r\n" if post else ""
    head += "" if keep_alive else "Connection: close\r\n"
    writer.write(head.encode() + b"\r\n" + body)
    response_head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    status = int(response_head[9:12])
    length = next(
        int(line.split(":")[1])
        for line in response_head.split("\r\n")
        if line.startswith("content-length:")
    )
    text = (await reader.readexactly(length)).decode()
    if status != 200:
        raise ValueError(f"status {status}: {text[:160]}")
    return text, "connection: close" in response_head


@contextlib.asynccontextmanager
async def generate_load(
    *ports: int,
    host: str,
    path: str = "/work",
    addresses: tuple[str, ...] = ("127.0.0.1",),
    clients: tuple[str, ...] = (),
    rate: int = REQUESTS_PER_S,
) -> AsyncIterator[LoadGenerator]:
    """Generate traffic until the context exits."""
    generator = LoadGenerator(ports, host, path, addresses=addresses, clients=clients)
    tickets: asyncio.Queue[int] = asyncio.Queue()
    tasks = [asyncio.create_task(generator.run_worker(n, tickets)) for n in range(WORKERS)]

    async def pace() -> None:
        start = time.monotonic()
        for number in itertools.count():
            await asyncio.sleep(max(0.0, start + number / rate - time.monotonic()))
            tickets.put_nowait(number)

    tasks.append(asyncio.create_task(pace()))
    try:
        yield generator
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
