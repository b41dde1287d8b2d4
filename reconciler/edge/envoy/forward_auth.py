"""Configure the Envoy filters that ask an authentication service about each request of a route.

The script in `forward_auth_script.py` sends the check. Behind it, Envoy's ext_authz filter checks
any request that the script has not approved, so that a route is never open. That filter also serves
connections that were opened before an upgrade: they get the new routes, but keep their old filters.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from envoy.extensions.filters.http.ext_authz.v3 import ext_authz_pb2
from envoy.extensions.filters.http.header_mutation.v3 import header_mutation_pb2
from envoy.extensions.filters.http.lua.v3 import lua_pb2

from reconciler.edge.envoy.forward_auth_script import (
    CHECK_LUA,
    CHECK_METADATA,
    CHECK_TIMEOUT_MS,
    IDENTITY_HEADERS,
    IDENTITY_PREFIXES,
    PATH_OVERRIDE_HEADERS,
    UNAVAILABLE_MESSAGE,
)
from reconciler.edge.envoy.upstreams import http_cluster_name
from reconciler.language.forward_auth import check_style, check_url_path
from reconciler.language.spec import ForwardAuthTarget

PROTO_MODULES = (ext_authz_pb2, header_mutation_pb2, lua_pb2)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

STRIP_HEADERS_FILTER = "mill.strip_headers"
CHECK_FILTER = "mill.auth_check"
FALLBACK_FILTER = "mill.forward_auth"

RESERVED_IDENTITY_HEADER = "x-mill-user"
"""A header that no client can send through a route with `forward_auth`."""

HEADERS_REMOVED_BY_CHECK = (
    *IDENTITY_HEADERS,
    *(f"{prefix}.*" for prefix in IDENTITY_PREFIXES),
    *PATH_OVERRIDE_HEADERS,
)
"""The script removes these. A service's routes without a check need the filter for that."""

_LUA_TYPE = "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua"
_EXT_AUTHZ_TYPE = "type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz"
_HEADER_MUTATION_TYPE = (
    "type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation"
)

_ORIGINAL_URL = "%REQ(X-FORWARDED-PROTO)%://%REQ(:AUTHORITY)%%REQ(:PATH)%"
_ORIGINAL_REQUEST_HEADERS = {
    "x-auth-request-redirect": _ORIGINAL_URL,
    "x-forwarded-for": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
    "x-forwarded-host": "%REQ(:AUTHORITY)%",
    "x-forwarded-method": "%REQ(:METHOD)%",
    "x-forwarded-uri": "%REQ(:PATH)%",
    "x-original-method": "%REQ(:METHOD)%",
    "x-original-uri": "%REQ(:PATH)%",
    "x-original-url": _ORIGINAL_URL,
    "x-real-ip": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
}
"""Authentication services choose their rules by these headers, so a client's values are replaced.
"""

_HEADERS_OMITTED_FROM_CHECK = ("connection", "expect", "transfer-encoding", "upgrade")
"""A check has no body and is never upgraded, even if the client's request is."""


def _match_names(names: Iterable[str]) -> dict[str, Any]:
    return {"patterns": [{"exact": name} for name in names]}


def _match_decision(key: str) -> dict[str, Any]:
    return {"filter": CHECK_METADATA, "path": [{"key": key}], "value": {"bool_match": True}}


FORWARD_AUTH_FILTERS: list[dict[str, Any]] = [
    # A separate step, because the check replaces only the headers that its response contains.
    {
        "name": STRIP_HEADERS_FILTER,
        "disabled": True,
        "typed_config": {"@type": _HEADER_MUTATION_TYPE},
    },
    {
        "name": CHECK_FILTER,
        "disabled": True,
        "typed_config": {
            "@type": _LUA_TYPE,
            "default_source_code": {"inline_string": CHECK_LUA},
            "clear_route_cache": False,
        },
    },
    {
        "name": FALLBACK_FILTER,
        "disabled": True,
        "typed_config": {
            "@type": _EXT_AUTHZ_TYPE,
            "filter_enabled_metadata": {**_match_decision("approved"), "invert": True},
            # Envoy 1.40 needs a default service, although every route names its own.
            "http_service": {
                "server_uri": {"uri": "http://none", "cluster": "mill:none", "timeout": "1s"}
            },
            "allowed_headers": {"patterns": [{"safe_regex": {"regex": ".+"}}]},
            "status_on_error": {"code": "ServiceUnavailable"},
            "disallowed_headers": _match_names(_HEADERS_OMITTED_FROM_CHECK),
        },
    },
]
"""The filters in request order. Each route enables and configures them for itself."""

