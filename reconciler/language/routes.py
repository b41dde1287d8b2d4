"""Read the `route` and `listen` blocks, which expose a service over HTTP or on a raw port."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Container
from functools import partial
from ipaddress import ip_address, ip_network
from typing import NamedTuple

import msgspec

from reconciler.language import error_suggestions, value_formatting
from reconciler.language.env_file import read_referenced_file
from reconciler.language.forward_auth import read_auth_headers, read_forward_auth
from reconciler.language.schema import (
    AttributeSchema,
    BlockContents,
    BlockSchema,
    NestedBlockSchema,
    iter_attributes,
    read_attribute_value,
    read_block_label,
    read_nested_block,
)
from reconciler.language.shared_limits_and_parsers import NAME_RE, parse_request_rate
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import HeaderField, ListenPortSpec, Route, TrafficSplitShare
from reconciler.language.symbol_table import ExclusiveResourceUse, ManifestReadCursor
from reconciler.language.syntax_tree import Attribute, Block, SyntaxValue
from reconciler.language.value_parsers import (
    InvalidValueError,
    make_choice_parser,
    make_integer_parser,
    make_size_parser,
    read_bool,
    read_duration_ms,
    read_printable_line,
    read_secret_name,
    read_string,
    read_string_list,
    whitespace_hint,
)
from reconciler.util.text import InvalidTextError, decode_text

_HOST_LABEL_RE = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
_ROUTE_PATH_RE = re.compile(r"/[A-Za-z0-9._~!$&'()+,;=:@%/-]*")
_HEALTH_PATH_RE = re.compile(r"/[!-~]*")


def normalize_host(raw: str) -> tuple[str, str]:
    """Normalize a route host (a name, `*.NAME` or `*`). Return (host, ""), or ("", hint) if it is
    invalid.
    """
    hostname = raw.lower()
    if hostname != hostname.strip():
        return "", f"write {error_suggestions.suggest_without_whitespace(raw)}"
    if hostname == "*":
        return hostname, ""
    if "://" in hostname or "/" in hostname:
        return "", "remove the scheme and the path"
    if re.search(r":[0-9]*$", hostname):
        return "", "remove the port: routes are served on the ingress ports"
    if not hostname.isascii() and not (hostname := _to_punycode(hostname)):
        return "", "remove the characters that are not allowed in an internationalized domain name"
    if hostname != "*.":
        hostname = hostname.removesuffix(".")
    labels = hostname.removeprefix("*.").split(".")
    if len(hostname) > 253 or not all(map(_HOST_LABEL_RE.fullmatch, labels)):
        return "", 'write "app.example.com", "*.example.com" or "*"'
    return hostname, ""


def _to_punycode(raw: str) -> str:
    """Encode `bücher.example.com` as `xn--bcher-kva.example.com`.

    Return "" if the name is invalid.
    """
    import idna  # imported lazily: 300 KB of tables that few manifests need

    try:
        mapped = idna.uts46_remap(raw, std3_rules=False, transitional=False)
        return ".".join(
            label if label.isascii() else idna.alabel(label).decode() for label in mapped.split(".")
        )
    except idna.IDNAError:
        return ""


def read_route_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a path prefix that matches whole segments. `/api/` is normalized to `/api`."""
    path = read_string(cursor, value)
    if path_error := url_path_error(path):
        raise InvalidValueError(
            value.start, f"{path_error[0]}: {quote_for_message(path)}", path_error[1]
        )
    return path.rstrip("/") or "/"


def url_path_error(path: str) -> tuple[str, str] | None:
    """Return (message, hint) if a URL path is invalid, or None if it is valid."""
    if not path.startswith("/"):
        return "must start with `/`", ""
    if "*" in path:
        return "must not contain `*`", (
            "remove the `*`: `/api` already matches `/api` and every path below it"
        )
    if not _ROUTE_PATH_RE.fullmatch(path) or len(path) > 1024:
        return (
            "must be a plain URL path",
            whitespace_hint(path)
            or "remove any query, fragment or whitespace, and percent-encode "
            "other characters as %XX",
        )
    if "//" in path or {".", ".."} & set(path.split("/")):
        return "must not contain `//`, `.` or `..` segments", ""
    return None


