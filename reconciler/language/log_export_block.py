"""Read the top-level `log_export` blocks."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

import msgspec

from reconciler.language import value_formatting
from reconciler.language.env_health_volume_blocks import validate_block_name
from reconciler.language.routes import check_header_name
from reconciler.language.schema import (
    AttributeSchema,
    BlockSchema,
    NestedBlockSchema,
    iter_attributes,
    read_attribute_value,
    read_block,
    read_block_label,
)
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import (
    LOG_EXPORT_PREFIX,
    LiteralTextPart,
    LogExportHeader,
    LogExportSpec,
    SecretRef,
    ServiceAddressRef,
)
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import Block, SyntaxValue
from reconciler.language.top_level_blocks import TopLevelBlock
from reconciler.language.value_parsers import (
    InvalidValueError,
    read_bool,
    read_scalar_as_string_template,
    read_secret_name,
    read_string,
    read_string_list,
)
from reconciler.util.host_names import is_usable_host

MAX_LOG_EXPORTS = 5
"""Every node reads and encodes its logs once for each export."""
MAX_PATTERNS = 200
MAX_HEADERS = 20
MAX_HEADER_CHARS = 1000
DEFAULT_PATH = "/v1/logs"
_EXAMPLE_URL = '"http://loki.mill:3100/otlp/v1/logs"'
_URL_RE = re.compile(
    r"https?://(?P<host>[a-z0-9_][a-z0-9_.-]{0,252}|\[[0-9a-f:.]{2,45}\])(?::[1-9][0-9]{0,4})?"
    r"(?:[/?][a-z0-9._~:/?@!$&'()*+,;=%-]{0,1000})?",
    re.IGNORECASE | re.ASCII,
)
_HEADER_VALUE_RE = re.compile(rf"(?! )[ -~]{{1,{MAX_HEADER_CHARS}}}(?<! )")
_RESERVED_HEADERS = ("accept-encoding", "content-encoding", "content-type", "host", "user-agent")
_PATTERN_RE = re.compile(r"[a-z0-9*-]{1,63}")


def _read_url(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a receiver's URL. No error quotes it, because it may contain a password."""
    text = read_string(cursor, value)
    if re.match(r"[^/]*//[^/]*@", text):
        raise InvalidValueError(
            value.start,
            "must not contain a user name or password",
            'store USER:PASSWORD in a secret, and name it: auth = "loki.login"',
        )
    try:
        url = urlsplit(text)
        host, port = (url.hostname or "").rstrip("."), url.port
    except ValueError:
        host = ""
    if not (host and is_usable_host(host) and _URL_RE.fullmatch(text)):
        raise InvalidValueError(
            value.start, "must be an http:// or https:// URL", f"for example: {_EXAMPLE_URL}"
        )
    if host.endswith(".mill") and (url.scheme != "http" or host.count(".") > 1):
        raise InvalidValueError(
            value.start,
            "must start with http://SERVICE.mill for a receiver in the cluster",
            f"for example: {_EXAMPLE_URL}",
        )
    authority = (f"[{host}]" if ":" in host else host) + (f":{port}" if port else "")
    return url._replace(netloc=authority, path=url.path or DEFAULT_PATH).geturl()


