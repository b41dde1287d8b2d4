"""Read a route's `forward_auth` and `auth_headers`, which delegate access control to a service."""

from __future__ import annotations

import re
from typing import Literal

from reconciler.language.shared_limits_and_parsers import NAME_RE
from reconciler.language.source_text_and_errors import quote_for_message
from reconciler.language.spec import ForwardAuthTarget, LiteralTextPart, ServiceAddressRef
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import SyntaxValue
from reconciler.language.value_parsers import (
    InvalidValueError,
    read_string_list,
    read_string_template,
)

MAX_PREFIX_CHARS = 1_024
MAX_AUTH_HEADERS = 32
"""Each header adds to the route's configuration, which every node's Envoy receives."""

CheckStyle = Literal["fixed", "parameter", "path", "path_and_query"]
"""What a check appends to the URL: nothing; the request's path and query as the value of the last
parameter; only its path; or its path and query.
"""

_FIXED_ENDPOINT_RE = re.compile(
    r"|.*/oauth2/auth"  # oauth2-proxy
    r"|.*/api/(?:verify|authz/(?:forward-auth|auth-request))"  # Authelia
    r"|.*/(?:api|outpost\.goauthentik\.io)/auth/(?:traefik|caddy|nginx)"  # tinyauth, authentik
    r"|/validate"  # Vouch Proxy
)
"""Endpoints from guides for Traefik and nginx, which append nothing. The empty path is one of them:
otherwise a client could choose any endpoint of the service, such as a `/ping` that is always 200.
"""
_AUTHENTIK_ENVOY_PATH = "/outpost.goauthentik.io/auth/envoy"
"""This endpoint ignores `X-Forwarded-Uri`, and returns to the check's own URL after a sign-in."""
_EMPTY_LAST_PARAMETER_RE = re.compile(r"[?&][^=&]+=$")

_URL_RE = re.compile(r"http://(?P<service>[^/.?]+)(?:\.mill)?(?P<prefix>[/?].*)?", re.S)
_PREFIX_RE = re.compile(r"[A-Za-z0-9._~!$&'()*+,;=:@%/?-]*")
_URL_HINT = 'write "http://${service.NAME.address}/PATH"; requests go to the `port` of that service'
_HEADER_NAME_RE = re.compile(r"[a-z0-9][a-z0-9_-]{0,43}")
_RESERVED_HEADER_RE = re.compile(
    r"host|cookie|connection|content-length|keep-alive|proxy-connection|te|trailer"
    r"|transfer-encoding|upgrade|x-real-ip|x-forwarded-(?:for|host|proto)|x-envoy-.*"
)
"""Headers that the request or its check needs, so they cannot be removed before the check."""


def read_forward_auth(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the URL of an authentication service, and normalize it to `http://NAME.mill/PREFIX`."""
    template = read_string_template(cursor, value)
    url = ""
    for part in template:
        if isinstance(part, LiteralTextPart):
            url += part.text
        elif isinstance(part, ServiceAddressRef) and url == "http://":
            url += f"{part.service}.mill"
        else:
            raise InvalidValueError(
                value.start, "must not contain secrets, or addresses other than its host", _URL_HINT
            )
    match = _URL_RE.fullmatch(url)
    if match is None or not NAME_RE.fullmatch(match["service"]):
        raise InvalidValueError(
            value.start,
            f"must be the URL of a service in this cluster, not {quote_for_message(url)}",
            _URL_HINT,
        )
    prefix = _normalize_prefix(match["prefix"] or "")
    if not _PREFIX_RE.fullmatch(prefix) or len(prefix) > MAX_PREFIX_CHARS:
        raise InvalidValueError(
            value.start,
            f"has an invalid path: {quote_for_message(prefix)}",
            f"use at most {MAX_PREFIX_CHARS} characters, and percent-encode special ones as %XX",
        )
    if not any(isinstance(part, ServiceAddressRef) for part in template):
        cursor.symbols.addresses.append(cursor.create_name_reference(match["service"], value.start))
    return ForwardAuthTarget(match["service"], prefix).url


def _normalize_prefix(prefix: str) -> str:
    """Return the stored form of a URL's path and query. It contains `?` unless the request's path
    is appended, which a final `/*` asks for.
    """
    if "?" in prefix:
        return prefix if prefix.startswith("/") else f"/{prefix}"
    if prefix.endswith("/*"):
        return prefix.removesuffix("*").rstrip("/")
    path = prefix.rstrip("/")
    return f"{path or '/'}?" if _FIXED_ENDPOINT_RE.fullmatch(path) else path


def format_forward_auth(target: ForwardAuthTarget) -> str:
    """Return the URL that `read_forward_auth` reads as `target`."""
    return target.url if _normalize_prefix(target.prefix) == target.prefix else f"{target.url}/*"


def check_style(target: ForwardAuthTarget) -> CheckStyle:
    """Return how the checks of a route pass the request's path to its authentication service."""
    _, separator, query = target.prefix.partition("?")
    if separator:
        return "parameter" if _EMPTY_LAST_PARAMETER_RE.search(f"?{query}") else "fixed"
    # A service may read settings from the query, as Authelia does with `authelia_url`.
    return "path_and_query" if target.prefix.endswith(_AUTHENTIK_ENVOY_PATH) else "path"


def check_url_path(target: ForwardAuthTarget) -> str:
    """Return the path and query with which every check starts."""
    path, _, query = target.prefix.partition("?")
    return target.prefix if query else path


def read_auth_headers(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a route's `auth_headers`: the request headers that only its authentication service may
    set.

    Return the names in lower case, sorted.
    """
    names: set[str] = set()
    for raw, item in read_string_list(cursor, value):
        name = raw.lower()
        if not _HEADER_NAME_RE.fullmatch(name):
            raise InvalidValueError(
                item.start,
                f"contains an invalid header name: {quote_for_message(raw)}",
                'list each name in full, such as ["Remote-User", "Remote-Email"]',
            )
        if _RESERVED_HEADER_RE.fullmatch(name.replace("_", "-")):
            raise InvalidValueError(
                item.start,
                f"cannot contain `{name}`, which is needed to check and forward the request",
                "remove it",
            )
        names.add(name)
    if len(names) > MAX_AUTH_HEADERS:
        raise InvalidValueError(
            value.start,
            f"exceeds the limit of {MAX_AUTH_HEADERS} headers",
            "list only the headers that the service reads",
        )
    return tuple(sorted(names))
