"""Build the HTTP filter that lets requests with a plain path skip the path-matching script.

It is Envoy's composite filter, which runs one of these for each request:

- a plain path and a safe method: a header mutation that allows a retry;
- a plain path and another method: none;
- anything else: the script in `path_matching.py`.

The choice depends on no route, so the listeners do not change when an access rule is added. The
filter costs a tenth of a request's processor time, so a route may have a shortcut that disables it
for the most common requests.
"""

from __future__ import annotations

from typing import Any

from envoy.config.route.v3 import route_components_pb2
from envoy.extensions.common.matching.v3 import extension_matcher_pb2
from envoy.extensions.filters.common.matcher.action.v3 import skip_action_pb2
from envoy.extensions.filters.http.composite.v3 import composite_pb2
from envoy.extensions.filters.http.fault.v3 import fault_pb2
from envoy.extensions.filters.http.header_mutation.v3 import header_mutation_pb2
from envoy.extensions.filters.http.lua.v3 import lua_pb2
from envoy.type.matcher.v3 import http_inputs_pb2
from google.protobuf import json_format

from reconciler.edge.envoy.path_matching import (
    AMBIGUOUS_PATH_PARTS,
    FIND_ROUTE_LUA,
    HEALTH_PATH,
    PLAIN_TARGET_PATTERN,
    SAFE_METHOD_RETRY_HEADERS,
    SAFE_METHODS,
)

PROTO_MODULES = (
    composite_pb2,
    extension_matcher_pb2,
    fault_pb2,
    header_mutation_pb2,
    http_inputs_pb2,
    lua_pb2,
    skip_action_pb2,
)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

FIND_ROUTE_FILTER = "envoy.filters.http.lua"
"""The filter's name, which is also the key of the script's virtual host metadata. Connections from
before an upgrade keep their filters, and look for the metadata under this name.
"""

_TYPE_PREFIX = "type.googleapis.com/envoy."
_FILTER_TYPE_PREFIX = _TYPE_PREFIX + "extensions.filters.http."
_SKIP_TYPE = _TYPE_PREFIX + "extensions.filters.common.matcher.action.v3.SkipFilter"
_SKIP = {"action": {"name": "skip", "typed_config": {"@type": _SKIP_TYPE}}}

DELAY_FILTER = "mill.delay_health_check"
DELAY_CONFIG = {
    "@type": f"{_FILTER_TYPE_PREFIX}fault.v3.HTTPFault",
    "delay": {"fixed_delay": "0.001s", "percentage": {"numerator": 100}},
    "disable_downstream_cluster_stats": True,  # a request header would name new counters
}
"""If Envoy responds while it is still parsing a request, it leaves the close to the client for the
whole `delayed_close_timeout`. But some load balancers' health checks wait for the close themselves.
"""

_RETRY_HEADERS = [
    {"header": {"key": name, "value": value}, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}
    for name, value in SAFE_METHOD_RETRY_HEADERS.items()
]

_SHORTCUT_TEMPLATE = json_format.ParseDict(
    {
        # No regular expression, because Envoy would compile one for each route. These also reject
        # some plain targets, by their query, which then take the original route.
        "match": {
            "headers": [
                {"name": ":method", "string_match": {"exact": "GET"}},
                *(
                    {"name": ":path", "string_match": {"contains": part}, "invert_match": True}
                    for part in AMBIGUOUS_PATH_PARTS
                ),
            ]
        },
        "request_headers_to_add": _RETRY_HEADERS,
        "typed_per_filter_config": {
            name: {"@type": f"{_TYPE_PREFIX}config.route.v3.FilterConfig", "disabled": True}
            for name in (DELAY_FILTER, FIND_ROUTE_FILTER)
        },
    },
    route_components_pb2.Route(),
)

MAX_HOSTS_WITH_SHORTCUTS = 100
"""Envoy rebuilds all routes when a host is added, and shortcuts double their number."""


def build_shortcut_route(route: Any) -> Any:
    """Build a copy of `route` that takes GET requests with a plain path past the dispatch filter.

    It must directly precede `route`, so that it takes no request from another route.
    """
    shortcut = route_components_pb2.Route()
    shortcut.CopyFrom(_SHORTCUT_TEMPLATE)
    shortcut.MergeFrom(route)
    return shortcut


def build_delay_filter() -> dict[str, Any]:
    """Build the filter that delays requests for the health path by a millisecond."""
    is_health_path = {"name": ":path", "string_match": {"prefix": HEALTH_PATH}}
    return {"name": DELAY_FILTER, "typed_config": {**DELAY_CONFIG, "headers": [is_health_path]}}


def build_dispatch_filter() -> dict[str, Any]:
    """Build the filter that runs the path-matching script unless the path is plain."""
    safe = _run_filter(
        "header_mutation.v3.HeaderMutation",
        mutations={"request_mutations": [{"append": header} for header in _RETRY_HEADERS]},
    )
    by_method = {
        "matcher_tree": {
            "input": _header_input(":method"),
            "exact_match_map": {"map": dict.fromkeys(SAFE_METHODS, safe)},
        },
        "on_no_match": _SKIP,
    }
    is_plain = {
        "single_predicate": {
            "input": _header_input(":path"),
            "value_match": {"safe_regex": {"google_re2": {}, "regex": PLAIN_TARGET_PATTERN}},
        }
    }
    script = _run_filter(
        "lua.v3.Lua", default_source_code={"inline_string": FIND_ROUTE_LUA}, clear_route_cache=False
    )
    return {
        "name": FIND_ROUTE_FILTER,
        "typed_config": {
            "@type": f"{_TYPE_PREFIX}extensions.common.matching.v3.ExtensionWithMatcher",
            "extension_config": {
                "name": "composite",
                "typed_config": {"@type": f"{_FILTER_TYPE_PREFIX}composite.v3.Composite"},
            },
            "xds_matcher": {
                "matcher_list": {
                    "matchers": [{"predicate": is_plain, "on_match": {"matcher": by_method}}]
                },
                # The default, so that a path that the pattern cannot read is checked too.
                "on_no_match": script,
            },
        },
    }


def _header_input(name: str) -> dict[str, Any]:
    kind = f"{_TYPE_PREFIX}type.matcher.v3.HttpRequestHeaderMatchInput"
    return {"name": name, "typed_config": {"@type": kind, "header_name": name}}


def _run_filter(kind: str, **config: Any) -> dict[str, Any]:
    """Build the matcher action that runs a filter of this type."""
    name = kind.partition(".")[0]
    action = {
        "@type": f"{_FILTER_TYPE_PREFIX}composite.v3.ExecuteFilterAction",
        "typed_config": {
            "name": name,
            "typed_config": {"@type": _FILTER_TYPE_PREFIX + kind, **config},
        },
    }
    return {"action": {"name": name, "typed_config": action}}
