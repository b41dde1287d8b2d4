"""Build Envoy's clusters (how to connect to a service) and their endpoints (where)."""

from __future__ import annotations

from typing import Any

from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.endpoint.v3 import endpoint_components_pb2, endpoint_pb2
from envoy.extensions.retry.host.previous_hosts.v3 import previous_hosts_pb2
from envoy.extensions.upstreams.http.v3 import http_protocol_options_pb2
from google.protobuf import json_format
from xds.type.v3 import typed_struct_pb2  # type: ignore[import-untyped]  # made by protoc

from reconciler.edge.envoy.process import HTTP1_FIXUP_MODULE
from reconciler.edge.routing_table import UpstreamCluster, UpstreamProtocol

PROTO_MODULES = (http_protocol_options_pb2, previous_hosts_pb2, typed_struct_pb2)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

ADS_CONFIG_SOURCE: dict[str, Any] = {
    "ads": {},
    "resource_api_version": "V3",
    "initial_fetch_timeout": "0s",
}
"""Waits indefinitely for the agent, because starting without configuration would serve 503."""

API_CLUSTER = "api:hooks"
"""The cluster for the node's own API. Service names contain no colon."""

CONNECT_TIMEOUT = "5s"
"""A busy program's accept queue may be full, and SYN is resent after 1 s and 3 s. Dead nodes are
removed from the table before then; see `tcp_udp_ports.py`.
"""
SPARED_CONNECT_TIMEOUT_S = 20
"""This timeout covers a network pause of 15 s and the next SYN retransmission. Retries cannot
replace it, because each connection timeout uses up one attempt of every waiting request.
"""

HTTP_SOCKET_MARK = 0x4D
"""The SO_MARK of upstream HTTP connections, which are closed once a node is unresponsive."""

UPSTREAM_IDLE_TIMEOUT = "1s"
"""Well below the idle timeout of app servers (gunicorn's 2 s is the shortest default, 5 s the most
common). Envoy must close first, or a request could hit a closing connection.
"""

MAX_HEADER_COUNT, MAX_HEADERS_KB = 1000, 128
"""Header limits for requests and responses. They exceed those of most programs (100 fields, 8 to 64
KB), so that the service's own limit applies.
"""

CIRCUIT_BREAKER_LIMIT = 1_000_000
"""Effectively unlimited: Envoy's defaults (1024, and 3 retries) would fail requests after a crash.
"""

CONNECTION_BUFFER_BYTES = 64 << 10
"""Envoy's buffer on each side of a connection. With the default of 1 MB, 10,000 slow clients used
12 GB, and nothing was faster.
"""

RETRY_POLICY: dict[str, Any] = {
    # Only if the request cannot have arrived. `path_matching.py` adds more for safe methods.
    "retry_on": "connect-failure,refused-stream,reset-before-request",
    "num_retries": 4,
    "retry_back_off": {"base_interval": "0.025s", "max_interval": "0.25s"},
    "host_selection_retry_max_attempts": 5,
    "retry_host_predicate": [
        {
            "name": "envoy.retry_host_predicates.previous_hosts",
            "typed_config": {
                "@type": "type.googleapis.com/"
                "envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
            },
        }
    ],
}
"""The conditions and backoff for retrying a request."""

MAX_EXTENDED_RETRIES = 100
"""Retries for a request to a service that is switching containers: about 12 s with the backoff of
`RETRY_POLICY`.
"""

_SOL_SOCKET = 1
_SO_MARK = 36

_SUBSET_NAMESPACE, _SERVING_SUBSET = "envoy.lb", {"serving": True}
"""The metadata of the endpoints that get new requests."""

