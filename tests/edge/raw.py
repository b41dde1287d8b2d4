"""Send HTTP requests byte for byte, without the normalization that client libraries apply."""

from __future__ import annotations

import asyncio
import json
from typing import Any, NamedTuple

from tests.edge.conftest import EnvoyHarness


class RawResponse(NamedTuple):
    """An HTTP response: its status line, lower-case headers and body. `fields` also has repeated
    headers.
    """

    status_line: str
    headers: dict[str, str]
    body: bytes
    fields: tuple[tuple[str, str], ...] = ()

    def values(self, name: str) -> list[str]:
        return [value for key, value in self.fields if key == name]

    @property
    def status(self) -> int:
        return int(self.status_line.split(" ")[1])

    @property
    def echoed(self) -> Any:
        """The request as the echo backend received it."""
        return json.loads(self.body)


async def send_raw(harness: EnvoyHarness, request: bytes) -> RawResponse:
    """Send one request on a new connection, and return the response."""
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    try:
        writer.write(request)
        return await read_response(reader)
    finally:
        writer.close()


async def read_response(reader: asyncio.StreamReader) -> RawResponse:
    """Read the next response from a connection."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    line, *rows = head.strip().split("\r\n")
    fields = tuple((k.lower(), v.strip()) for k, _, v in (row.partition(":") for row in rows))
    headers = dict(fields)
    length = "0" if " 204 " in line else headers.get("content-length")
    if length is None and headers.get("transfer-encoding") == "chunked":
        body = b""
        while size := int(await reader.readline(), 16):
            body += (await reader.readexactly(size + 2))[:-2]
        await reader.readline()
    else:
        body = await (reader.read() if length is None else reader.readexactly(int(length)))
    return RawResponse(line, headers, body, fields)


async def raw_get(
    harness: EnvoyHarness, path: str, host: str = "app.example.com", *extra_headers: str
) -> RawResponse:
    """Send an HTTP/1.1 GET with `path` and `host` exactly as given."""
    rows = "".join(f"{row}\r\n" for row in extra_headers)
    return await send_raw(harness, f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{rows}\r\n".encode())