def _read_service_patterns(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    patterns = read_string_list(cursor, value)
    for pattern, item in patterns:
        if not _PATTERN_RE.fullmatch(pattern):
            raise InvalidValueError(
                item.start,
                f"contains an invalid name: {quote_for_message(pattern)}",
                'use names of services and tasks, in which `*` matches any text: ["web", "api-*"]',
            )
    if len(patterns) > MAX_PATTERNS:
        raise InvalidValueError(
            value.start, f"exceeds the limit of {MAX_PATTERNS} names", "use patterns with `*`"
        )
    return tuple(sorted({pattern for pattern, _ in patterns}))


def _read_header_value(
    cursor: ManifestReadCursor, value: SyntaxValue
) -> tuple[LiteralTextPart | SecretRef, ...]:
    template = read_scalar_as_string_template(cursor, value)
    parts = tuple(part for part in template if not isinstance(part, ServiceAddressRef))
    text = "".join(part.text if isinstance(part, LiteralTextPart) else "*" for part in parts)
    if parts != template or not _HEADER_VALUE_RE.fullmatch(text):
        raise InvalidValueError(
            value.start,
            f"must be 1 to {MAX_HEADER_CHARS} printable ASCII characters or secrets, without "
            "surrounding spaces",
        )
    return parts


def _read_headers(cursor: ManifestReadCursor, block: Block) -> tuple[LogExportHeader, ...]:
    headers: dict[str, LogExportHeader] = {}
    for item in iter_attributes(cursor, block, 'for example: X-Scope-OrgID = "team"'):
        with cursor.catch_and_record_errors():
            name = item.name.strip('"').lower()
            check_header_name(item, name, headers)
            if name in _RESERVED_HEADERS:
                raise DiagnosticError(
                    item.start, f"cannot set header `{name}`: the export sets it", "remove it"
                )
            cursor.record_field_position(f"headers.{name}", item.start)
            value = read_attribute_value(
                cursor.enter_block(f"headers.{name}"), item, _read_header_value, '"${secret(key)}"'
            )
            headers[name] = LogExportHeader(name, value)
    if len(headers) > MAX_HEADERS:
        raise DiagnosticError(
            block.start, f"`headers` exceeds the limit of {MAX_HEADERS} headers", "remove some"
        )
    return tuple(headers[name] for name in sorted(headers))


def _render_headers(headers: tuple[LogExportHeader, ...]) -> dict[str, str]:
    return {
        f"headers.{header.name}": value_formatting.format_template(header.value)
        for header in headers
    }


LOG_EXPORT_SCHEMA = BlockSchema(
    "a log export",
    {
        "url": AttributeSchema("url", _read_url, _EXAMPLE_URL, required=True),
        "auth": AttributeSchema("auth", read_secret_name, '"loki.login"'),
        "services": AttributeSchema(
            "services", _read_service_patterns, '["web", "api-*"]', value_formatting.format_list
        ),
        "access": AttributeSchema("access", read_bool, "true", value_formatting.format_bool),
    },
    {"headers": NestedBlockSchema("headers", _read_headers, _render_headers)},
)


def read_log_export_blocks(blocks: Sequence[TopLevelBlock]) -> tuple[LogExportSpec, ...]:
    """Read all valid `log_export` blocks, sorted by name, and report the errors of the others."""
    specs = []
    for number, (cursor, block) in enumerate(
        entry for entry in blocks if entry.block.kind == "log_export"
    ):
        if number == MAX_LOG_EXPORTS:
            cursor.report_error(
                DiagnosticError(
                    block.start,
                    f"the manifest exceeds the limit of {MAX_LOG_EXPORTS} log exports",
                    "export to one collector, and let it forward the logs",
                )
            )
            break
        with cursor.catch_and_record_errors():
            if spec := _read_log_export_block(cursor, block):
                specs.append(spec)
    return tuple(sorted(specs, key=lambda spec: spec.name))


def _read_log_export_block(cursor: ManifestReadCursor, block: Block) -> LogExportSpec | None:
    symbols = cursor.symbols
    label = block.labels[0]
    name = read_block_label(cursor, label)
    validate_block_name(name, label, "a log export")
    owner = LOG_EXPORT_PREFIX + name
    if owner in symbols.field_offsets:
        raise DiagnosticError(
            label.start,
            f"the name `{name}` is already used by the log export at "
            f"{symbols.format_location(symbols.field_offsets[owner][''])}",
            "rename one of them",
        )
    symbols.field_offsets[owner] = {"": cursor.to_file_offset(block.start)}
    errors_before = len(symbols.diagnostics)
    contents = read_block(cursor._replace(owner=owner), block, LOG_EXPORT_SCHEMA)
    if len(symbols.diagnostics) > errors_before:
        return None
    spec = msgspec.convert({"name": name, **contents.values}, LogExportSpec)
    if spec.auth and any(header.name == "authorization" for header in spec.headers):
        raise DiagnosticError(
            contents.offsets["auth"],
            "`auth` conflicts with the header `authorization`",
            "remove one of them",
        )
    if not (spec.services or spec.access):
        raise DiagnosticError(
            contents.offsets["services"],
            f"log export {name} selects no logs",
            "list some services, or write: access = true",
        )
    return spec
