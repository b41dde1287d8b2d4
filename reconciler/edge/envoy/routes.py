"""Build Envoy's HTTP routing: virtual hosts, path matches, filters and retries."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Any

from envoy.config.core.v3 import base_pb2
from envoy.config.route.v3 import route_components_pb2, route_pb2
from envoy.extensions.compression.brotli.compressor.v3 import brotli_pb2
from envoy.extensions.compression.gzip.compressor.v3 import gzip_pb2
from envoy.extensions.filters.http.basic_auth.v3 import basic_auth_pb2
from envoy.extensions.filters.http.compressor.v3 import compressor_pb2
from envoy.extensions.filters.http.custom_response.v3 import custom_response_pb2
from envoy.extensions.filters.http.local_ratelimit.v3 import local_rate_limit_pb2
from envoy.extensions.filters.http.lua.v3 import lua_pb2
from envoy.extensions.filters.http.rbac.v3 import rbac_pb2
from envoy.extensions.filters.http.router.v3 import router_pb2
from envoy.extensions.filters.http.stateful_session.v3 import stateful_session_pb2
from envoy.extensions.http.custom_response.local_response_policy.v3 import local_response_policy_pb2
from envoy.extensions.http.stateful_session.cookie.v3 import cookie_pb2
from google.protobuf import json_format
from xds.type.v3 import typed_struct_pb2  # type: ignore[import-untyped]  # made by protoc

from reconciler.edge.envoy.cache_headers import (
    MIN_ERROR_STATUS,
    NO_STORE_HEADERS,
    PRIVATE_FILTER,
    build_private_filter_configs,
    limit_lifetime_to_successes,
)
from reconciler.edge.envoy.extended_retries import EXTENDED_RETRIES_ROUTE, UPSTREAM_HTTP_FILTERS
from reconciler.edge.envoy.forward_auth import (
    FORWARD_AUTH_FILTERS,
    FORWARD_AUTH_REPLY_MAPPERS,
    HEADERS_REMOVED_BY_CHECK,
    RESERVED_IDENTITY_HEADER,
    STRIP_HEADERS_FILTER,
    build_forward_auth_filter_configs,
    build_strip_headers_filter_config,
)
from reconciler.edge.envoy.path_matching import (
    ACME_CHALLENGE_PATH,
    HEALTH_PATH,
    HOOKS_HOST,
    HOOKS_PATH,
    SAFE_METHODS,
    access_restricted_path_regex,
    prefix_regex_for_any_encoding,
    prefix_regex_with_optional_slash,
)
from reconciler.edge.envoy.request_dispatch import (
    DELAY_CONFIG,
    DELAY_FILTER,
    FIND_ROUTE_FILTER,
    build_delay_filter,
    build_dispatch_filter,
    build_shortcut_route,
)
from reconciler.edge.envoy.upstreams import API_CLUSTER, http_cluster_name
from reconciler.edge.routing_table import (
    NO_ROUTES_SERVICE,
    WEB_UI_SERVICE,
    AcmeChallengeResponse,
    HostRoutes,
    PathRoute,
    is_route_access_restricted,
)
from reconciler.language.cache_control import CACHE_CONTROL
from reconciler.language.routes import MAX_PAGE_BYTES, parse_redirect_target
from reconciler.language.shared_limits_and_parsers import RequestRate, parse_request_rate
from reconciler.language.spec import HeaderField, Route
from reconciler.pki.basic_auth import DENY_ALL_LOGIN

PROTO_MODULES = (
    basic_auth_pb2,
    brotli_pb2,
    compressor_pb2,
    custom_response_pb2,
    gzip_pb2,
    local_rate_limit_pb2,
    lua_pb2,
    rbac_pb2,
    router_pb2,
    stateful_session_pb2,
    cookie_pb2,
    local_response_policy_pb2,
    typed_struct_pb2,
)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

INGRESS_ROUTE_CONFIG = "ingress"
"""The name of the one RouteConfiguration, which http and https share."""

MISSING_HOST_PLACEHOLDER = "-no-host.invalid"
"""The host assumed for an HTTP/1.0 request without `Host`. No manifest can name it."""

ALT_SVC_METADATA = "mill.alt_svc"
"""The metadata of the filter chains that advertise HTTP/3. Its `value` is the Alt-Svc header."""

_SERVICE_ROUTE_TEMPLATE = json_format.ParseDict(
    {"route": {"timeout": "0s"}}, route_components_pb2.Route()
)
_SAFE_METHOD_MATCHER = json_format.ParseDict(
    {"name": ":method", "string_match": {"safe_regex": {"regex": "|".join(SAFE_METHODS)}}},
    route_components_pb2.HeaderMatcher(),
)
"""Matches safe methods (RFC 9110, 9.2.1), which rate limits count separately."""
HTTPS_PORT = 443
_HTTPS_REDIRECT_TEMPLATE = json_format.ParseDict(
    {
        # Use the client's scheme: do not redirect a request that reached a trusted proxy by HTTPS.
        "match": {"headers": [{"name": "x-forwarded-proto", "string_match": {"exact": "http"}}]},
        "redirect": {"https_redirect": True, "response_code": "PERMANENT_REDIRECT"},
    },
    route_components_pb2.Route(),
)
CLAIMED_SCHEME_HEADER = "x-forwarded-mill-claim"
"""Holds `scheme=` and the X-Forwarded-Proto that any sender has set. No service receives it."""
VISITOR_SCHEME_HEADER = "x-forwarded-mill-visitor"
"""Holds what any proxy says about the visitor: see `listeners.py`. No service receives it.
"""


def _build_matchers(header: str, required: str, *forbidden: str) -> list[Any]:
    """Build the matchers for a header's text. A connection from before an upgrade may lack it."""
    return [
        route_components_pb2.HeaderMatcher(
            name=header,
            string_match={"contains": text, "ignore_case": True},
            invert_match=text in forbidden,
        )
        for text in (required, *forbidden)
    ]