def read_health_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the path that a health probe requests, which may include a query."""
    path = read_string(cursor, value)
    if not path.startswith("/"):
        raise InvalidValueError(value.start, f"must start with `/`: {quote_for_message(path)}")
    if not _HEALTH_PATH_RE.fullmatch(path) or "#" in path or len(path) > 1024:
        raise InvalidValueError(
            value.start,
            f"must be printable ASCII without spaces or `#`: {quote_for_message(path)}",
            whitespace_hint(path),
        )
    return path


# A route's `split` block: the percentage of clients sent to other services.


_SPLIT_EXAMPLE = "for example: split { web-next = 10 }"
_read_percent = make_integer_parser(1, 100)


def read_split_block(cursor: ManifestReadCursor, block: Block) -> tuple[TrafficSplitShare, ...]:
    """Read a route's `split` block: the percentage of traffic to send to each other service.

    The shares are sorted by service name. The route's own service gets the remainder.
    """
    shares: dict[str, TrafficSplitShare] = {}
    for item in iter_attributes(cursor, block, _SPLIT_EXAMPLE):
        with cursor.catch_and_record_errors():
            name = item.name.strip('"')
            if not NAME_RE.fullmatch(name):
                raise DiagnosticError(
                    item.start, f"invalid service name {quote_for_message(name)}", _SPLIT_EXAMPLE
                )
            if name == cursor.owner:
                raise DiagnosticError(
                    item.start,
                    f"`split` cannot list its own service `{name}`",
                    "remove it: this service receives the remaining traffic",
                )
            if name in shares:
                raise DiagnosticError(
                    item.start, f"duplicate service `{name}` in `split`", "remove one of them"
                )
            cursor.record_field_position(f"split.{name}", item.start)
            child_cursor = cursor.enter_block(f"split.{name}")
            cursor.symbols.addresses.append(child_cursor.create_name_reference(name, item.start))
            shares[name] = TrafficSplitShare(
                name, read_attribute_value(child_cursor, item, _read_percent, "10")
            )
    if sum(share.percent for share in shares.values()) > 100:
        cursor.report_error(
            DiagnosticError(
                block.start, "the percentages in `split` add up to more than 100", _SPLIT_EXAMPLE
            )
        )
    return tuple(shares[name] for name in sorted(shares))


def render_traffic_split(shares: tuple[TrafficSplitShare, ...]) -> dict[str, str]:
    rendered = ", ".join(f"{share.service} {share.percent}%" for share in shares)
    return {"split": f"split ({rendered})"} if rendered else {}


# A route's `redirect` attribute.


_REDIRECT_TARGET_RE = re.compile(
    r"(?:(?P<scheme>https?)://)?(?P<host>[^/:?#]*)(?::(?P<port>[0-9]+))?"
    r"(?P<path>/.*)?",
    re.S,
)


class RedirectTarget(NamedTuple):
    """The URL parts that a redirect replaces. An empty part keeps the request's value."""

    scheme: str
    host: str
    port: str
    path: str


def parse_redirect_target(raw: str) -> RedirectTarget | None:
    """Parse `/PATH`, or `HOST[:PORT][/PATH]` with an optional scheme. Return None if invalid."""
    match = _REDIRECT_TARGET_RE.fullmatch(raw)
    if (
        match is None
        or not (match["host"] or match["path"])
        or ((match["scheme"] or match["port"]) and not match["host"])
    ):
        return None
    return RedirectTarget(*(match[part] or "" for part in ("scheme", "host", "port", "path")))