_CLUSTER_DEFAULTS: dict[str, Any] = {
    "type": "EDS",
    "eds_cluster_config": {"eds_config": ADS_CONFIG_SOURCE},
    "connect_timeout": CONNECT_TIMEOUT,
    "lb_policy": "LEAST_REQUEST",
    # Draining endpoints count towards `max_ejection_percent`, so every serving one may be ejected.
    # Envoy then uses all endpoints (panic mode), and the subset excludes the draining ones.
    "lb_subset_config": {
        "fallback_policy": "DEFAULT_SUBSET",
        "default_subset": _SERVING_SUBSET,
        "subset_selectors": [{"keys": ["unused"]}],  # without a selector, subsets are off
    },
    "common_lb_config": {
        "healthy_panic_threshold": {"value": 1},
        # Envoy may batch health-only changes for a second, according to its documentation. That was
        # never seen to delay a drain, but nothing should depend on it.
        "update_merge_window": "0s",
    },
    "circuit_breakers": {
        "thresholds": [
            {
                "max_connections": CIRCUIT_BREAKER_LIMIT,
                "max_pending_requests": CIRCUIT_BREAKER_LIMIT,
                "max_requests": CIRCUIT_BREAKER_LIMIT,
                # All requests to a service that is being recreated are retried at once.
                "max_retries": CIRCUIT_BREAKER_LIMIT,
            }
        ]
    },
    # A dead endpoint refuses fastest and so looks least loaded. One connection failure or reset
    # ejects it briefly. Responses never do, since probes decide health. Up to two thirds of the
    # endpoints may be ejected, but never a service's only one.
    "outlier_detection": {
        "split_external_local_origin_errors": True,
        "consecutive_local_origin_failure": 1,
        "enforcing_consecutive_local_origin_failure": 100,
        "enforcing_consecutive_5xx": 0,
        "enforcing_consecutive_gateway_failure": 0,
        "enforcing_success_rate": 0,
        "enforcing_local_origin_success_rate": 0,
        # Every cluster has this timer, even when idle. An ejection lasts until its next run.
        "interval": "2s",
        "base_ejection_time": "2s",
        "max_ejection_time": "4s",
        "max_ejection_percent": 67,
    },
    # No TCP_USER_TIMEOUT: it treats a peer that does not read as dead (tcp(7)).
    "upstream_connection_options": {
        "tcp_keepalive": {"keepalive_probes": 6, "keepalive_time": 10, "keepalive_interval": 5}
    },
}

_MARKED_BIND_CONFIG: dict[str, Any] = {
    "socket_options": [
        {
            "description": "SO_MARK",
            "level": _SOL_SOCKET,
            "name": _SO_MARK,
            "int_value": HTTP_SOCKET_MARK,
            "state": "STATE_PREBIND",
        }
    ]
}

_HTTP1_FIXUP_CONFIG: dict[str, Any] = {
    "transport_socket": {
        "name": "mill.answers",
        "typed_config": {
            # xds-protos does not have the type itself.
            "@type": "type.googleapis.com/xds.type.v3.TypedStruct",
            "type_url": "type.googleapis.com/envoy.extensions.transport_sockets.dynamic_modules"
            ".v3.DynamicModuleTransportSocket",
            "value": {
                "transport_socket_name": "answers",
                "dynamic_module_config": {
                    "module": {"local": {"filename": str(HTTP1_FIXUP_MODULE)}},
                    "do_not_close": True,
                },
            },
        },
    }
}

_PROTOCOL_OPTIONS: dict[UpstreamProtocol, dict[str, Any]] = {
    # Old frameworks send Content-Length with chunked encoding; browsers and proxies accept it.
    "http": {"http_protocol_options": {"allow_chunked_length": True}},
    "h2c": {"http2_protocol_options": {"max_concurrent_streams": 1000}},
}


def _http_protocol_options(**options: Any) -> dict[str, Any]:
    """Build a cluster's `typed_extension_protocol_options`, including the retry policy."""
    name = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
    return {name: {"@type": f"type.googleapis.com/{name}", "retry_policy": RETRY_POLICY, **options}}


def _http_template(protocol: UpstreamProtocol, **options: int) -> Any:
    return json_format.ParseDict(
        {
            **_CLUSTER_DEFAULTS,
            **(_HTTP1_FIXUP_CONFIG if protocol == "http" else {}),
            "upstream_bind_config": _MARKED_BIND_CONFIG,
            "per_connection_buffer_limit_bytes": CONNECTION_BUFFER_BYTES,
            "typed_extension_protocol_options": _http_protocol_options(
                explicit_http_config=_PROTOCOL_OPTIONS[protocol],
                common_http_protocol_options={
                    "idle_timeout": UPSTREAM_IDLE_TIMEOUT,
                    "max_headers_count": MAX_HEADER_COUNT,
                    "max_response_headers_kb": MAX_HEADERS_KB,
                    **options,
                },
            ),
        },
        cluster_pb2.Cluster(),
    )