# A redirect that no manifest has asked for would loop behind an untrusted proxy that ends TLS.
_NO_CLAIM_OF_HTTPS_MATCHERS = _build_matchers(CLAIMED_SCHEME_HEADER, "scheme=", "https")
_VISITOR_USES_HTTP_MATCHERS = _build_matchers(
    VISITOR_SCHEME_HEADER, "proto=http", "https", "ssl=on"
)
_HEALTH_RESPONSE = {"status": 200, "body": {"inline_string": "serving\n"}}
_HOOKS_ROUTE = {
    "match": {"prefix": HOOKS_PATH},
    "route": {"cluster": API_CLUSTER, "prefix_rewrite": "/v1/hooks/", "timeout": "30s"},
}
_UNFILTERED_HOOKS_ROUTE = json_format.ParseDict(
    {**_HOOKS_ROUTE, "match": {"safe_regex": {"regex": f"{re.escape(HOOKS_PATH)}[a-z0-9-]+"}}},
    route_components_pb2.Route(),
)
"""Keeps a host's access rules away from webhooks: Envoy chooses the filters before
`path_matching.py` reroutes the request. A prefix would also match `hooks/../../../admin`.
"""
_FALLBACK_VIRTUAL_HOSTS = [
    json_format.ParseDict(
        {
            "name": "*",
            "domains": ["*"],
            "routes": [
                # For a draining Envoy of mill 0.4 or earlier, whose filters lack these paths.
                {"match": {"path": HEALTH_PATH}, "direct_response": _HEALTH_RESPONSE},
                _HOOKS_ROUTE,
            ],
        },
        route_components_pb2.VirtualHost(),
    ),
    json_format.ParseDict(
        {
            "name": MISSING_HOST_PLACEHOLDER,
            "domains": [MISSING_HOST_PLACEHOLDER],
            "routes": [{"match": {"prefix": "/"}, "direct_response": _HEALTH_RESPONSE}],
            "typed_per_filter_config": {DELAY_FILTER: DELAY_CONFIG},
        },
        route_components_pb2.VirtualHost(),
    ),
]
"""Routes for hosts that no service has. HTTP/1.0 without a host gets 200 on every path."""
_BASE_ROUTE_CONFIG = json_format.ParseDict(
    {
        "name": INGRESS_ROUTE_CONFIG,
        # A port in `Host` is ignored for matching, but is passed to the service.
        "ignore_port_in_host_matching": True,
        # Accept routes to clusters that have not arrived yet; they return 503 until then.
        "validate_clusters": False,
        # The address that `allow` checks. A header of this name in the request is replaced even
        # behind
        # a trusted proxy, since most proxies pass on what their client sent.
        "request_headers_to_add": [
            {
                "header": {"key": "x-real-ip", "value": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"},
                "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
            }
        ],
        "request_headers_to_remove": [CLAIMED_SCHEME_HEADER, VISITOR_SCHEME_HEADER],
        # Envoy omits an empty header, so other filter chains send none.
        "response_headers_to_add": [
            {
                "header": {
                    "key": "alt-svc",
                    "value": f"%METADATA(LISTENER_FILTER_CHAIN:{ALT_SVC_METADATA}:value)%",
                },
                "append_action": "ADD_IF_ABSENT",
            }
        ],
        "most_specific_header_mutations_wins": True,  # a route's `request_headers` take precedence
        "max_direct_response_body_size_bytes": MAX_PAGE_BYTES,
        "virtual_hosts": [{"name": HOOKS_HOST, "domains": [HOOKS_HOST], "routes": [_HOOKS_ROUTE]}],
    },
    route_pb2.RouteConfiguration(),
).SerializeToString(deterministic=True)
MAX_RETRY_BODY_BYTES = 1_000_000
"""The largest request body that is buffered so that the request can be retried."""
_VIRTUAL_HOST_TEMPLATE = json_format.ParseDict(
    {"request_body_buffer_limit": MAX_RETRY_BODY_BYTES}, route_components_pb2.VirtualHost()
)


def build_virtual_host(
    host: HostRoutes,
    https_port: int = 0,
    challenges: tuple[AcmeChallengeResponse, ...] = (),
    with_shortcuts: bool = False,
) -> Any:
    """Build the Envoy VirtualHost with all routes of one host name. If `https_port` is set, routes
    that require HTTPS redirect to it. `with_shortcuts`: see `build_shortcut_route`.

    Envoy rebuilds all virtual hosts when one is added, so shared settings are elsewhere: the health
    check and hooks in `path_matching.py`, retries in `upstreams.py`. There is no request timeout;
    that is up to the service.
    """
    message = route_components_pb2.VirtualHost()
    message.CopyFrom(_VIRTUAL_HOST_TEMPLATE)
    message.name = host.host
    message.domains.append(host.host)
    message.routes.extend(_acme_challenge_route(challenge) for challenge in challenges)
    if any(path.preview_auth or is_route_access_restricted(path) for path in host.paths):
        message.routes.append(_UNFILTERED_HOOKS_ROUTE)
    _add_route_metadata(message, host)
    for path in host.paths:
        if path.is_closed:
            message.routes.append(_build_closed_route(path.path))
            continue
        if https_port and (conditions := _list_redirect_conditions(path)) is not None:
            route = message.routes.add()
            route.CopyFrom(_HTTPS_REDIRECT_TEMPLATE)
            _set_path_match(route, path)
            route.match.headers.extend(conditions)
            if https_port != HTTPS_PORT:
                route.redirect.port_redirect = https_port
        if path.rules and (path.rules.redirect or path.rules.maintenance):
            route = message.routes.add()
            if path.rules.redirect:
                route.redirect.CopyFrom(build_redirect_action(path.rules, path.declared_path))
            else:
                route.CopyFrom(build_maintenance_route(path.rules.maintenance))
            _set_path_match(route, path)
            apply_route_rules(route, path)
            continue
        if path.rules and path.rules.trailing_slash and path.path == path.declared_path != "/":
            message.routes.append(_build_trailing_slash_route(path))
        # Each route has its own rate limit counter.
        rate_limited = path.rules and (path.rules.rate or path.rules.rate_total)
        for methods in ((_SAFE_METHOD_MATCHER,), ()) if rate_limited else ((),):
            route = message.routes.add()
            route.CopyFrom(_SERVICE_ROUTE_TEMPLATE)
            _fill_service_route(route, path)
            route.match.headers.extend(methods)
            apply_route_rules(route, path)
            if path.extended_retries:
                route.MergeFrom(EXTENDED_RETRIES_ROUTE)
            if with_shortcuts and not route.typed_per_filter_config:
                message.routes.insert(len(message.routes) - 1, build_shortcut_route(route))
    return message


def _list_redirect_conditions(path: PathRoute) -> list[Any] | None:
    """Return the matchers of the HTTP requests that a route redirects, or None if it does not."""
    if path.to_https:
        return []
    if path.has_login and path.login_needs_https:
        return _NO_CLAIM_OF_HTTPS_MATCHERS
    return _VISITOR_USES_HTTP_MATCHERS if path.prefers_https else None


def serialize_virtual_host(virtual_host: Any) -> bytes:
    """Serialize a VirtualHost as a partial RouteConfiguration."""
    serialized: bytes = route_pb2.RouteConfiguration(
        virtual_hosts=[virtual_host]
    ).SerializeToString(deterministic=True)
    return serialized


def build_route_configuration(hosts: Iterable[bytes], *, has_catch_all: bool) -> bytes:
    """Join serialized virtual hosts into the ingress RouteConfiguration.

    Concatenated protobuf messages are merged. `has_catch_all`: one of the hosts is `*`.
    """
    return b"".join(
        (
            _BASE_ROUTE_CONFIG,
            *hosts,
            *([] if has_catch_all else map(serialize_virtual_host, _FALLBACK_VIRTUAL_HOSTS)),
        )
    )


def fail_health_path(serialized: bytes, reason: str) -> bytes:
    """Return the RouteConfiguration with a health path that answers 503 for every host."""
    config = route_pb2.RouteConfiguration.FromString(serialized)
    for host in config.virtual_hosts:
        host.metadata.filter_metadata[FIND_ROUTE_FILTER].update({"stale": reason})
    return bytes(config.SerializeToString(deterministic=True))


def parse_route_configuration(hosts: Iterable[bytes]) -> Any:
    """Join serialized virtual hosts into a RouteConfiguration message."""
    return route_pb2.RouteConfiguration.FromString(
        build_route_configuration(hosts, has_catch_all=True)
    )


def _build_trailing_slash_route(path: PathRoute) -> Any:
    """Build a route that redirects the bare prefix to `PREFIX/`, so that relative links work.

    Other methods and WebSockets still reach the service, since their clients rarely follow.
    """
    route = json_format.ParseDict(
        {
            "match": {
                "path": path.path,
                "case_sensitive": not path.matches_all_spellings,
                "headers": [
                    {"name": ":method", "string_match": {"safe_regex": {"regex": "GET|HEAD"}}},
                    {"name": "upgrade", "present_match": False},
                ],
            },
            "redirect": {"path_redirect": f"{path.path}/", "response_code": "TEMPORARY_REDIRECT"},
        },
        route_components_pb2.Route(),
    )
    apply_route_rules(route, path)
    return route


def _build_closed_route(path: str) -> Any:
    """Build a route that answers 503 for at least every path that an access rule would cover.

    It uses no regular expression, which may be what Envoy rejected.
    """
    route = build_maintenance_route("Service Unavailable\n")
    route.match.prefix = path
    route.match.case_sensitive.value = False
    return route


def _acme_challenge_route(response: AcmeChallengeResponse) -> Any:
    """Build the route for an ACME challenge.

    It goes first, to bypass redirects and access rules.
    """
    route = route_components_pb2.Route()
    route.match.path = ACME_CHALLENGE_PATH + response.token
    route.direct_response.status = 200
    route.direct_response.body.inline_string = response.text
    return route


def _add_route_metadata(message: Any, host: HostRoutes) -> None:
    """Add metadata that tells the path-matching filter which routes have their own filters, and
    whether the node is still starting.
    """
    routes = [
        {
            "path": path.path,
            "guarded": path.is_closed or path.matches_all_spellings,
            "filters": path.is_closed or bool(build_per_route_filter_configs(path)),
        }
        for path in host.paths
    ]
    if any(route["filters"] for route in routes):
        message.metadata.filter_metadata[FIND_ROUTE_FILTER].update({"routes": routes})
    if any(path.service == NO_ROUTES_SERVICE for path in host.paths):
        message.metadata.filter_metadata[FIND_ROUTE_FILTER].update({"starting": True})


def _fill_service_route(route: Any, path: PathRoute) -> None:
    """Set a route's match, cluster, path rewrite and upgrade.

    The prefix `/api` matches `/api` and `/api/…`, but not `/apix`. If it is stripped, the service
    sees `/` and `/…`. That needs a regex, since rewriting the prefix to `/` would leave `//…`.
    """
    _set_path_match(route, path)
    action = route.route
    if path.split:
        _set_traffic_split(action, path)
    else:
        action.cluster = (
            API_CLUSTER
            if path.service == WEB_UI_SERVICE
            else http_cluster_name(path.service, path.protocol, path.port)
        )
    if path.strip_prefix and path.declared_path != "/":
        any_case = "(?i)" if is_route_access_restricted(path) else ""
        prefix = prefix_regex_with_optional_slash(path.declared_path)
        action.regex_rewrite.pattern.regex = any_case + prefix
        action.regex_rewrite.substitution = "/"
    if path.websocket:
        action.upgrade_configs.add(upgrade_type="websocket")


def _set_traffic_split(action: Any, path: PathRoute) -> None:
    """Split traffic by client address, so that a client gets the same service on every node.

    Pages from one service would not work with scripts from the other.
    """
    rest = 100 - sum(percent for _, percent in path.split)
    for service, percent in ((path.service, rest), *path.split):
        cluster = action.weighted_clusters.clusters.add()
        cluster.name = http_cluster_name(service, path.protocol, path.port)
        cluster.weight.value = percent
    action.weighted_clusters.use_hash_policy.value = True
    action.hash_policy.add().connection_properties.source_ip = True


def _set_path_match(route: Any, path: PathRoute) -> None:
    if path.path == "/":
        route.match.prefix = "/"
    elif path.matches_all_spellings:
        route.match.safe_regex.regex = access_restricted_path_regex(path.path)
    else:
        route.match.path_separated_prefix = path.path


# Requests pass these filters in order, and responses in reverse. A filter that only some routes
# need is `disabled` here and enabled per route (`typed_per_filter_config`), so that it costs other
# routes nothing.

HTTP_FILTER_TYPE_PREFIX = "type.googleapis.com/envoy.extensions.filters.http."

ALLOW_FILTER = "mill.allow"
RATE_LIMIT_FILTER = "mill.rate"
AUTH_FILTER = "mill.auth"
MAX_BODY_FILTER = "mill.max_body"
STICKY_FILTER = "mill.sticky"
ERROR_PAGE_FILTER = "mill.page"
COUNT_BODY_FILTER = "mill.count_body"
CROSS_SITE_COOKIE_FILTER = "mill.sticky_cross_site"
COMPRESSION_FILTERS = {name: f"mill.compress.{name}" for name in ("gzip", "brotli")}
"""Filter names by algorithm, best last: the last wins among those that a client accepts equally."""

MIN_COMPRESS_BYTES = 1_000
"""Shorter responses fit into one packet without compression."""
COMPRESSIBLE_TYPES = (
    "text/html",
    "text/css",
    "text/plain",
    "text/xml",
    "text/csv",
    "text/markdown",
    "text/javascript",
    "application/javascript",
    "application/json",
    "application/ld+json",
    "application/manifest+json",
    "application/xml",
    "application/xhtml+xml",
    "application/rss+xml",
    "application/atom+xml",
    "application/wasm",
    "image/svg+xml",
)
"""Excludes `text/event-stream`, because each event must be sent immediately."""

_CHECK_LENGTH_LUA = r"""
function envoy_on_request(handle)
  local max_bytes = tonumber(handle:filterContext():get("bytes"))
  if tonumber(handle:headers():get("content-length") or "0") > max_bytes then
    handle:respond({[":status"] = "413", ["content-type"] = "text/plain"}, "Payload Too Large")
  end
end
"""
"""Also covers requests for an upgrade, whose bytes are not counted."""

_CROSS_SITE_COOKIE_LUA = r"""
function envoy_on_request(handle)
  if handle:headers():get("x-forwarded-proto") == "https" then
    handle:streamInfo():dynamicMetadata():set("mill.sticky", "https", true)
  end
end

function envoy_on_response(handle)
  if not handle:streamInfo():dynamicMetadata():get("mill.sticky") then return end
  local headers, prefix = handle:headers(), handle:filterContext():get("cookie") .. "="
  local cookies, changed = {}, false
  for index = 1, headers:getNumValues("set-cookie") do
    local cookie = headers:getAtIndex("set-cookie", index - 1)
    if cookie:sub(1, #prefix) == prefix then
      cookie, changed = cookie:gsub("SameSite=Lax", "SameSite=None; Secure"), true
    end
    cookies[index] = cookie
  end
  if not changed then return end
  headers:remove("set-cookie")
  for _, cookie in ipairs(cookies) do headers:add("set-cookie", cookie) end
end
"""
"""Browsers send a cookie across sites only with `SameSite=None; Secure`, and reject such a cookie
over plain HTTP. A second route for HTTPS would need no script, but would double a `rate`."""


def _typed_struct(kind: str, **config: Any) -> dict[str, Any]:
    """Build the configuration of an HTTP filter whose type xds-protos does not have."""
    return {
        "@type": "type.googleapis.com/xds.type.v3.TypedStruct",
        "type_url": f"{HTTP_FILTER_TYPE_PREFIX}{kind}",
        "value": config,
    }


def _unless_upgrade(config: dict[str, Any]) -> dict[str, Any]:
    """Wrap a filter so that requests for an upgrade skip it."""
    extensions = "type.googleapis.com/envoy.extensions."
    is_upgrade = {
        "single_predicate": {
            "input": {
                "name": "upgrade",
                "typed_config": {
                    "@type": "type.googleapis.com/"
                    "envoy.type.matcher.v3.HttpRequestHeaderMatchInput",
                    "header_name": "upgrade",
                },
            },
            "value_match": {"safe_regex": {"google_re2": {}, "regex": ".+"}},
        }
    }
    skip = {
        "action": {
            "name": "skip",
            "typed_config": {"@type": f"{extensions}filters.common.matcher.action.v3.SkipFilter"},
        }
    }
    matcher = {"matcher_list": {"matchers": [{"predicate": is_upgrade, "on_match": skip}]}}
    return {
        "@type": "type.googleapis.com/xds.type.v3.TypedStruct",
        "type_url": f"{extensions}common.matching.v3.ExtensionWithMatcher",
        "value": {
            "extension_config": {"name": "wrapped", "typed_config": config},
            "xds_matcher": matcher,
        },
    }


def _disabled_filter(name: str, kind: str, **config: Any) -> dict[str, Any]:
    return {
        "name": name,
        "disabled": True,
        "typed_config": {"@type": f"{HTTP_FILTER_TYPE_PREFIX}{kind}", **config},
    }


_COMPRESSOR_SETTINGS: dict[str, dict[str, Any]] = {"gzip": {"window_bits": 15, "memory_level": 8}}
"""Envoy's defaults save memory but compress half as well. These use 140 KB more per response."""


def _compression_filter(algorithm: str) -> dict[str, Any]:
    library = {
        "name": algorithm,
        "typed_config": {
            "@type": f"type.googleapis.com/envoy.extensions.compression.{algorithm}.compressor.v3"
            f".{algorithm.capitalize()}",
            **_COMPRESSOR_SETTINGS.get(algorithm, {}),
        },
    }
    common = {"min_content_length": MIN_COMPRESS_BYTES, "content_type": COMPRESSIBLE_TYPES}
    return _disabled_filter(
        COMPRESSION_FILTERS[algorithm],
        "compressor.v3.Compressor",
        compressor_library=library,
        choose_first=True,
        response_direction_config={  # a compressed range (206) would not match the full body
            "common_config": common,
            "uncompressible_response_codes": [206],
        },
    )


HTTP_FILTERS: list[dict[str, Any]] = [
    build_delay_filter(),
    # All later filters depend on the route that it selects.
    build_dispatch_filter(),
    PRIVATE_FILTER,
    # Blocked clients use no rate limit tokens, and password guessing is rate-limited.
    _disabled_filter(ALLOW_FILTER, "rbac.v3.RBAC"),
    _disabled_filter(RATE_LIMIT_FILTER, "local_ratelimit.v3.LocalRateLimit", stat_prefix="rate"),
    _disabled_filter(
        AUTH_FILTER, "basic_auth.v3.BasicAuth", users={"inline_string": DENY_ALL_LOGIN}
    ),
    *FORWARD_AUTH_FILTERS,
    _disabled_filter(
        MAX_BODY_FILTER,
        "lua.v3.Lua",
        default_source_code={"inline_string": _CHECK_LENGTH_LUA},
        clear_route_cache=False,
    ),
    # Envoy's limit has no per-route setting, so each route puts its own filter into this chain.
    # In Envoy 1.40.0 it would also count the messages of a websocket.
    {
        "name": COUNT_BODY_FILTER,
        "disabled": True,
        "typed_config": _unless_upgrade(_typed_struct("filter_chain.v3.FilterChainConfig")),
    },
    _disabled_filter(
        CROSS_SITE_COOKIE_FILTER,
        "lua.v3.Lua",
        default_source_code={"inline_string": _CROSS_SITE_COOKIE_LUA},
        clear_route_cache=False,
    ),
    _disabled_filter(STICKY_FILTER, "stateful_session.v3.StatefulSession"),
    _disabled_filter(ERROR_PAGE_FILTER, "custom_response.v3.CustomResponse"),
    *map(_compression_filter, COMPRESSION_FILTERS),
    # Last, because it forwards the request.
    {
        "name": "envoy.filters.http.router",
        "typed_config": {
            "@type": f"{HTTP_FILTER_TYPE_PREFIX}router.v3.Router",
            "suppress_envoy_headers": True,
            # Counters by status code cost 4 % of a request. mill's metrics use the access log.
            "dynamic_stats": False,
            "upstream_http_filters": UPSTREAM_HTTP_FILTERS,
        },
    },
]


def _overwrite_header(name: str, value: str) -> dict[str, Any]:
    return {"header": {"key": name, "value": value}, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}


def _match_status(operator: str, status: int) -> dict[str, Any]:
    comparison = {"op": operator, "value": {"default_value": status, "runtime_key": "mill.none"}}
    return {"status_code_filter": {"comparison": comparison}}


def _local_reply_mapper(status: int, text: str, *headers: dict[str, Any]) -> dict[str, Any]:
    return {
        "filter": _match_status("EQ", status),
        "body": {"inline_string": f"{text}\n"},
        "headers_to_add": [*headers, *NO_STORE_HEADERS],
    }


LOCAL_REPLY_CONFIG: dict[str, Any] = {
    "mappers": [
        *({**mapper, "headers_to_add": NO_STORE_HEADERS} for mapper in FORWARD_AUTH_REPLY_MAPPERS),
        # Envoy's default realm is the URL, so a browser would prompt again for every image.
        _local_reply_mapper(
            401,
            "Unauthorized",
            _overwrite_header("www-authenticate", 'Basic realm="Restricted", charset="UTF-8"'),
        ),
        _local_reply_mapper(403, "Forbidden"),
        _local_reply_mapper(413, "Payload Too Large"),
        _local_reply_mapper(429, "Too Many Requests"),
        {"filter": _match_status("GE", MIN_ERROR_STATUS), "headers_to_add": NO_STORE_HEADERS},
    ]
}
"""Standard HTTP texts and `no-store` for Envoy's own errors. Services' responses are unchanged."""


# -- per-route rules: access control, limits and headers -------------------------------------------

_COOKIE_SESSION_TYPE = (
    "type.googleapis.com/envoy.extensions.http.stateful_session.cookie.v3.CookieBasedSessionState"
)
_MATCH_INPUT_TYPE_PREFIX = "type.googleapis.com/envoy.type.matcher.v3."
_LOCAL_RESPONSE_POLICY_TYPE = (
    "type.googleapis.com/envoy.extensions.http.custom_response.local_response_policy.v3."
    "LocalResponsePolicy"
)
MAINTENANCE_RETRY_AFTER_S = 300
"""The Retry-After of a maintenance page, which makes search engines keep their index."""
_UNLIMITED_REQUESTS = 1_000_000_000
_MAX_TRACKED_CLIENTS = 100_000
"""The most clients with their own rate limit counter. The least recently seen is evicted."""


def build_per_route_filter_configs(path: PathRoute) -> dict[str, Any]:
    """Return the configuration of each filter that the route enables, by filter name."""
    configs = build_private_filter_configs(path)
    rules = path.rules
    if rules is None:
        return configs
    if rules.allow:
        configs[ALLOW_FILTER] = {
            "@type": f"{HTTP_FILTER_TYPE_PREFIX}rbac.v3.RBACPerRoute",
            "rbac": {
                "rules": {
                    "action": "ALLOW",
                    "policies": {
                        "allow": {
                            "permissions": [{"any": True}],
                            # The client address from a trusted proxy, otherwise the peer address.
                            "principals": [
                                {"remote_ip": to_cidr_range(network)} for network in rules.allow
                            ],
                        }
                    },
                }
            },
        }
    if rules.rate or rules.rate_total:
        configs[RATE_LIMIT_FILTER] = _rate_limit_config(
            parse_request_rate(rules.rate), parse_request_rate(rules.rate_total)
        )
    if rules.auth or path.preview_auth:
        configs[AUTH_FILTER] = {
            "@type": f"{HTTP_FILTER_TYPE_PREFIX}basic_auth.v3.BasicAuthPerRoute",
            "users": {"inline_string": "\n".join(path.users or (DENY_ALL_LOGIN,))},
        }
    # The password opens all previews, so a branch's code must not see it. Browsers also send it to
    # open paths.
    stripped_headers = ["authorization"] if path.preview_auth or path.is_preview else []
    if target := rules.forward_auth_target:
        stripped_headers += (RESERVED_IDENTITY_HEADER, *rules.auth_headers)
        configs |= build_forward_auth_filter_configs(target, rules.auth_headers)
    elif path.identity_headers is not None:
        stripped_headers += HEADERS_REMOVED_BY_CHECK
    stripped_headers += path.identity_headers or ()
    if stripped_headers:
        configs[STRIP_HEADERS_FILTER] = build_strip_headers_filter_config(stripped_headers)
    if rules.max_body_bytes:
        configs[MAX_BODY_FILTER] = _script_arguments(bytes=str(rules.max_body_bytes))
        configs[COUNT_BODY_FILTER] = _body_limit_config(rules.max_body_bytes)
    if rules.sticky:
        # The cookie holds an address and a port, so routes to different ports cannot share it.
        cookie = f"mill-{path.service}.{path.port}" if path.port else f"mill-{path.service}"
        configs[STICKY_FILTER], configs[CROSS_SITE_COOKIE_FILTER] = (
            _sticky_session_config(cookie),
            _script_arguments(cookie=cookie),
        )
    if rules.error_page:
        configs[ERROR_PAGE_FILTER] = _error_page_config(rules.error_page)
    if rules.compress:
        configs |= {
            name: {
                "@type": f"{HTTP_FILTER_TYPE_PREFIX}compressor.v3.CompressorPerRoute",
                "overrides": {"response_direction_config": {}},
            }
            for name in COMPRESSION_FILTERS.values()
        }
    return configs


def apply_route_rules(route: Any, path: PathRoute) -> None:
    """Apply the manifest's filters, header changes and timeout to an Envoy route."""
    settings = build_per_route_filter_configs(path)
    rules = path.rules
    if rules is None:
        return
    if settings:
        json_format.ParseDict({"typed_per_filter_config": settings}, route)
    _add_header_mutations(
        route.response_headers_to_add, route.response_headers_to_remove, rules.headers
    )
    for option in route.response_headers_to_add:
        if option.header.key == CACHE_CONTROL:
            option.header.value = limit_lifetime_to_successes(option.header.value)
    _add_header_mutations(
        route.request_headers_to_add, route.request_headers_to_remove, rules.request_headers
    )
    if rules.timeout_ms and route.HasField("route"):
        route.route.idle_timeout.FromMilliseconds(rules.timeout_ms)


def build_redirect_action(rules: Route, path: str) -> Any:
    """Build the Envoy RedirectAction for a route that redirects.

    If the target has a path, it replaces the prefix `path` in any encoding.
    """
    target = parse_redirect_target(rules.redirect)
    assert target is not None, "the language reads nothing else"
    code = "PERMANENT_REDIRECT" if rules.permanent else "TEMPORARY_REDIRECT"
    message = route_components_pb2.RedirectAction(response_code=code)
    message.scheme_redirect = target.scheme
    message.host_redirect = target.host + (target.port and f":{target.port}")
    if target.path:
        # Envoy skips a rewrite to an empty path, so a redirect to the root also replaces the next
        # slash.
        replacement = target.path.rstrip("/")
        message.regex_rewrite.pattern.regex = (
            prefix_regex_for_any_encoding(path)
            if replacement
            else prefix_regex_with_optional_slash(path)
        )
        message.regex_rewrite.substitution = replacement or "/"
    return message


def build_maintenance_route(text: str) -> Any:
    """Build a route that answers every request with 503 and this text."""
    return json_format.ParseDict(
        {
            "direct_response": {"status": 503, "body": {"inline_string": text}},
            "response_headers_to_add": [
                _overwrite_header("content-type", _guess_content_type(text)),
                _overwrite_header("cache-control", "no-store"),
                _overwrite_header("retry-after", str(MAINTENANCE_RETRY_AFTER_S)),
            ],
        },
        route_components_pb2.Route(),
    )


def _error_page_config(text: str) -> dict[str, Any]:
    """Configure an error page for 5xx responses that Envoy generates, not for the service's own."""
    conditions = [
        # Use TypedStruct, because xds-protos lacks one of the two input types.
        {
            "single_predicate": {
                "input": {
                    "name": name,
                    "typed_config": {
                        "@type": "type.googleapis.com/xds.type.v3.TypedStruct",
                        "type_url": _MATCH_INPUT_TYPE_PREFIX + kind,
                    },
                },
                "value_match": {"exact": value},
            }
        }
        for name, kind, value in (
            ("own", "HttpResponseLocalReplyMatchInput", "true"),
            ("status", "HttpResponseStatusCodeClassMatchInput", "5xx"),
        )
    ]
    response = {
        "@type": _LOCAL_RESPONSE_POLICY_TYPE,
        "body": {"inline_string": text},
        "response_headers_to_add": [_overwrite_header("content-type", _guess_content_type(text))],
    }
    return {
        "@type": f"{HTTP_FILTER_TYPE_PREFIX}custom_response.v3.CustomResponse",
        "custom_response_matcher": {
            "matcher_list": {
                "matchers": [
                    {
                        "predicate": {"and_matcher": {"predicate": conditions}},
                        "on_match": {"action": {"name": "page", "typed_config": response}},
                    }
                ]
            }
        },
    }


def _guess_content_type(text: str) -> str:
    return f"text/{'html' if text.lstrip().startswith('<') else 'plain'}; charset=utf-8"


def _script_arguments(**arguments: str) -> dict[str, Any]:
    return {"@type": f"{HTTP_FILTER_TYPE_PREFIX}lua.v3.LuaPerRoute", "filter_context": arguments}


def _body_limit_config(max_bytes: int) -> dict[str, Any]:
    """Build the Envoy filter configuration that limits a request body to `max_bytes`, counting
    bytes as they stream through.
    """
    limit = {
        "@type": f"{HTTP_FILTER_TYPE_PREFIX}body_size_limit.v3.BodySizeLimit",
        "max_request_bytes": str(max_bytes),
    }
    return _typed_struct(
        "filter_chain.v3.FilterChainConfigPerRoute",
        filter_chain={"filters": [{"name": "limit", "typed_config": limit}]},
    )


def _sticky_session_config(name: str) -> dict[str, Any]:
    """Configure a session cookie that pins a client to the container that answered first.

    If that container is gone, another one answers and the cookie is updated.
    """
    cookie = {"name": name, "path": "/", "attributes": [{"name": "SameSite", "value": "Lax"}]}
    return {
        "@type": f"{HTTP_FILTER_TYPE_PREFIX}stateful_session.v3.StatefulSessionPerRoute",
        "stateful_session": {
            "session_state": {
                "name": "envoy.http.stateful_session.cookie",
                "typed_config": {"@type": _COOKIE_SESSION_TYPE, "cookie": cookie},
            }
        },
    }


def _rate_limit_config(per_client: RequestRate | None, total: RequestRate | None) -> dict[str, Any]:
    """Configure the per-client and total rate limits. An IPv6 /64 counts as one client."""
    total_bucket = _token_bucket(total or RequestRate(_UNLIMITED_REQUESTS, 1_000))
    config: dict[str, Any] = {
        "@type": f"{HTTP_FILTER_TYPE_PREFIX}local_ratelimit.v3.LocalRateLimit",
        "stat_prefix": "rate",
        "token_bucket": total_bucket,
        "filter_enabled": {"default_value": {"numerator": 100}},
        "filter_enforced": {"default_value": {"numerator": 100}},
        # The time until the next token: they are refilled one by one.
        "response_headers_to_add": [
            _overwrite_header(
                "retry-after", str(max(_retry_after_s(per_client), _retry_after_s(total)))
            )
        ],
    }
    if per_client:
        config |= {
            "rate_limits": [{"actions": [{"masked_remote_address": {"v6_prefix_mask_len": 64}}]}],
            "descriptors": [
                {
                    "entries": [{"key": "masked_remote_address"}],
                    "token_bucket": _token_bucket(per_client),
                }
            ],
            "max_dynamic_descriptors": _MAX_TRACKED_CLIENTS,
        }
    return config


def _token_bucket(rate: RequestRate) -> dict[str, Any]:
    return {
        "max_tokens": rate.requests,
        "tokens_per_fill": rate.requests,
        "fill_interval": f"{rate.per_ms / 1000:g}s",
    }


def _retry_after_s(rate: RequestRate | None) -> int:
    return math.ceil(rate.per_ms / 1000 / rate.requests) if rate else 0


def to_cidr_range(network: str) -> dict[str, Any]:
    """Convert a network or a single address to Envoy's CidrRange."""
    address, _, length = network.partition("/")
    address = address.partition("%")[0]  # With an IPv6 zone, Envoy would reject all routes.
    return {"address_prefix": address, "prefix_len": int(length or (128 if ":" in address else 32))}


def _add_header_mutations(added: Any, removed: Any, fields: tuple[HeaderField, ...]) -> None:
    for field in fields:
        if not field.value:
            removed.append(field.name)
            continue
        option = added.add()
        option.header.key = field.name
        option.header.value = field.value.replace("%", "%%")  # Envoy expands % placeholders
        option.append_action = base_pb2.HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD
