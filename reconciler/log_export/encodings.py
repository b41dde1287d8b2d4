"""Encode log records as an OTLP request, in protobuf or JSON, and decode a response. Pure.

The few messages are encoded by hand, which is faster than building an object for each line. The
field numbers are those of `logs.proto`, `common.proto` and `logs_service.proto` in
https://github.com/open-telemetry/opentelemetry-proto.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from typing import NamedTuple

import msgspec

from reconciler.log_export.records import LogRecord, ResourceLogs
from reconciler.versioned_structs import DECODE_ERRORS

_GZIP_LEVEL = 1
_GZIP_WINDOW_BITS = 31
_SCOPE_NAME = "mill"
_VARINT = 0
_LENGTH_DELIMITED = 2


class Encoding(NamedTuple):
    """One of OTLP's two encodings of a request."""

    content_type: str
    encode: Callable[[Sequence[ResourceLogs]], bytes]

    def compress_request(self, logs: Sequence[ResourceLogs]) -> bytes:
        return zlib.compress(self.encode(logs), _GZIP_LEVEL, _GZIP_WINDOW_BITS)


def _build_record_attributes(stream: str, is_partial: bool) -> dict[str, str]:
    return {"log.iostream": stream} | ({"log.partial": "true"} if is_partial else {})


# -- protobuf --------------------------------------------------------------------------------------


@lru_cache(maxsize=4096)
def _encode_field_header(number: int, length: int) -> bytes:
    header = bytearray([number << 3 | _LENGTH_DELIMITED])
    while length > 0x7F:
        header.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*header, length])


def _encode_field(number: int, value: bytes) -> bytes:
    return _encode_field_header(number, len(value)) + value


def _encode_key_values(number: int, attributes: Mapping[str, str]) -> bytes:
    return b"".join(
        _encode_field(
            number,
            _encode_field(1, key.encode()) + _encode_field(2, _encode_field(1, value.encode())),
        )
        for key, value in attributes.items()
    )


@cache
def _encode_record_attributes(stream: str, is_partial: bool) -> bytes:
    return _encode_key_values(6, _build_record_attributes(stream, is_partial))


def _encode_scope_logs(records: Iterable[LogRecord]) -> bytes:
    return _encode_field(1, _encode_field(1, _SCOPE_NAME.encode())) + b"".join(
        [
            _encode_field(
                2,
                b"\x09"  # field 1, of 64 bits
                + time_ns.to_bytes(8, "little")
                + _encode_field(5, _encode_field(1, text.encode()))
                + _encode_record_attributes(stream, is_partial),
            )
            for time_ns, stream, text, is_partial in records
        ]
    )


def _encode_protobuf(logs: Sequence[ResourceLogs]) -> bytes:
    return b"".join(
        _encode_field(
            1,
            _encode_field(1, _encode_key_values(1, attributes))
            + _encode_field(2, _encode_scope_logs(records)),
        )
        for attributes, records in logs
    )


def _read_varint(data: Iterator[int]) -> int:
    value = 0
    for shift, byte in zip(range(0, 70, 7), data, strict=False):
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value
    raise ValueError("incomplete integer")


def _decode_fields(message: bytes) -> tuple[dict[int, int], dict[int, bytes]]:
    """Return a message's integers and strings by field number. Raises ValueError for other data."""
    integers = {}
    strings = {}
    data = iter(message)
    for tag in data:
        value = _read_varint(data)
        if tag & 0x87 == _VARINT:
            integers[tag >> 3] = value
        elif tag & 0x87 == _LENGTH_DELIMITED:
            strings[tag >> 3] = bytes(byte for _, byte in zip(range(value), data, strict=False))
        else:
            raise ValueError("unexpected field")
    return integers, strings


# -- JSON ------------------------------------------------------------------------------------------


def _list_key_values(attributes: Mapping[str, str]) -> list[object]:
    return [{"key": key, "value": {"stringValue": value}} for key, value in attributes.items()]


def _encode_json(logs: Sequence[ResourceLogs]) -> bytes:
    def convert(record: LogRecord) -> object:
        time_ns, stream, text, is_partial = record
        return {
            "timeUnixNano": str(time_ns),
            "body": {"stringValue": text},
            "attributes": _list_key_values(_build_record_attributes(stream, is_partial)),
        }

    resources = [
        {
            "resource": {"attributes": _list_key_values(attributes)},
            "scopeLogs": [{"scope": {"name": _SCOPE_NAME}, "logRecords": [*map(convert, records)]}],
        }
        for attributes, records in logs
    ]
    return msgspec.json.encode({"resourceLogs": resources})


PROTOBUF = Encoding("application/x-protobuf", _encode_protobuf)
JSON = Encoding("application/json", _encode_json)


# -- responses -------------------------------------------------------------------------------------


class PartialSuccess(msgspec.Struct, rename="camel"):
    """The records that a receiver rejects in an otherwise successful response."""

    rejected_log_records: int = 0
    error_message: str = ""


class _JsonResponse(msgspec.Struct, rename="camel"):
    """An ExportLogsServiceResponse, or the Status of a failure."""

    partial_success: PartialSuccess | None = None
    message: str = ""


def _decode_json(body: bytes) -> _JsonResponse:
    try:  # not strict: 64-bit integers may be strings
        return msgspec.json.decode(body, type=_JsonResponse, strict=False)
    except DECODE_ERRORS:
        return _JsonResponse()


def decode_partial_success(body: bytes, content_type: str) -> PartialSuccess:
    """Return the number of records that a successful response rejects, and the reason."""
    if "protobuf" in content_type:
        with suppress(ValueError):
            integers, strings = _decode_fields(_decode_fields(body)[1].get(1, b""))
            return PartialSuccess(integers.get(1, 0), strings.get(2, b"").decode(errors="replace"))
    return _decode_json(body).partial_success or PartialSuccess()


def decode_error_message(body: bytes) -> str:
    """Return the text of an error body. Loki sends a binary Status whatever the content type."""
    if body.startswith((b"\x08", b"\x12")):  # the code or the message of a Status
        with suppress(ValueError):
            return _decode_fields(body)[1].get(2, b"").decode(errors="replace")
    return _decode_json(body).message or body.decode(errors="replace")
