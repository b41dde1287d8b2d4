"""A closed-loop load generator, and two clients that use raw sockets.

No client library limits either system: mill gets HTTP/1.1 on persistent connections, and etcd gets
one HTTP/2 connection with gRPC framing. Python's gRPC library reaches only half the throughput.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import struct
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from bench.etcd_generated import kv_pb2

VALUE_BYTES = 200
TOKEN = "mill-bench-token"  # Valid only for the benchmark's temporary cluster.


class LoadResult(NamedTuple):
    """The throughput and the median latency of one closed-loop run."""

    per_s: float
    median_s: float


RequestFunction = Callable[[], Awaitable[object]]


async def run_closed_loop(callers: Sequence[RequestFunction], seconds: float) -> LoadResult:
    """Run all callers for `seconds`, each sending its next request as soon as it has a response."""
    latencies_s: list[float] = []
    started_at = time.perf_counter()

    async def call(send_request: RequestFunction) -> None:
        while (start := time.perf_counter()) - started_at < seconds:
            await send_request()
            latencies_s.append(time.perf_counter() - start)

    await asyncio.gather(*(call(send_request) for send_request in callers))
    elapsed = time.perf_counter() - started_at
    return LoadResult(len(latencies_s) / elapsed, statistics.median(latencies_s))


class UnexpectedResponseError(Exception):
    """The server responded with an error or without a message."""


class _RawConnection(asyncio.Protocol):
    """A connection that matches responses to requests, and fails pending requests when it
    is lost.
    """

    def __init__(self) -> None:
        self.pending: dict[int, asyncio.Future[bytes]] = {}
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def connection_lost(self, _error: Exception | None) -> None:
        for future in self.pending.values():
            if not future.done():
                future.set_exception(ConnectionError("the connection is lost"))

    def send_request(self, request_id: int, request: bytes) -> asyncio.Future[bytes]:
        response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.pending[request_id] = response
        if self.transport.is_closing():
            response.set_exception(ConnectionError("the connection is lost"))
        else:
            self.transport.write(request)
        return response

    def complete_request(self, request_id: int, body: bytes | None) -> None:
        future = self.pending.pop(request_id)
        if future.done():
            return  # The caller was cancelled.
        if body is None:
            future.set_exception(UnexpectedResponseError(self._buffer[:300]))
        else:
            future.set_result(body)

    def close(self) -> None:
        self.transport.close()


class RawHttpConnection(_RawConnection):
    """An HTTP/1.1 client with one request at a time. Any status but 200 is an error."""

    def call(self, request: bytes) -> asyncio.Future[bytes]:
        return self.send_request(0, request)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer = self._buffer + data
        head = buffer.find(b"\r\n\r\n")
        if head < 0:
            return
        offset = buffer.find(b"content-length: ") + 16
        end = head + 4 + int(buffer[offset : buffer.find(b"\r\n", offset)])
        if len(buffer) < end:
            return
        self.complete_request(
            0, buffer[head + 4 : end] if buffer.startswith(b"HTTP/1.1 200") else None
        )
        self._buffer = buffer[end:]


def encode_put_secret(name: str) -> bytes:
    """Encode the HTTP request that sets a secret, which writes one log entry."""
    body = b'{"value":"' + b"v" * VALUE_BYTES + b'"}'
    return (
        f"PUT /v1/secrets/{name} HTTP/1.1\r\nhost: mill\r\nauthorization: Bearer {TOKEN}\r\n"
        f"content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
    ).encode() + body


# HTTP/2 (RFC 9113): the frame types and flags that a unary gRPC call uses.
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW = 0, 1, 3, 4, 6, 7, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_WINDOW_BYTES = 1 << 30  # Large enough that flow control never delays a response.
_INITIAL_WINDOW = 4


def _encode_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def _encode_literal_header(name: bytes, value: bytes) -> bytes:
    """Encode a header field without indexing (RFC 7541, 6.2.2). Name and value must be under 127
    bytes.
    """
    return b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value


class RawGrpcConnection(_RawConnection):
    """A client for unary gRPC calls over one HTTP/2 connection. A response without a message is an
    error.
    """

    def __init__(self) -> None:
        super().__init__()
        self._streams = itertools.count(1, 2)
        self._bodies: dict[int, bytes] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        window = struct.pack(">I", _WINDOW_BYTES)
        self.transport.write(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + _encode_frame(_SETTINGS, 0, 0, struct.pack(">H", _INITIAL_WINDOW) + window)
            + _encode_frame(_WINDOW, 0, 0, window)
        )

    def call(self, head: bytes, body: bytes) -> asyncio.Future[bytes]:
        stream = next(self._streams)
        message = b"\0" + struct.pack(">I", len(body)) + body
        return self.send_request(
            stream,
            _encode_frame(_HEADERS, _END_HEADERS, stream, head)
            + _encode_frame(_DATA, _END_STREAM, stream, message),
        )

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer = self._buffer + data
        offset = 0
        while len(buffer) - offset >= 9:
            length = int.from_bytes(buffer[offset : offset + 3], "big")
            if len(buffer) - offset < 9 + length:
                break
            kind, flags = buffer[offset + 3], buffer[offset + 4]
            stream = int.from_bytes(buffer[offset + 5 : offset + 9], "big")
            self._handle_frame(kind, flags, stream, buffer[offset + 9 : offset + 9 + length])
            offset += 9 + length
        self._buffer = buffer[offset:]

    def _handle_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _DATA:
            self._bodies[stream] = self._bodies.get(stream, b"") + payload
        elif kind in (_SETTINGS, _PING) and not flags & _ACK:
            self.transport.write(_encode_frame(kind, _ACK, 0, payload if kind == _PING else b""))
        elif kind == _GOAWAY:
            self.transport.close()
        if stream and (kind == _RESET or (kind in (_DATA, _HEADERS) and flags & _END_STREAM)):
            message = self._bodies.pop(stream, None)
            self.complete_request(stream, message[5:] if message else None)


def _encode_grpc_headers(method: str) -> bytes:
    """Encode the headers of a gRPC call.

    `:method: POST` and `:scheme: http` are entries 3 and 6 of HPACK's static table.
    """
    return (
        b"\x83\x86"
        + _encode_literal_header(b":path", method.encode())
        + _encode_literal_header(b":authority", b"etcd")
        + _encode_literal_header(b"content-type", b"application/grpc")
        + _encode_literal_header(b"te", b"trailers")
    )


PUT_HEADERS = _encode_grpc_headers("/etcdserverpb.KV/Put")
STATUS_HEADERS = _encode_grpc_headers("/etcdserverpb.Maintenance/Status")


def encode_put_key(name: str) -> bytes:
    """Encode an etcd Put with a value as large as that of `encode_put_secret`."""
    return kv_pb2.PutRequest(key=name.encode(), value=b"v" * VALUE_BYTES).SerializeToString()


async def connect_http(port: int) -> RawHttpConnection:
    return (
        await asyncio.get_running_loop().create_connection(RawHttpConnection, "127.0.0.1", port)
    )[1]


async def connect_grpc(port: int) -> RawGrpcConnection:
    return (
        await asyncio.get_running_loop().create_connection(RawGrpcConnection, "127.0.0.1", port)
    )[1]
