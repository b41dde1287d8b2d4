"""An OTLP/HTTP receiver for tests, with scripted responses. It accepts protobuf and JSON."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
from collections.abc import AsyncIterator
from typing import NamedTuple

import h11
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet


class Response(NamedTuple):
    status: int = 200
    body: bytes = b"{}"
    headers: tuple[tuple[str, str], ...] = (("Content-Type", "application/json"),)


class Record(NamedTuple):
    resource: dict[str, str]
    attributes: dict[str, str]
    time_ns: int
    body: str


def _to_dict(attributes: list[dict]) -> dict[str, str]:
    return {item["key"]: item["value"]["stringValue"] for item in attributes}


def _read_path(message: bytes, number: int, *rest: int) -> list:
    """Return the values at a path of field numbers, as the protobuf library decodes them."""
    fields = UnknownFieldSet(Empty.FromString(message))
    values = [field.data for field in fields if field.field_number == number]
    return [item for value in values for item in _read_path(value, *rest)] if rest else values


def _read_attributes(message: bytes, *path: int) -> dict[str, str]:
    return {
        _read_path(pair, 1)[0].decode(): _read_path(pair, 2, 1)[0].decode()
        for pair in _read_path(message, *path)
    }


def decode_protobuf(content: bytes) -> list[Record]:
    return [
        Record(
            attributes,
            _read_attributes(record, 6),
            _read_path(record, 1)[0],
            _read_path(record, 5, 1)[0].decode(),
        )
        for resource in _read_path(content, 1)
        for attributes in [_read_attributes(resource, 1, 1)]
        for record in _read_path(resource, 2, 2)
    ]


def decode_json(content: bytes) -> list[Record]:
    return [
        Record(
            _to_dict(resource["resource"]["attributes"]),
            _to_dict(record["attributes"]),
            int(record["timeUnixNano"]),
            record["body"]["stringValue"],
        )
        for resource in json.loads(content)["resourceLogs"]
        for scope in resource["scopeLogs"]
        for record in scope["logRecords"]
    ]


class FakeReceiver:
    """Keeps the records of each request that it accepts. It stalls while `is_open` is clear.

    `refusals` maps a content type or a text in the request to a response, or to None to hang up.
    """

    def __init__(self) -> None:
        self.response = Response()
        self.max_body_bytes, self.too_large_response = 64 << 20, Response(413)
        self.refusals: dict[str, Response | None] = {}
        self.records: list[Record] = []
        self.requests: list[dict[str, str]] = []
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.port = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/v1/logs"

    def list_lines(self, service: str) -> list[str]:
        return [r.body for r in self.records if r.resource["service.name"] == service]

    @contextlib.asynccontextmanager
    async def listen(self) -> AsyncIterator[FakeReceiver]:
        async with await asyncio.start_server(self._serve, "127.0.0.1", self.port) as server:
            self.port = server.sockets[0].getsockname()[1]
            try:
                yield self
            finally:
                self.is_open.set()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection, body = h11.Connection(h11.SERVER), b""
        with contextlib.closing(writer), contextlib.suppress(OSError, h11.ProtocolError):
            while not isinstance(event := connection.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    connection.receive_data(await reader.read(1 << 16))
                elif isinstance(event, h11.Request):
                    headers = {key.decode(): value.decode() for key, value in event.headers}
                    self.requests.append({"target": event.target.decode(), **headers})
                elif isinstance(event, h11.Data):
                    body += event.data
                else:
                    return
            await self.is_open.wait()
            content = gzip.decompress(body)
            is_too_large = len(content) > self.max_body_bytes
            response = self.too_large_response if is_too_large else self.response
            for text, refusal in self.refusals.items():
                if text == headers["content-type"] or text.encode() in content:
                    response = refusal
            if response is None:
                return
            if response.status < 300:
                is_json = headers["content-type"] == "application/json"
                self.records += (decode_json if is_json else decode_protobuf)(content)
            lines = [
                f"HTTP/1.1 {response.status} Status",
                f"Content-Length: {len(response.body)}",
                "Connection: close",
                *(f"{key}: {value}" for key, value in response.headers),
            ]
            writer.write("\r\n".join(lines).encode() + b"\r\n\r\n" + response.body)
            await writer.drain()