_DENIED_BY_CHECK = {"response_flag_filter": {"flags": ["UAEX"]}}
_IS_UNAVAILABLE = {
    "status_code_filter": {
        "comparison": {"op": "EQ", "value": {"default_value": 503, "runtime_key": "mill.none"}}
    }
}
FORWARD_AUTH_REPLY_MAPPERS: list[dict[str, Any]] = [
    {
        "filter": {"and_filter": {"filters": [_DENIED_BY_CHECK, _IS_UNAVAILABLE]}},
        "body": {"inline_string": f"{UNAVAILABLE_MESSAGE}\n"},
    },
    {"filter": _DENIED_BY_CHECK},
    {
        "filter": {
            "metadata_filter": {
                "matcher": _match_decision("denied"),
                "match_if_key_not_found": False,
            }
        }
    },
]
"""Envoy treats a denial as its own reply, and applies the first mapper that matches. The last two
keep the body, so that the service's sign-in page or challenge reaches the client.
"""


def build_strip_headers_filter_config(names: Iterable[str]) -> dict[str, Any]:
    """Build the per-route Envoy filter configuration that removes the named request headers.

    The names must have only letters, digits, `-` and `_`, and may end in `.*`. CGI, WSGI, Rack and
    PHP read `Remote_User` or `Remote.User` as `Remote-User`, so those spellings are removed too.
    """
    # One pattern per name, because Envoy limits the size of a regular expression.
    patterns = (name.replace("_", "-").replace("-", "[-._]") for name in dict.fromkeys(names))
    removals = [
        {"remove_on_match": {"key_matcher": {"safe_regex": {"regex": pattern}}}}
        for pattern in patterns
    ]
    return {
        "@type": f"{_HEADER_MUTATION_TYPE}PerRoute",
        "mutations": {"request_mutations": removals},
    }


def build_forward_auth_filter_configs(
    target: ForwardAuthTarget, auth_headers: tuple[str, ...]
) -> dict[str, Any]:
    """Build the per-route Envoy configurations, by filter name, that ask an authentication service
    to approve each request.

    On approval, `auth_headers` are copied from the service's response to the request.
    """
    arguments = {
        "cluster": http_cluster_name(target.service, "http"),
        "url": check_url_path(target),
        "style": check_style(target),
        "auth_headers": list(auth_headers),
    }
    return {
        CHECK_FILTER: {"@type": f"{_LUA_TYPE}PerRoute", "filter_context": arguments},
        FALLBACK_FILTER: {
            "@type": f"{_EXT_AUTHZ_TYPE}PerRoute",
            "check_settings": _fallback_check_settings(target, auth_headers),
        },
    }


def _fallback_check_settings(
    target: ForwardAuthTarget, auth_headers: tuple[str, ...]
) -> dict[str, Any]:
    """Configure ext_authz for a route. It cannot send a fixed path, so that gives 503."""
    if check_style(target) == "fixed":
        return {}
    # A refreshed session cookie must reach the client.
    response = {"allowed_client_headers_on_success": _match_names(["set-cookie"])}
    if auth_headers:
        response["allowed_upstream_headers"] = _match_names(auth_headers)
    service = {
        "server_uri": {
            "uri": target.url,
            "cluster": http_cluster_name(target.service, "http"),
            "timeout": f"{CHECK_TIMEOUT_MS // 1000}s",
        },
        "path_prefix": target.prefix,
        "authorization_request": {
            "headers_to_add": [
                {"key": name, "value": value} for name, value in _ORIGINAL_REQUEST_HEADERS.items()
            ]
        },
        "authorization_response": response,
    }
    return {"http_service": service}
