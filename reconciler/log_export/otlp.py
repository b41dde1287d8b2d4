"""The JSON encoding of OTLP/HTTP logs, and the meaning of a receiver's responses. Pure.

See https://opentelemetry.io/docs/specs/otlp/#otlphttp.
"""

from __future__ import annotations

import base64
import calendar
import re
import time
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Literal, NamedTuple

import msgspec

from reconciler.errors import printable, redact_url
from reconciler.net.external_http import parse_retry_after_s
from reconciler.versioned_structs import DECODE_ERRORS

REQUEST_HEADERS = {
    "Content-Type": "application/json",
    "Content-Encoding": "gzip",
    "Accept-Encoding": "identity",
}
MAX_MESSAGE_CHARS = 300
_GZIP_LEVEL, _GZIP_WINDOW_BITS = 1, 31
_LINE_RE = re.compile(
    r"^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)\.(\d{6})Z (stdout|stderr) (.*)$", re.MULTILINE | re.ASCII
)
_RECORD = (
    b'{"timeUnixNano":"%b%b000","body":{"stringValue":%b},'
    b'"attributes":[{"key":"log.iostream","value":{"stringValue":"%b"}}]}'
)
_RESOURCE = (
    b'{"resource":{"attributes":%b},"scopeLogs":[{"scope":{"name":"mill"},"logRecords":[%b]}]}'
)


def encode_request(logs: Iterable[tuple[Mapping[str, str], bytes]]) -> bytes:
    """Return a gzipped request, given each log's resource attributes and a block of its file."""
    resources = b",".join(
        _RESOURCE % (_encode_attributes(attributes), _encode_records(block))
        for attributes, block in logs
    )
    return zlib.compress(b'{"resourceLogs":[%b]}' % resources, _GZIP_LEVEL, _GZIP_WINDOW_BITS)


def _encode_attributes(attributes: Mapping[str, str]) -> bytes:
    return msgspec.json.encode(
        [{"key": key, "value": {"stringValue": value}} for key, value in attributes.items()]
    )


def _encode_records(block: bytes) -> bytes:
    """Encode a block's lines. Invalid UTF-8 becomes U+FFFD, as it does in `mill logs`."""
    records, last_second, epoch_s = [], "", b""
    for second, microseconds, stream, text in _LINE_RE.findall(block.decode(errors="replace")):
        if second != last_second:
            last_second = second
            epoch_s = b"%d" % calendar.timegm(time.strptime(second, "%Y-%m-%dT%H:%M:%S"))
        records.append(
            _RECORD % (epoch_s, microseconds.encode(), msgspec.json.encode(text), stream.encode())
        )
    return b",".join(records)


def format_authorization(secret: str) -> str:
    """Return the Authorization header for `USER:PASSWORD`, `SCHEME CREDENTIALS` or a bare token.

    Returns "" if the secret is none of these.
    """
    value = secret.removeprefix("\ufeff").strip()
    if re.fullmatch(r"[A-Za-z][A-Za-z0-9-]* [ -~]+", value):
        return value
    if ":" in value and value.isprintable():
        return "Basic " + base64.b64encode(value.encode()).decode()
    return f"Bearer {value}" if re.fullmatch(r"[!-~]+", value) else ""


class HttpResponse(NamedTuple):
    """A receiver's response. `headers` ignores the case of names, or has them in title case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class ExportResult(msgspec.Struct, frozen=True):
    """The outcome of one request.

    - `accepted`: the receiver has the lines, except for `rejected_lines` of them.
    - `invalid`: it refuses these lines for good. `too_large`: it may take fewer at once.
    - `unavailable`: it may take them later, but not before `retry_after_s`.
    - `misconfigured`: the URL or the secret is at fault, not the lines, so they are kept.
    """

    kind: Literal["accepted", "invalid", "too_large", "unavailable", "misconfigured"]
    reason: str = ""
    rejected_lines: int = 0
    retry_after_s: float = 0.0


class _PartialSuccess(msgspec.Struct, rename="camel"):
    rejected_log_records: int = 0
    error_message: str = ""


class _ResponseBody(msgspec.Struct, rename="camel"):
    """An ExportLogsServiceResponse, or the Status of a failure."""

    partial_success: _PartialSuccess | None = None
    message: str = ""


def interpret_response(response: HttpResponse, credentials: Iterable[str] = ()) -> ExportResult:
    """Decide what a response means. `credentials` are masked if the receiver echoes them."""
    status, body = response.status, _ResponseBody()
    with suppress(*DECODE_ERRORS):  # not strict: 64-bit integers may be strings
        body = msgspec.json.decode(response.body, type=_ResponseBody, strict=False)
    is_page = response.headers.get("Content-Type", "").lower().startswith("text/html")
    if 200 <= status < 300:
        if is_page and response.body.lstrip().startswith(b"<"):  # such as a login page
            return ExportResult("misconfigured", "the URL returns a web page, not an OTLP response")
        partial = body.partial_success or _PartialSuccess()
        reason = _describe("the receiver rejected them", partial.error_message, credentials)
        return ExportResult("accepted", reason, max(partial.rejected_log_records, 0))
    if 300 <= status < 400:  # following it would send the logs to a URL that no one approved
        location = redact_url(response.headers.get("Location", ""))
        summary = f"the receiver redirects (HTTP {status}); if that is intended, change `url` to"
        return ExportResult("misconfigured", _describe(summary, location, credentials))
    message = "" if is_page else body.message or _extract_message(response.body)
    reason = _describe(f"the receiver responded with HTTP {status}", message, credentials)
    # The OpenTelemetry Collector reports its size limit with 400.
    if status == 413 or (status == 400 and "too large" in message.lower()):
        return ExportResult("too_large", reason)
    if status in (400, 422) and not is_page:  # a page comes from a proxy, which read no lines
        return ExportResult("invalid", reason)
    if status in (408, 429) or status >= 500:
        # Any of these statuses may have a Retry-After header in OTLP.
        delay_s = parse_retry_after_s(503, response.headers)
        return ExportResult("unavailable", reason, retry_after_s=delay_s)
    return ExportResult("misconfigured", reason)


def _extract_message(body: bytes) -> str:
    """Return the text of an error body. Loki sends a binary Status even for a JSON request."""
    header = re.match(rb"(?:\x08[\x00-\x7f])?\x12[\x80-\xff]{0,3}[\x00-\x7f]", body)
    return body[header.end() if header else 0 :].decode(errors="replace")


def _describe(summary: str, message: str, credentials: Iterable[str]) -> str:
    for text in sorted(filter(None, credentials), key=len, reverse=True):
        message = message.replace(text, "***")
    message = printable(" ".join(message.split()))[:MAX_MESSAGE_CHARS]
    return f"{summary}: {message}" if message else summary