def read_redirect(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a redirect target (a host, URL or path) and normalize it."""
    raw = read_string(cursor, value)
    target = parse_redirect_target(raw)
    if target is None:
        raise InvalidValueError(
            value.start,
            f"must be a host, a URL or a path, not {quote_for_message(raw)}",
            whitespace_hint(raw),
        )
    hostname, error = normalize_host(target.host) if target.host else ("", "")
    if error or "*" in hostname or int(target.port or 1) not in range(1, 65536):
        raise InvalidValueError(
            value.start,
            f"has an invalid host or port: {quote_for_message(raw)}",
            whitespace_hint(raw),
        )
    if target.path and (path_error := url_path_error(target.path)):
        raise InvalidValueError(
            value.start,
            f"has a target path that {path_error[0]}: {quote_for_message(raw)}",
            path_error[1],
        )
    scheme = f"{target.scheme}://" if target.scheme else ""
    return f"{scheme}{hostname}{target.port and f':{target.port}'}{target.path}"


# Access control, rate limits and headers of a route.


MAX_HEADERS = 990
"""Envoy accepts 1,000 for a route, and mill adds a few."""
_HEADER_NAME_RE = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,256}")  # a token of RFC 9110, 5.6.2
_FRAMING_HEADERS = frozenset(
    {
        "connection",
        "content-length",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)

REDIRECT_ROUTE_ATTRIBUTES = frozenset(
    {"path", "redirect", "permanent", "tls", "tls_secret", "headers", "production_only"}
)
"""The attributes allowed on a redirecting route, whose requests never reach the service."""


def read_allowed_networks(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a list of IP addresses and CIDR ranges, normalized and sorted."""
    networks: set[str] = set()
    for raw, item in read_string_list(cursor, value):
        try:
            normalized = str(ip_network(raw) if "/" in raw else ip_address(raw))
        except ValueError:
            raise InvalidValueError(
                item.start,
                f"contains an invalid IP address or CIDR range: {quote_for_message(raw)}",
                _suggest_network(raw),
            ) from None
        if normalized in networks:
            raise InvalidValueError(item.start, f"contains {quote_for_message(normalized)} twice")
        networks.add(normalized)
    if not networks:
        raise InvalidValueError(
            value.start, "is empty, which would deny all clients", "remove it to allow all clients"
        )
    return tuple(sorted(networks))


def _suggest_network(raw: str) -> str:
    try:
        return f"did you mean {ip_network(raw.strip(), strict=False)}?"
    except ValueError:
        return ""


def read_rate_limit(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a request rate and normalize it to its shortest form: `10/s`, `100/10s`, `300/m`."""
    raw = read_string(cursor, value)
    rate = parse_request_rate(raw)
    if rate is None:
        loose_match = re.fullmatch(r"\s*([1-9][0-9]{0,5})\s*(?:/|r/|per)\s*(s|m|h)[a-z]*\s*", raw)
        raise InvalidValueError(
            value.start,
            f'must be a request rate such as "10/s" or "100/10s", not {quote_for_message(raw)}',
            f'write "{loose_match[1]}/{loose_match[2]}"' if loose_match else "",
        )
    period = value_formatting.format_duration(rate.per_ms)
    return f"{rate.requests}/{period.removeprefix('1') if len(period) == 2 else period}"


def read_headers_block(cursor: ManifestReadCursor, block: Block) -> tuple[HeaderField, ...]:
    """Read a route's block of HTTP headers to set, with the names lower-cased and sorted.

    An empty value means that the header is removed.
    """
    headers: dict[str, HeaderField] = {}
    for item in iter_attributes(cursor, block, _HEADER_EXAMPLE):
        with cursor.catch_and_record_errors():
            name = item.name.strip('"').lower()
            if name == "host":
                raise DiagnosticError(
                    item.start,
                    "cannot set header `host`: the client's value is always passed on",
                    "remove it, or set X-Forwarded-Host instead",
                )
            check_header_name(item, name, headers)
            cursor.record_field_position(f"{block.kind}.{name}", item.start)
            child_cursor = cursor.enter_block(f"{block.kind}.{name}")
            headers[name] = HeaderField(
                name, read_attribute_value(child_cursor, item, _read_header_value, '"DENY"')
            )
    if len(headers) > MAX_HEADERS:
        raise DiagnosticError(
            block.start, f"`{block.kind}` exceeds the limit of {MAX_HEADERS} headers", "remove some"
        )
    return tuple(headers[name] for name in sorted(headers))


_HEADER_EXAMPLE = 'for example: X-Frame-Options = "DENY"'


def check_header_name(item: Attribute, name: str, headers: Container[str]) -> None:
    """Raise DiagnosticError if a name is invalid, reserved for framing, or already in `headers`."""
    if not _HEADER_NAME_RE.fullmatch(name):
        raise DiagnosticError(
            item.start, f"invalid header name {quote_for_message(name)}", _HEADER_EXAMPLE
        )
    if name in _FRAMING_HEADERS:
        raise DiagnosticError(
            item.start,
            f"cannot set header `{name}`: it controls the connection or message framing",
            "remove it",
        )
    if name in headers:
        raise DiagnosticError(item.start, f"duplicate header `{name}`", "remove one of them")


def _read_header_value(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    return read_printable_line(cursor, value).strip()


def render_headers(kind: str, headers: tuple[HeaderField, ...]) -> dict[str, str]:
    """Format a route's `headers` or `request_headers` block as text, for display in a
    deploy plan.
    """
    rendered = [
        f"{header.name}: {header.value}" if header.value else f"no {header.name}"
        for header in headers
    ]
    return {kind: f"{kind} ({'; '.join(rendered)})"} if rendered else {}


def check_route_attribute_conflicts(
    cursor: ManifestReadCursor, hostname: str, contents: BlockContents
) -> None:
    """Report route attributes that contradict each other or have no effect together."""
    if contents.has_attribute_or_block("redirect"):
        if _is_redirect_loop(hostname, contents):
            cursor.report_error(
                DiagnosticError(
                    contents.offsets["redirect"],
                    "`redirect` points back to this route, which creates a redirect loop",
                    "use a different host; a host with a certificate redirects to HTTPS by itself",
                )
            )
        for name in sorted(contents.offsets.keys() - REDIRECT_ROUTE_ATTRIBUTES):
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[name],
                    f"`{name}` has no effect with `redirect`: "
                    "requests on this route never reach the service",
                    "move it to the route that is the target of the redirect",
                )
            )
    elif contents.values.get("permanent"):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["permanent"],
                "`permanent` requires `redirect`",
                'add redirect = "app.example.com", or remove `permanent`',
            )
        )
    elif contents.values.get("trailing_slash") and not contents.values.get("strip_prefix"):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["trailing_slash"],
                "`trailing_slash` requires `strip_prefix`",
                "add strip_prefix = true, or remove trailing_slash: a service that sees the whole "
                "path can redirect by itself",
            )
        )
    if contents.has_attribute_or_block("auth_headers") and not contents.has_attribute_or_block(
        "forward_auth"
    ):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["auth_headers"],
                "`auth_headers` requires `forward_auth`",
                'add forward_auth = "http://${service.NAME.address}/PATH", or remove it',
            )
        )
    if contents.has_attribute_or_block("max_body") and contents.values.get("protocol") == "grpc":
        cursor.report_error(
            DiagnosticError(
                contents.offsets["max_body"],
                "`max_body` cannot be used with gRPC, because streams have no fixed length",
                "remove it, and set a message size limit in the gRPC server",
            )
        )


def _is_redirect_loop(hostname: str, contents: BlockContents) -> bool:
    """Return True if the route redirects to itself. Redirecting `/` to a subpath is allowed,
    because the subpath may have its own route.
    """
    target = parse_redirect_target(str(contents.values.get("redirect", "")))
    path = str(contents.values.get("path", "/"))
    return (
        target is not None
        and target.host in ("", hostname)
        and (not target.path or (path != "/" and f"{target.path}/".startswith(f"{path}/")))
    )


# Maintenance and error pages: inline text, or a file next to the manifest.


PAGE_ATTRIBUTES = ("maintenance", "error_page")
"""The route attributes whose value is a page."""
MAX_PAGE_BYTES = 32_000
"""Pages are kept small because all of them are sent to every node's Envoy on each route change."""
_MAX_PAGE_EXCERPT_CHARS = 60
PAGE_FILE_RE = re.compile(r"[\w./-]+\.(?:html?|txt)")


def read_maintenance_page_content(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the content of a route's maintenance or error page.

    The value is inline text, or the name of a file if it ends in .html or .txt.
    """
    content = read_string(cursor, value)
    if PAGE_FILE_RE.fullmatch(content):
        path, data = read_referenced_file(cursor, value)
        try:
            content = decode_text(data, quote_for_message(path))
        except InvalidTextError as error:
            raise DiagnosticError(value.start, str(error), error.hint) from None
    if not content.strip():
        raise InvalidValueError(
            value.start, "must not be empty", 'for example: "We are back at noon"'
        )
    if len(content.encode()) > MAX_PAGE_BYTES:
        raise InvalidValueError(
            value.start,
            f"exceeds the limit of {MAX_PAGE_BYTES // 1000} KB",
            "link to images and styles instead of embedding them",
        )
    return content


def is_maintenance_page_file_reference(cursor: ManifestReadCursor, value: SyntaxValue) -> bool:
    """Return True if a route's `maintenance` or `error_page` value is a file name rather than
    inline text.
    """
    try:
        return PAGE_FILE_RE.fullmatch(read_string(cursor, value)) is not None
    except DiagnosticError:
        return False


def summarize_maintenance_page(content: str) -> str:
    """Format a route's maintenance or error page for display in a deploy plan.

    A long page is shown as an excerpt with its size and hash.
    """
    if len(content) <= _MAX_PAGE_EXCERPT_CHARS and content.isprintable():
        return json.dumps(content, ensure_ascii=False) if content else ""
    excerpt = " ".join(content[:_MAX_PAGE_EXCERPT_CHARS].split())
    data = content.encode()
    return (
        f"{json.dumps(excerpt, ensure_ascii=False)}… ({len(data)} bytes, sha256 "
        f"{hashlib.sha256(data).hexdigest()[:8]})"
    )


def _read_tls_secret(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the common name of a certificate and key pair: `app` for the secrets `app.crt` and
    `app.key`.
    """
    secret = read_secret_name(cursor, value)
    name, _, suffix = secret.rpartition(".")
    if name and suffix in {"crt", "key"}:
        raise InvalidValueError(
            value.start,
            "must be the name shared by the certificate and key secrets, without .crt or .key",
            f'write tls_secret = "{name}"',
        )
    return secret


ROUTE_SCHEMA = BlockSchema(
    "`route`",
    {
        "path": AttributeSchema("path", read_route_path, '"/api"'),
        "port": AttributeSchema(
            "port", make_integer_parser(1, 65535, error_suggestions.suggest_port), "9001"
        ),
        "websocket": AttributeSchema("websocket", read_bool, "true", value_formatting.format_bool),
        "strip_prefix": AttributeSchema(
            "strip_prefix", read_bool, "true", value_formatting.format_bool
        ),
        "trailing_slash": AttributeSchema(
            "trailing_slash", read_bool, "true", value_formatting.format_bool
        ),
        "tls": AttributeSchema("tls", read_bool, "true", value_formatting.format_bool),
        "tls_secret": AttributeSchema("tls_secret", _read_tls_secret, '"app"'),
        "protocol": AttributeSchema(
            "protocol", make_choice_parser("http", "h2c", "grpc"), '"grpc"'
        ),
        "redirect": AttributeSchema("redirect", read_redirect, '"app.example.com"'),
        "permanent": AttributeSchema("permanent", read_bool, "true", value_formatting.format_bool),
        "auth": AttributeSchema("auth", read_secret_name, '"admins"'),
        "forward_auth": AttributeSchema(
            "forward_auth", read_forward_auth, '"http://sso.mill/check"'
        ),
        "auth_headers": AttributeSchema(
            "auth_headers",
            read_auth_headers,
            '["remote-user"]',
            value_formatting.format_nonempty_list,
        ),
        "allow": AttributeSchema(
            "allow", read_allowed_networks, '["10.0.0.0/8"]', value_formatting.format_nonempty_list
        ),
        "rate": AttributeSchema("rate", read_rate_limit, '"10/s"'),
        "rate_total": AttributeSchema("rate_total", read_rate_limit, '"500/s"'),
        "max_body": AttributeSchema(
            "max_body_bytes",
            make_size_parser(1_000, 1_000**4, "1K to 1T"),
            '"10M"',
            value_formatting.format_size,
        ),
        "timeout": AttributeSchema(
            "timeout_ms", read_duration_ms, '"30s"', value_formatting.format_duration
        ),
        "sticky": AttributeSchema("sticky", read_bool, "true", value_formatting.format_bool),
        "compress": AttributeSchema("compress", read_bool, "true", value_formatting.format_bool),
        "production_only": AttributeSchema(
            "production_only", read_bool, "true", value_formatting.format_bool
        ),
        "maintenance": AttributeSchema(
            "maintenance",
            read_maintenance_page_content,
            '"We are back at noon"',
            summarize_maintenance_page,
        ),
        "error_page": AttributeSchema(
            "error_page",
            read_maintenance_page_content,
            '"Please try again"',
            summarize_maintenance_page,
        ),
    },
    {
        name: NestedBlockSchema(name, read_headers_block, partial(render_headers, name))
        for name in ("headers", "request_headers")
    }
    | {"split": NestedBlockSchema("split", read_split_block, render_traffic_split)},
)


def read_route_block(cursor: ManifestReadCursor, block: Block) -> Route:
    """Read a `route` block, and record its host and path prefix so that duplicates can
    be detected.
    """
    label = block.labels[0]
    raw = read_block_label(cursor, label)
    hostname, error = normalize_host(raw)
    if error:
        raise DiagnosticError(label.start, f"invalid route host {quote_for_message(raw)}", error)
    contents = read_nested_block(cursor, block, f"route.{hostname}", ROUTE_SCHEMA)
    check_route_attribute_conflicts(cursor, hostname, contents)
    fields = {"host": hostname, "allows_plain_http": contents.values.get("tls") is False}
    route = msgspec.convert({**fields, **contents.values}, Route)
    if "path" in contents.values or not contents.has_attribute_or_block("path"):
        cursor.record_field_position(f"route.{route.host}{route.path}", block.start)
        cursor.symbols.routes.append(
            ExclusiveResourceUse(
                cursor.owner, (route.host, route.path), cursor.to_file_offset(block.start)
            )
        )
    if route.tls_secret:
        cursor.symbols.certificates.append(
            ExclusiveResourceUse(
                cursor.owner,
                (route.host, route.tls_secret),
                cursor.to_file_offset(contents.offsets["tls_secret"]),
            )
        )
    return route


def render_routes(routes: tuple[Route, ...]) -> dict[str, str]:
    return {
        f"route.{route.host}{route.path}": ", ".join(
            [
                "on",
                *ROUTE_SCHEMA.render_non_default_attributes(route, {"path"}),
                *(["tls false"] if route.allows_plain_http else []),
                *(
                    rendered
                    for name, block in ROUTE_SCHEMA.blocks.items()
                    for rendered in block.formatter(getattr(route, name)).values()
                ),
            ]
        )
        for route in routes
    }


LISTEN_SCHEMA = BlockSchema(
    "`listen`",
    {
        "port": AttributeSchema("port", make_integer_parser(1, 65535), "5432", required=True),
        "to": AttributeSchema("to", make_integer_parser(1, 65535), "22"),
        "proxy_protocol": AttributeSchema("proxy_protocol", make_choice_parser("v1", "v2"), '"v1"'),
        "allow": AttributeSchema(
            "allow", read_allowed_networks, '["203.0.113.7"]', value_formatting.format_nonempty_list
        ),
    },
)
RESERVED_PORTS = {
    ("tcp", 80): "HTTP ingress (use a `route` to send requests to a service)",
    ("tcp", 443): "HTTPS ingress (use a `route` to send requests to a service)",
    ("tcp", 4400): "the cluster API",
    ("tcp", 4401): "Raft replication",
    ("tcp", 4402): "the node agent",
    ("udp", 4789): "the container network",
}
"""Ports that mill itself uses on every node."""
_TCP_ONLY_HINTS = {
    "proxy_protocol": "remove it",
    "allow": "a udp port is open to everyone: limit it in a firewall, and then remove `allow`",
}


def read_listen_block(cursor: ManifestReadCursor, block: Block) -> ListenPortSpec | None:
    """Read a `listen` block, which exposes a raw TCP or UDP port, or return None if it has no valid
    `port`.

    The port is recorded so that duplicates can be detected.
    """
    label = block.labels[0]
    protocol = read_block_label(cursor, label)
    if protocol not in {"tcp", "udp"}:
        raise DiagnosticError(
            label.start,
            f'the `listen` protocol must be "tcp" or "udp", not {quote_for_message(protocol)}',
            'for example: listen "tcp" { port = 5432 }',
        )
    contents = read_nested_block(cursor, block, f"listen.{protocol}", LISTEN_SCHEMA)
    for name, hint in _TCP_ONLY_HINTS.items():
        if protocol == "udp" and contents.has_attribute_or_block(name):
            cursor.report_error(
                DiagnosticError(contents.offsets[name], f"`{name}` is supported only for tcp", hint)
            )
    if "port" not in contents.values:
        return None
    listen = msgspec.convert({"protocol": protocol, **contents.values}, ListenPortSpec)
    reserved_for = RESERVED_PORTS.get((protocol, listen.port))
    if reserved_for:
        raise DiagnosticError(
            contents.offsets["port"],
            f"{protocol} port {listen.port} is reserved for {reserved_for}",
            "use a different port",
        )
    cursor.record_field_position(f"listen.{protocol}:{listen.port}", block.start)
    cursor.symbols.listens.append(
        ExclusiveResourceUse(
            cursor.owner, (protocol, str(listen.port)), cursor.to_file_offset(block.start)
        )
    )
    return listen


def render_listen_blocks(listens: tuple[ListenPortSpec, ...]) -> dict[str, str]:
    return {
        f"listen.{listen.protocol}.{listen.port}": ", ".join(
            ["open", *LISTEN_SCHEMA.render_non_default_attributes(listen, {"port"})]
        )
        for listen in listens
    }
