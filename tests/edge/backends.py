"""Minimal HTTP/1.1 servers and clients that give tests control over the raw bytes."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import socket

_ADDRESS_COUNTER = itertools.count(2)


def next_loopback_address() -> str:
    """Return a loopback address that no other test or concurrent test run uses."""
    number = next(_ADDRESS_COUNTER)
    return f"127.{80 + os.getpid() % 100}.{os.getpid() // 100 % 250}.{number % 250 + 1}"


_returned_ports: set[tuple[str, int]] = set()


def free_port(address: str) -> int:
    """Return a new port each time. The kernel may offer one again until its server has bound it."""
    while True:
        with socket.socket() as probe:
            probe.bind((address, 0))
            port: int = probe.getsockname()[1]
        if (address, port) not in _returned_ports:
            _returned_ports.add((address, port))
            return port


class EchoBackend:
    """An HTTP server that describes each request in a JSON response.

    `/reset` aborts the connection, `/headers/N` adds N response headers, and an upgrade echoes
    bytes. `disconnected` is set once a client closes a connection. Responses wait for
    `response_gate`, if there is one.
    """

    def __init__(self, name: str, delay_s: float = 0.0) -> None:
        self.name = name
        self.delay_s = delay_s
        self.disconnected = asyncio.Event()
        self.address = next_loopback_address()
        self.port = 0
        self.response_gate: asyncio.Event | None = None
        self.request_count = self.response_count = 0
        self.resets = 0
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self, port: int = 0) -> EchoBackend:
        self._server = await asyncio.start_server(
            self._handle_connection, self.address, port, limit=1 << 20
        )
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def kill_node(self) -> None:
        """Stop listening and reset all open connections, as SIGKILL would."""
        assert self._server is not None
        self._server.close()
        for writer in list(self._writers):
            writer.transport.abort()
        await asyncio.sleep(0)

    async def _handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._writers.add(writer)
        try:
            while await self._handle_request(reader, writer):
                pass
        except OSError, asyncio.IncompleteReadError:
            self.disconnected.set()
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        line, *rows = head.strip().split("\r\n")
        method, path, _ = line.split(" ")
        headers = {k.strip().lower(): v.strip() for k, _, v in (r.partition(":") for r in rows)}
        body = await reader.readexactly(int(headers.get("content-length", "0")))
        if headers.get("transfer-encoding") == "chunked":
            while size := int(await reader.readuntil(b"\r\n"), 16):
                body += (await reader.readexactly(size + 2))[:-2]
            await reader.readexactly(2)
        if protocol := headers.get("upgrade"):
            writer.write(
                f"HTTP/1.1 101 Switching\r\nupgrade: {protocol}\r\n"
                "connection: Upgrade\r\n\r\n".encode()
            )
            while data := await reader.read(1000):
                writer.write(data)
            return False
        if path.startswith("/reset"):
            self.resets += 1
            writer.transport.abort()
            return False
        self.request_count += 1
        if self.response_gate:
            await self.response_gate.wait()
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
        self.response_count += 1
        response_body = json.dumps(
            {
                "name": self.name,
                "method": method,
                "path": path,
                "headers": headers,
                "body": body.decode(),
            }
        ).encode()
        count = int(path.removeprefix("/headers/")) if path.startswith("/headers/") else 0
        rows = b"".join(b"x-%d: %d\r\n" % (number, number) for number in range(count))
        writer.write(
            b"HTTP/1.1 200 OK\r\n%scontent-length: %d\r\n\r\n%s"
            % (rows, len(response_body), response_body)
        )
        await writer.drain()
        return True


class KeepAliveClient:
    """An HTTP client with one persistent connection.

    `request` returns the status and backend name.
    """

    def __init__(self, address: str, port: int, host: str) -> None:
        self._address, self._port, self._host = address, port, host
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(self, method: str = "GET", path: str = "/") -> tuple[int, str]:
        if self._streams is None:
            self._streams = await asyncio.open_connection(self._address, self._port)
        reader, writer = self._streams
        body = "hello" if method == "POST" else ""
        writer.write(
            f"{method} {path} HTTP/1.1\r\nhost: {self._host}\r\n"
            f"content-length: {len(body)}\r\n\r\n{body}".encode()
        )
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        length = int(head.split(b"content-length:")[1].split(b"\r\n")[0])
        response_body = await reader.readexactly(length)
        if b"connection: close" in head:
            self.close()
        status = int(head[9:12])
        return status, json.loads(response_body)[
            "name"
        ] if status == 200 else response_body.decode()

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None