_TCP_CLUSTER_TEMPLATE = json_format.ParseDict(_CLUSTER_DEFAULTS, cluster_pb2.Cluster())
_HTTP_TEMPLATES = {protocol: _http_template(protocol) for protocol in _PROTOCOL_OPTIONS}


def http_cluster_name(service: str, protocol: UpstreamProtocol, port: int = 0) -> str:
    """Return the name of the Envoy cluster for a service's HTTP routes that use this protocol and
    container port.
    """
    return f"{service}/{protocol}/{port}" if port else f"{service}/{protocol}"


def build_tcp_cluster(service: str) -> Any:
    """Build the cluster for a service's virtual address. Its endpoints come from EDS."""
    return _copy_with_name(_TCP_CLUSTER_TEMPLATE, service)


def build_http_cluster(
    service: str, protocol: UpstreamProtocol, port: int = 0, *, keep_alive: bool = True
) -> Any:
    """Build the Envoy cluster for a service's HTTP routes that use this protocol and container
    port.
    """
    template = _HTTP_TEMPLATES[protocol]
    if not keep_alive:
        template = _http_template(protocol, max_requests_per_connection=1)
    return _copy_with_name(template, http_cluster_name(service, protocol, port))


def build_node_api_cluster(path: str) -> Any:
    """Build the cluster for the node's own API, on a Unix socket.

    It receives only webhooks, and requests for the web UI's host if one is configured.
    """
    return json_format.ParseDict(
        {
            "name": API_CLUSTER,
            "type": "STATIC",
            "connect_timeout": "5s",
            "typed_extension_protocol_options": _http_protocol_options(
                explicit_http_config={"http_protocol_options": {}}
            ),
            "load_assignment": {
                "cluster_name": API_CLUSTER,
                "endpoints": [
                    {"lb_endpoints": [{"endpoint": {"address": {"pipe": {"path": path}}}}]}
                ],
            },
        },
        cluster_pb2.Cluster(),
    )


def _copy_with_name(template: Any, name: str) -> Any:
    message = cluster_pb2.Cluster()
    message.CopyFrom(template)
    message.name = name
    return message


PLACEHOLDER_SOCKET, PLACEHOLDER_ALLOC = "nobody.sock", "none"
"""A Unix socket that never exists, and its name in the access log. It is the endpoint while a
service has no container: Envoy returns 503 at once without endpoints, but retries if a connection
fails.
"""

_SERVING_ENDPOINT = json_format.ParseDict(
    {
        "health_status": "HEALTHY",
        "metadata": {"filter_metadata": {_SUBSET_NAMESPACE: _SERVING_SUBSET}},
    },
    endpoint_components_pb2.LbEndpoint(),
)
_DRAINING_ENDPOINT = json_format.ParseDict(
    {
        "health_status": "DRAINING",
        "metadata": {"filter_metadata": {_SUBSET_NAMESPACE: {"serving": False}}},
    },
    endpoint_components_pb2.LbEndpoint(),
)


def build_cluster_load_assignment(upstream: UpstreamCluster, name: str, port: int = 0) -> Any:
    """Build the endpoint list (ClusterLoadAssignment) of the Envoy cluster `name`, with both
    serving and draining endpoints.

    If `port` is given, it replaces the endpoints' own.
    """
    message = endpoint_pb2.ClusterLoadAssignment(cluster_name=name)
    locality = message.endpoints.add()
    locality.load_balancing_weight.value = 1
    for endpoint in upstream.endpoints:
        host = locality.lb_endpoints.add()
        host.CopyFrom(_DRAINING_ENDPOINT if endpoint.draining else _SERVING_ENDPOINT)
        host.endpoint.hostname = endpoint.alloc
        address = host.endpoint.address.socket_address
        address.address, address.port_value = endpoint.ip, port or endpoint.port
    if upstream.held and all(endpoint.draining for endpoint in upstream.endpoints):
        placeholder = locality.lb_endpoints.add()
        placeholder.CopyFrom(_SERVING_ENDPOINT)
        placeholder.endpoint.hostname = PLACEHOLDER_ALLOC
        placeholder.endpoint.address.pipe.path = PLACEHOLDER_SOCKET
    return message
