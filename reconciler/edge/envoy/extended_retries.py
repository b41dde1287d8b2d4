"""Let requests wait while a deploy switches containers, without resending those that it drops.

A request waits by being retried. Envoy has one retry limit for all causes, so a GET that a
container drops would also be sent a hundred times. Two filters that run before each attempt count
the attempts that reached a container, and end the request. They run only on such routes.
"""

from __future__ import annotations

from typing import Any

from envoy.config.route.v3 import route_components_pb2
from envoy.extensions.filters.http.header_mutation.v3 import header_mutation_pb2
from envoy.extensions.filters.http.lua.v3 import lua_pb2
from envoy.extensions.filters.http.upstream_codec.v3 import upstream_codec_pb2
from google.protobuf import json_format

from reconciler.edge.envoy.upstreams import MAX_EXTENDED_RETRIES

PROTO_MODULES = (header_mutation_pb2, lua_pb2, upstream_codec_pb2)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

MAX_DELIVERIES = 3
"""One more than at other times: a process that is exiting may still accept the first retry."""

_SENT_BYTES_FILTER = "mill.sent_bytes"
_DELIVERY_LIMIT_FILTER = "mill.delivery_limit"
_SENT_BYTES_HEADER = "x-mill-sent-bytes"
"""Passes the bytes that all earlier attempts sent to the script, which cannot read the counter."""
_FILTER_TYPE_PREFIX = "type.googleapis.com/envoy.extensions.filters.http."

_DELIVERY_LIMIT_SCRIPT = f"""
function envoy_on_request(handle)
  local sent = tonumber(handle:headers():get("{_SENT_BYTES_HEADER}")) or 0
  handle:headers():remove("{_SENT_BYTES_HEADER}")
  if sent == 0 then return end
  local metadata = handle:streamInfo():dynamicMetadata()
  local before = metadata:get("{_DELIVERY_LIMIT_FILTER}") or {{sent = 0, deliveries = 0}}
  if sent == before.sent then return end
  if before.deliveries + 1 >= {MAX_DELIVERIES} then
    return handle:respond(
      {{[":status"] = "503", ["content-type"] = "text/plain"}},
      "the service closed the connection without a response\\n")
  end
  metadata:set("{_DELIVERY_LIMIT_FILTER}", "sent", sent)
  metadata:set("{_DELIVERY_LIMIT_FILTER}", "deliveries", before.deliveries + 1)
end
"""

UPSTREAM_HTTP_FILTERS: list[dict[str, Any]] = [
    {
        "name": _SENT_BYTES_FILTER,
        "disabled": True,
        "typed_config": {
            "@type": f"{_FILTER_TYPE_PREFIX}header_mutation.v3.HeaderMutation",
            "mutations": {
                "request_mutations": [
                    {
                        "append": {
                            "header": {
                                "key": _SENT_BYTES_HEADER,
                                "value": "%UPSTREAM_HEADER_BYTES_SENT%",
                            },
                            "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
                        }
                    }
                ]
            },
        },
    },
    {
        "name": _DELIVERY_LIMIT_FILTER,
        "disabled": True,
        "typed_config": {
            "@type": f"{_FILTER_TYPE_PREFIX}lua.v3.Lua",
            "default_source_code": {"inline_string": _DELIVERY_LIMIT_SCRIPT},
        },
    },
    {
        "name": "envoy.filters.http.upstream_codec",
        "typed_config": {"@type": f"{_FILTER_TYPE_PREFIX}upstream_codec.v3.UpstreamCodec"},
    },
]
"""The router's filters for each attempt. The last one sends the request."""

_ENABLE_FILTER = {
    "@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig",
    "config": {},
}

EXTENDED_RETRIES_ROUTE = json_format.ParseDict(
    {
        # Envoy strips the header. A route's retry policy would not work, because the cluster's
        # takes precedence.
        "request_headers_to_add": [
            {
                "header": {"key": "x-envoy-max-retries", "value": str(MAX_EXTENDED_RETRIES)},
                "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
            }
        ],
        "typed_per_filter_config": dict.fromkeys(
            (_SENT_BYTES_FILTER, _DELIVERY_LIMIT_FILTER), _ENABLE_FILTER
        ),
    },
    route_components_pb2.Route(),
)
"""The settings to merge into a route whose service is switching containers."""
