"""Tests of the ADS server at the level of HTTP/2 frames."""

from __future__ import annotations

import asyncio
import struct
from pathlib import Path

from reconciler.edge.envoy.xds import AdsServer

TIMEOUT_S = 30.0
HEADERS, SETTINGS, PING, GOAWAY = 1, 4, 6, 7
ACK = 1
PATH = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"


def http2_frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    """Encode an HTTP/2 frame (RFC 9113, 4.1)."""
    return (
        struct.pack(">I", len(payload))[1:]
        + bytes([kind, flags])
        + struct.pack(">I", stream)
        + payload
    )


def hpack_headers(*pairs: tuple[str, str]) -> bytes:
    """Encode headers as HPACK literals without Huffman coding (RFC 7541, 6.2.2)."""
    return b"".join(
        b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
        for name, value in pairs
    )


async def test_idle_envoy_that_only_pings_is_not_disconnected(tmp_path: Path) -> None:
    """Envoy pings every 60 s on a stream that may be idle for days."""
    ads = AdsServer()
    await ads.start(tmp_path / "xds.sock", 0, {})
    try:
        reader, writer = await asyncio.open_unix_connection(str(tmp_path / "xds.sock"))
        opening = hpack_headers(
            (":method", "POST"),
            (":scheme", "http"),
            (":path", PATH),
            (":authority", "xds"),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
        )
        writer.write(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + http2_frame(SETTINGS)
            + http2_frame(HEADERS, 0x4, 1, opening)
        )
        acked_pings = 0
        async with asyncio.timeout(TIMEOUT_S):
            while acked_pings < 20:
                writer.write(http2_frame(PING, payload=acked_pings.to_bytes(8)))
                while True:
                    head = await reader.readexactly(9)
                    payload = await reader.readexactly(int.from_bytes(head[:3]))
                    assert head[3] != GOAWAY, payload[8:]
                    if (head[3], head[4]) == (PING, ACK):
                        break
                acked_pings += 1
        writer.close()
    finally:
        await ads.stop()
