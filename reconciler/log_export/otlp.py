"""The credentials of an OTLP/HTTP request, and the meaning of a receiver's responses. Pure.

See https://opentelemetry.io/docs/specs/otlp/#otlphttp.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

import msgspec

from reconciler.errors import printable, redact_url
from reconciler.log_export.encodings import decode_error_message, decode_partial_success
from reconciler.net.external_http import parse_retry_after_s

MAX_MESSAGE_CHARS = 300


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
    - `misconfigured`: a setting of either side is at fault, not the lines, so they are kept.

    `may_be_encoding`: a receiver that cannot decode the request would fail in this way.
    """

    kind: Literal["accepted", "invalid", "too_large", "unavailable", "misconfigured"]
    reason: str = ""
    rejected_lines: int = 0
    retry_after_s: float = 0.0
    may_be_encoding: bool = False


def interpret_response(response: HttpResponse, credentials: Iterable[str] = ()) -> ExportResult:
    """Decide what a response means. `credentials` are masked if the receiver echoes them."""
    status = response.status
    content_type = response.headers.get("Content-Type", "").lower()
    is_page = content_type.startswith("text/html")
    if 200 <= status < 300:
        if is_page and response.body.lstrip().startswith(b"<"):  # such as a login page
            return ExportResult("misconfigured", "the URL returns a web page, not an OTLP response")
        partial = decode_partial_success(response.body, content_type)
        reason = _describe("the receiver rejected them", partial.error_message, credentials)
        return ExportResult("accepted", reason, max(partial.rejected_log_records, 0))
    if 300 <= status < 400:  # following it would send the logs to a URL that no one approved
        location = redact_url(response.headers.get("Location", ""))
        summary = f"the receiver redirects (HTTP {status}); if that is intended, change `url` to"
        return ExportResult("misconfigured", _describe(summary, location, credentials))
    message = "" if is_page else decode_error_message(response.body)
    reason = _describe(f"the receiver responded with HTTP {status}", message, credentials)
    # The OpenTelemetry Collector and VictoriaLogs report their size limits with 400.
    if status == 413 or (status == 400 and re.search("too (large|big)", message.lower())):
        return ExportResult("too_large", reason)
    if status in (400, 422) and not is_page:  # a page comes from a proxy, which read no lines
        return ExportResult("invalid", reason)
    if status in (408, 429) or status >= 500:
        # Any of these statuses may have a Retry-After header in OTLP.
        delay_s = parse_retry_after_s(503, response.headers)
        return ExportResult(
            "unavailable", reason, retry_after_s=delay_s, may_be_encoding=status == 500
        )
    return ExportResult("misconfigured", reason, may_be_encoding=status == 415)


def _describe(summary: str, message: str, credentials: Iterable[str]) -> str:
    for text in sorted(filter(None, credentials), key=len, reverse=True):
        message = message.replace(text, "***")
    message = printable(" ".join(message.split()))[:MAX_MESSAGE_CHARS]
    return f"{summary}: {message}" if message else summary
