"""Read a request's body within its limits, and parse it as JSON or as manifest files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import msgspec
from python_multipart.multipart import parse_options_header
from starlette.datastructures import Headers, UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import Request

from reconciler.api.calls import MAX_BODY_BYTES
from reconciler.api.server.error_responses import BodyTooLargeError, UnsupportedMediaTypeError
from reconciler.api.types.rows import ManifestFilesRequest
from reconciler.errors import Malformed, Unprocessable

MAX_PAUSE_REASON_CHARS = 200


MAX_FILES = 1_000
MAX_FILE_NAME_CHARS = 255
BODY_TIMEOUT_S, MIN_BODY_BYTES_PER_S = 60.0, 10_000
"""A body may take one minute, plus time for each byte received, so that a backup can upload over a
slow link. Anything slower is treated as deliberate stalling.
"""
DEFAULT_MANIFEST_NAME = "mill.mill"
"""The file name that error positions use for a manifest that was sent without a name."""

_MANIFEST_HINT = (
    "send text/plain (one manifest), multipart/form-data (one part per file) "
    'or application/json ({"files": {"NAME": "TEXT"}})'
)


async def read_body(request: Request, max_bytes: int = MAX_BODY_BYTES) -> bytes:
    """Read the whole request body. Raises a 413 error as soon as it is known to
    exceed `max_bytes`.
    """
    # int() limits the number of digits.
    declared = request.headers.get("content-length", "").lstrip("0")
    if declared.isdecimal() and int(declared) > max_bytes:
        raise _body_too_large_error(max_bytes)
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S) as timeout:
            started_at = asyncio.get_running_loop().time()
            async for chunk in request.stream():
                body += chunk
                if len(body) >= MIN_BODY_BYTES_PER_S:  # less than a second is not worth a timer
                    extra_s = len(body) / MIN_BODY_BYTES_PER_S
                    timeout.reschedule(started_at + BODY_TIMEOUT_S + extra_s)
                if len(body) > max_bytes:
                    raise _body_too_large_error(max_bytes)
    except TimeoutError as error:
        raise Malformed(
            f"timed out reading the request body after {len(body)} bytes",
            hint="send the request again",
        ) from error
    return bytes(body)


def decode_json[T](headers: Headers, body: bytes, kind: type[T]) -> T:
    """Decode a JSON body as `kind`. Raises Malformed for invalid JSON, and Unprocessable for a
    schema mismatch.
    """
    media, _ = _parse_content_type(headers)
    if body and media and media != "application/json":
        raise UnsupportedMediaTypeError(
            f"unsupported content type {media}", hint="send application/json"
        )
    try:
        return msgspec.json.decode(body or b"{}", type=kind)
    except msgspec.ValidationError as error:
        # msgspec's message has the location and types but never a value, so it cannot leak a
        # secret.
        raise Unprocessable(
            f"invalid request body: {error}", hint="see the schema at GET /v1/openapi.json"
        ) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Malformed(
            f"the request body is not valid JSON: {_describe_json_error(error)}",
            hint="check it with a JSON parser",
        ) from error


async def read_manifest_files(headers: Headers, body: bytes) -> ManifestFilesRequest:
    """Read a plain text, JSON or multipart body. The result has all files in `binary`."""
    listings: dict[str, bytes] = {}
    media, charset = _parse_content_type(headers)
    if charset not in ("", "utf-8", "utf8", "us-ascii"):
        raise UnsupportedMediaTypeError(
            f"unsupported charset {charset}: manifests must be UTF-8",
            hint="convert the manifest to UTF-8",
        )
    match media:
        case "text/plain":
            files = {DEFAULT_MANIFEST_NAME: body}
        case "application/json":
            decoded = decode_json(headers, body, ManifestFilesRequest)
            files = {name: text.encode() for name, text in decoded.files.items()} | decoded.binary
            listings = decoded.listings
        case "multipart/form-data":
            files = await _parse_multipart(headers, body)
        case _:
            raise UnsupportedMediaTypeError(
                f"unsupported content type for a manifest: {media or 'none given'}",
                hint=_MANIFEST_HINT,
            )
    _check_file_names(files)
    return ManifestFilesRequest({}, files, listings)


def _body_too_large_error(max_bytes: int) -> BodyTooLargeError:
    return BodyTooLargeError(
        f"the request body exceeds the limit of {max_bytes // (1024 * 1024)} MiB",
        hint="split it into several smaller requests",
    )


def _parse_content_type(headers: Headers) -> tuple[str, str]:
    media, *parameters = headers.get("content-type", "").split(";")
    charset = ""
    for parameter in parameters:
        key, _, value = parameter.partition("=")
        if key.strip().lower() == "charset":
            charset = value.strip().strip('"').lower()
    return media.strip().lower(), charset


def _describe_json_error(error: Exception) -> str:
    # A UnicodeDecodeError's own text would quote the bytes.
    return "it is not UTF-8" if isinstance(error, UnicodeDecodeError) else str(error)


async def _parse_multipart(headers: Headers, body: bytes) -> dict[str, bytes]:
    async def stream_body() -> AsyncGenerator[bytes]:
        yield body

    _check_closing_delimiter(headers, body)
    parser = MultiPartParser(
        headers,
        stream_body(),
        max_files=MAX_FILES,
        max_fields=MAX_FILES,
        max_part_size=MAX_BODY_BYTES,
    )
    try:
        form = await parser.parse()
    except MultiPartException as error:
        raise Malformed(
            f"cannot parse the multipart body: {error.message}",
            hint="send one part per file, as curl -F does",
        ) from error
    except (
        ValueError,
        TypeError,
        LookupError,
    ) as error:  # python-multipart raises these for bad part headers
        raise Malformed(
            "the multipart body has a malformed boundary or part header",
            hint="send one part per file, as curl -F does",
        ) from error
    files: dict[str, bytes] = {}
    try:
        for field, part in form.multi_items():
            name = part.filename or field if isinstance(part, UploadFile) else field
            if name in files:
                raise Unprocessable(
                    f"the multipart body has two parts named {name[:60]!r}",
                    hint="give each file its own name",
                )
            files[name] = await part.read() if isinstance(part, UploadFile) else part.encode()
    finally:
        await form.close()
    return files


def _check_closing_delimiter(headers: Headers, body: bytes) -> None:
    """Raise Malformed if the closing delimiter is missing; the parser would silently drop a
    truncated file.
    """
    try:
        _, options = parse_options_header(headers["content-type"])
    except (ValueError, TypeError, LookupError) as error:  # from malformed RFC 2231 parameters
        raise Malformed(
            "cannot parse the parameters of the Content-Type header",
            hint="send multipart/form-data; boundary=TEXT",
        ) from error
    delimiter = b"--" + options.get(b"boundary", b"")
    last = body.rfind(delimiter)
    if len(delimiter) == 2 or last < 0 or body[last + len(delimiter) :][:2] != b"--":
        raise Malformed(
            "the multipart body has no closing delimiter",
            hint="send one part per file, as curl -F does",
        )


def _check_file_names(files: dict[str, bytes]) -> None:
    if not files:
        raise Unprocessable(
            "cannot read the manifests: the request body contains no files", hint=_MANIFEST_HINT
        )
    if len(files) > MAX_FILES:
        raise Unprocessable(
            f"the request has {len(files)} manifest files, which exceeds the limit of {MAX_FILES}",
            hint="put several services into one file",
        )
    for name in files:
        if not name or len(name) > MAX_FILE_NAME_CHARS or not name.isprintable():
            raise Unprocessable(
                f"invalid file name {name[:60]!r}", hint="use 1 to 255 printable characters"
            )


def validate_pause_reason(text: str) -> str:
    """Return the reason for a hold or a suspension. Raises Unprocessable unless it is one line."""
    if len(text) > MAX_PAUSE_REASON_CHARS or not text.isprintable():
        raise Unprocessable(
            "cannot pause (hold) the git source's deploys: the reason is too long, or contains "
            "control characters",
            hint=f"write one line of at most {MAX_PAUSE_REASON_CHARS} characters",
        )
    return text
