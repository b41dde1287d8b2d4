"""Build Envoy's listeners: the node's HTTP(S) ingress and the services' virtual addresses."""

from __future__ import annotations

import hashlib
import ipaddress
import socket
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import msgspec
from envoy.config.core.v3 import base_pb2, extension_pb2
from envoy.config.listener.v3 import listener_components_pb2, listener_pb2
from envoy.extensions.filters.listener.tls_inspector.v3 import tls_inspector_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import http_connection_manager_pb2
from envoy.extensions.filters.network.tcp_proxy.v3 import tcp_proxy_pb2
from envoy.extensions.http.early_header_mutation.header_mutation.v3 import (
    header_mutation_pb2 as early_pb2,
)
from envoy.extensions.matching.common_inputs.network.v3 import network_inputs_pb2
from envoy.extensions.transport_sockets.quic.v3 import quic_transport_pb2
from envoy.extensions.transport_sockets.tls.v3 import secret_pb2, tls_pb2
from google.protobuf import json_format, wrappers_pb2

# made by protoc
from xds.type.matcher.v3 import domain_pb2, ip_pb2, matcher_pb2  # type: ignore[import-untyped]

from reconciler.edge.certificate_filter_chains import (
    MAX_DEDICATED_CHAINS,
    CertificateGroup,
    ChainAssignments,
)
from reconciler.edge.envoy import prompt_close
from reconciler.edge.envoy.access_log import ACCESS_LOG, ACCESS_LOG_OPTIONS
from reconciler.edge.envoy.cache_headers import TRUSTED_PROXY_CACHE_FILTERS
from reconciler.edge.envoy.lua_sharing import share_lua_interpreters
from reconciler.edge.envoy.proxy_protocol import PROXY_PROTOCOL_FILTERS, match_proxy_header
from reconciler.edge.envoy.routes import (
    ALT_SVC_METADATA,
    CLAIMED_SCHEME_HEADER,
    HTTP_FILTERS,
    INGRESS_ROUTE_CONFIG,
    LOCAL_REPLY_CONFIG,
    MISSING_HOST_PLACEHOLDER,
    VISITOR_SCHEME_HEADER,
    to_cidr_range,
)
from reconciler.edge.envoy.upstreams import (
    ADS_CONFIG_SOURCE,
    CONNECTION_BUFFER_BYTES,
    MAX_EXTENDED_RETRIES,
    MAX_HEADER_COUNT,
    MAX_HEADERS_KB,
)
from reconciler.edge.listening_sockets import PortKey
from reconciler.edge.routing_table import VirtualAddress
from reconciler.ledger.certificate_cache import CertificateWithHosts

PROTO_MODULES = (
    early_pb2,
    http_connection_manager_pb2,
    quic_transport_pb2,
    tcp_proxy_pb2,
    tls_pb2,
    tls_inspector_pb2,
)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

DEFAULT_CERTIFICATE = "default"
"""The secret that the HTTPS listener serves if no other certificate matches."""

_EXTENSIONS_TYPE_PREFIX = "type.googleapis.com/envoy.extensions."
_FILTERS_TYPE_PREFIX = _EXTENSIONS_TYPE_PREFIX + "filters."
_TRANSPORT_TYPE_PREFIX = _EXTENSIONS_TYPE_PREFIX + "transport_sockets."


class IngressConfig(msgspec.Struct, frozen=True):
    """The address and ports on which a node accepts external traffic. Port 0 disables a listener.

    `netns_path`: the network namespace to listen in, if not Envoy's own. `trusted_proxies`:
    networks whose forwarding headers are trusted. `raw_ports_address`: the address for raw ports,
    if different. `access_log_enabled`: Envoy has a pipe for its access log.
    `proxy_protocol_from`: networks whose PROXY header is accepted. `public_client_address`: the
    source address of connections to containers for the public clients of raw ports.
    """

    address: str
    http_port: int
    https_port: int = 0
    netns_path: str = ""
    trusted_proxies: tuple[str, ...] = ()
    raw_ports_address: str = ""
    access_log_enabled: bool = False
    proxy_protocol_from: tuple[str, ...] = ()
    public_client_address: str = ""

    @property
    def ports_by_listener(self) -> dict[str, PortKey]:
        return {
            "http": ("tcp", self.http_port),
            "https": ("tcp", self.https_port),
            HTTP3_LISTENER: ("udp", self.https_port),
        }

    def has_proxy_protocol(self, listener: str) -> bool:
        return bool(self.proxy_protocol_from) and listener != HTTP3_LISTENER

    def list_chain_names(self, listener: str) -> list[str]:
        """Return a listener's filter chain name for each kind of peer, direct clients first."""
        names = [listener]
        if self.trusted_proxies:
            names.append(listener + TRUSTED_PROXY_SUFFIX)
        if self.has_proxy_protocol(listener):
            names.append(listener + CONVEYED_CLIENT_SUFFIX)
        return names

    def socket_address(self, port: int, address: str = "") -> dict[str, Any]:
        """Return Envoy's SocketAddress for a port of this ingress."""
        socket_address: dict[str, Any] = {"address": address or self.address, "port_value": port}
        if self.netns_path:
            socket_address["network_namespace_filepath"] = self.netns_path
        return socket_address


HTTP3_LISTENER = "http3"
"""The name of the HTTP/3 listener."""

IPV6_SUFFIX = "/ipv6"
"""The name suffix of a listener's copy on IPv6 (`ipv6_listeners.py`)."""


def build_http_listener(ingress: IngressConfig) -> Any:
    """Build the ingress listener for plain HTTP."""
    inline = partial(
        build_http_connection_manager_filter, access_log_enabled=ingress.access_log_enabled
    )
    listener = _build_listener(
        "http",
        ingress.socket_address(ingress.http_port),
        _filter_chains("http", ingress, inline),
        exclusive=bool(ingress.netns_path),
    )
    share_lua_interpreters(listener)
    listener.filter_chain_matcher.CopyFrom(build_filter_chain_matcher("http", ingress, ()))
    if ingress.proxy_protocol_from:
        listener.listener_filters.extend(PROXY_PROTOCOL_FILTERS)
        # A direct client may connect long before its first request.
        listener.continue_on_listener_filters_timeout = True
    prompt_close.add_listener_filter(listener)
    prompt_close.add_network_filters(listener)
    return listener


def build_https_listener(
    ingress: IngressConfig, default_secret: str, hosts: ChainAssignments
) -> bytes:
    """Build the serialized HTTPS listener, which picks a certificate by SNI or uses
    `default_secret`.
    """
    listener = _build_listener(
        "https", ingress.socket_address(ingress.https_port), [], exclusive=bool(ingress.netns_path)
    )
    if ingress.proxy_protocol_from:
        listener.listener_filters.extend(PROXY_PROTOCOL_FILTERS)
    listener.listener_filters.add().CopyFrom(_TLS_INSPECTOR)
    prompt_close.add_listener_filter(listener)
    return _serialize_with_chains(listener, ingress, default_secret, hosts)


def build_http3_listener(
    ingress: IngressConfig, default_secret: str, hosts: ChainAssignments
) -> bytes:
    """Build the serialized HTTP/3 listener, on the UDP port with the HTTPS port's number."""
    listener = json_format.ParseDict(
        {
            "name": HTTP3_LISTENER,
            "address": {
                "socket_address": {**ingress.socket_address(ingress.https_port), "protocol": "UDP"}
            },
            "udp_listener_config": {
                "quic_options": {},
                "downstream_socket_config": {"prefer_gro": True},
            },
        },
        listener_pb2.Listener(),
    )
    return _serialize_with_chains(listener, ingress, default_secret, hosts)


def _serialize_with_chains(
    listener: Any, ingress: IngressConfig, default_secret: str, hosts: ChainAssignments
) -> bytes:
    """Serialize a listener with its TLS filter chains.

    Concatenated protobuf messages are merged.
    """
    name = listener.name
    listener.filter_chain_matcher.CopyFrom(build_filter_chain_matcher(name, ingress, hosts))
    serialized = listener.SerializeToString(deterministic=True)
    return b"".join(
        (
            serialized,
            _serialize_tls_chains(name, ingress, (default_secret, *CERTIFICATE_SLOTS), ()),
            *(_serialize_tls_chains(name, ingress, *assignment) for assignment in hosts),
        )
    )


@lru_cache(4 * MAX_DEDICATED_CHAINS)
def _serialize_tls_chains(
    name: str, ingress: IngressConfig, certificates: tuple[str, ...], hosts: tuple[str, ...]
) -> bytes:
    """Serialize the TLS filter chains that serve `certificates`, as a partial Envoy Listener
    message.

    With empty `hosts`, these are the default chains.
    """
    transport = json_format.ParseDict(
        (_quic_transport_socket if name == HTTP3_LISTENER else _tls_transport_socket)(certificates),
        base_pb2.TransportSocket(),
    )
    listener = listener_pb2.Listener()
    for template in _chain_templates(name, ingress):
        chain = listener.filter_chains.add()
        chain.CopyFrom(template)
        if hosts:
            chain.name = certificate_filter_chain_name(template.name, certificates)
        chain.transport_socket.CopyFrom(transport)
    serialized: bytes = listener.SerializeToString(deterministic=True)
    return serialized


@lru_cache(4)
def _chain_templates(name: str, ingress: IngressConfig) -> Any:
    """Build a listener's filter chains without TLS settings, as templates to copy for each
    certificate.

    For HTTP/3, Envoy requires inline filters, not ECDS.
    """
    build_filter = (
        build_http_connection_manager_filter
        if name == HTTP3_LISTENER
        else build_dynamic_filter_config_reference
    )
    make_filter = partial(build_filter, access_log_enabled=ingress.access_log_enabled)
    listener = json_format.ParseDict(
        {"filter_chains": _filter_chains(name, ingress, make_filter)}, listener_pb2.Listener()
    )
    share_lua_interpreters(listener)
    if name != HTTP3_LISTENER:
        prompt_close.add_network_filters(listener)
    return listener.filter_chains


def virtual_ip_listener_name(address: VirtualAddress) -> str:
    """Return the listener name for a virtual address.

    It contains the address, so a service that changes its port gets a new listener and nothing is
    bound twice.
    """
    return f"vip/{address.ip}:{address.port}"


def build_virtual_ip_listener(address: VirtualAddress, *, exclusive: bool) -> Any:
    """Build the listener for a service's virtual address."""
    socket_address = {"address": address.ip, "port_value": address.port}
    return build_tcp_proxy_listener(
        virtual_ip_listener_name(address), socket_address, address.service, exclusive=exclusive
    )


def build_tcp_proxy_listener(
    name: str, address: dict[str, Any], cluster_name: str, *, exclusive: bool
) -> Any:
    """Build a listener that proxies TCP connections to the cluster `cluster_name`.

    There is no idle timeout, since database connections may idle for hours; keepalive detects dead
    ones.
    """
    proxy = {
        "@type": _FILTERS_TYPE_PREFIX + "network.tcp_proxy.v3.TcpProxy",
        "stat_prefix": name.partition("/")[0],
        "cluster": cluster_name,
        "max_connect_attempts": MAX_EXTENDED_RETRIES,
        "backoff_options": {"base_interval": "0.025s", "max_interval": "0.25s"},
        "idle_timeout": "0s",
    }
    return _build_listener(
        name, address, [{"filters": [{"name": "tcp", "typed_config": proxy}]}], exclusive=exclusive
    )


def build_tls_secret(name: str, chain_pem: bytes, key_pem: bytes) -> Any:
    """Build the Envoy Secret for a certificate chain and its private key."""
    message = secret_pb2.Secret(name=name)
    message.tls_certificate.certificate_chain.inline_bytes = chain_pem
    message.tls_certificate.private_key.inline_bytes = key_pem
    return message


def _tls_transport_socket(certificates: tuple[str, ...]) -> dict[str, Any]:
    """Build a filter chain's TLS transport socket with the named secrets."""
    return {
        "name": "tls",
        "typed_config": {
            "@type": f"{_TRANSPORT_TYPE_PREFIX}tls.v3.DownstreamTlsContext",
            "common_tls_context": {
                "alpn_protocols": ["h2", "http/1.1"],
                "tls_params": {"tls_minimum_protocol_version": "TLSv1_2"},
                "tls_certificate_sds_secret_configs": [
                    {"name": name, "sds_config": ADS_CONFIG_SOURCE} for name in certificates
                ],
            },
        },
    }


def _quic_transport_socket(certificates: tuple[str, ...]) -> dict[str, Any]:
    return {
        "name": "envoy.transport_sockets.quic",
        "typed_config": {
            "@type": f"{_TRANSPORT_TYPE_PREFIX}quic.v3.QuicDownstreamTransport",
            # Early data could be replayed (RFC 8470).
            "enable_early_data": False,
            "downstream_tls_context": {
                "common_tls_context": {
                    "tls_certificate_sds_secret_configs": [
                        {"name": name, "sds_config": ADS_CONFIG_SOURCE} for name in certificates
                    ]
                }
            },
        },
    }


_TLS_INSPECTOR = json_format.ParseDict(
    {
        "name": "envoy.filters.listener.tls_inspector",
        "typed_config": {"@type": _FILTERS_TYPE_PREFIX + "listener.tls_inspector.v3.TlsInspector"},
    },
    listener_components_pb2.ListenerFilter(),
)
"""The listener filter that reads the SNI name before a filter chain is chosen."""

_KEEPALIVE_OPTIONS = [
    {"level": level, "name": name, "int_value": value, "state": "STATE_LISTENING"}
    for level, name, value in (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 15),
        (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 4),
    )
]
"""Inherited by accepted connections, so that a dead client is detected after two minutes."""


def _filter_chains(
    name: str, ingress: IngressConfig, make_filter: Callable[[str], dict[str, Any]]
) -> list[dict[str, Any]]:
    """Build one filter chain for each kind of peer."""
    chains: list[dict[str, Any]] = [
        {"name": chain, "filters": [make_filter(chain)]} for chain in ingress.list_chain_names(name)
    ]
    if name == "https":
        alt_svc = f'h3=":{ingress.https_port}"; ma=3600'  # RFC 7838
        chains[0]["metadata"] = {"filter_metadata": {ALT_SVC_METADATA: {"value": alt_svc}}}
    return chains


def _build_listener(
    name: str, address: dict[str, Any], chains: list[dict[str, Any]], *, exclusive: bool
) -> Any:
    """Build a TCP listener. With `exclusive`, no other process can share its port.

    By default a second Envoy can silently bind the same port and take half of the connections. But
    0.0.0.0:80 and VIP:80 in one namespace can only be bound as shared ports.
    """
    fields: dict[str, Any] = {
        "name": name,
        "address": {"socket_address": address},
        "enable_reuse_port": not exclusive,
        "filter_chains": chains,
        "per_connection_buffer_limit_bytes": CONNECTION_BUFFER_BYTES,
        "tcp_backlog_size": 4096,
        "socket_options": _KEEPALIVE_OPTIONS,
    }
    if exclusive:
        # Workers share one accept queue, so the first to wake would take most connections, and a
        # load balancer in front opens only a few.
        fields["connection_balance_config"] = {"exact_balance": {}}
    return json_format.ParseDict(fields, listener_pb2.Listener())


# The HTTP connection manager: how requests are parsed, and which filters they pass.
#
# TLS listeners have a filter chain for every certificate or small group. Each chain only refers to
# the manager by name, and Envoy fetches it separately (ECDS). Inlined, it made up 98 % of the
# listener, which Envoy reprocesses whenever a host is added.

TRUSTED_PROXY_SUFFIX = "-behind"
"""The name suffix of filter chains for connections from trusted proxies."""
CONVEYED_CLIENT_SUFFIX = "-conveyed"
"""The name suffix of filter chains for other clients, if a PROXY header conveys their address."""

REQUEST_IDLE_TIMEOUT, CONNECTION_IDLE_TIMEOUT = "3600s", "960s"
"""Idle timeouts for a request without traffic (a slow report, a quiet stream) and for a connection
without requests. The latter exceeds that of load balancers (Google 600 s, Cloudflare 900 s), which
could otherwise send a request into a closing connection. TCP keepalive detects dead peers sooner.
"""

DELAYED_CLOSE_TIMEOUT = "30s"
"""How long a closing connection may stall before Envoy discards its unsent data. With the default
of 1 s, slow clients lose the end of a download. `prompt_close.c` keeps this timeout from delaying
the close of other connections.
"""

UPGRADE_PROTOCOLS = ("websocket", "tcp", "tailscale-control-protocol", "spdy/3.1")
"""Protocols that a connection may upgrade to on any route. A service can still decline."""

_IGNORED_UPGRADE_PATTERN = "(?i)[^stw].*|s[^p].*|t[^ac].*|w[^e].*"
"""Matches upgrades that start unlike any supported one; they are ignored (RFC 9110, 7.8). Java's
HttpClient asks for TLS/1.2 in every request, which Envoy would reject with 403.
"""

_EARLY_MUTATION_TYPE = (
    _EXTENSIONS_TYPE_PREFIX + "http.early_header_mutation.header_mutation.v3.HeaderMutation"
)

PROXY_HEADERS = (
    "forwarded",
    "forwarded-for",
    "x-forwarded",
    "x-forwarded-host",
    "x-forwarded-server",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-scheme",
    "x-forwarded-protocol",
    "x-forwarded-ssl",
    "x-url-scheme",
    "front-end-https",
    "x-original-forwarded-for",
    "client-ip",
    "x-client-ip",
    "true-client-ip",
    "x-cluster-client-ip",
)
"""Headers from which frameworks take the client's address or the original URL. Only a trusted proxy
may send them."""

_UNDERSCORED_HEADER_PATTERN = (
    "x(?:_real[-_]|-real_)ip|x(?:_forwarded|-forwarded_)[a-z_-]*|[a-z_-]*(?:client_|_client-)ip"
)
"""CGI, WSGI and Rack read `X_Real_IP` as `X-Real-IP`, and some proxies pass it on from a client."""


_RECORD_CLAIMED_SCHEME = {
    "append": {
        "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
        "header": {"key": CLAIMED_SCHEME_HEADER, "value": "scheme=%REQ(X-FORWARDED-PROTO)%"},
    }
}


_SCHEME_HEADERS = (
    *("x-forwarded-proto", "x-forwarded-protocol", "x-forwarded-scheme", "x-url-scheme"),
    *("x-scheme", "cloudfront-forwarded-proto"),
)
_TRACES_OF_PROXIES = (
    *PROXY_HEADERS,
    *_SCHEME_HEADERS,
    *("x-forwarded-for", "x-real-ip", "via", "cdn-loop", "cf-connecting-ip", "cf-visitor"),
    *("fastly-client-ip", "x-arr-ssl"),
)


def _record_visitor_scheme(*, has_proxy_header: bool) -> dict[str, Any]:
    """Build the extension that writes `proto=http` into a header if no proxy has passed a request
    on, or if one says that its visitor has used HTTP.

    The first character of each proxy's header spoils the first `proto=http`. That saves each route
    a regular expression, which Envoy would compile again whenever any host changes.
    """
    traces = "".join(f"%REQ({name}):1%" for name in dict.fromkeys(_TRACES_OF_PROXIES))
    parts = (
        "-" if has_proxy_header else f"proto={traces}http",
        *(f"proto=%REQ({name})%" for name in _SCHEME_HEADERS),
        *(f"ssl=%REQ({name})%" for name in ("x-forwarded-ssl", "front-end-https")),
        "%REQ(forwarded)% %REQ(cf-visitor)%",
    )
    header = {"key": VISITOR_SCHEME_HEADER, "value": " ".join(parts)}
    mutation = {"append": {"append_action": "OVERWRITE_IF_EXISTS_OR_ADD", "header": header}}
    return {
        "name": "mill.record_visitor",
        "typed_config": {"@type": _EARLY_MUTATION_TYPE, "mutations": [mutation]},
    }


def _mutate_headers(removed: Sequence[str], *mutations: dict[str, Any]) -> dict[str, Any]:
    """Build the extension that removes these request headers and underscored proxy headers, and
    then applies `mutations`.
    """
    underscored = {
        "remove_on_match": {"key_matcher": {"safe_regex": {"regex": _UNDERSCORED_HEADER_PATTERN}}}
    }
    return {
        "name": "mill.remove_headers",
        "typed_config": {
            "@type": _EARLY_MUTATION_TYPE,
            "mutations": [
                _RECORD_CLAIMED_SCHEME,
                underscored,
                *({"remove": name} for name in removed),
                *mutations,
            ],
        },
    }


_CONNECTION_MANAGER_TYPE = (
    _FILTERS_TYPE_PREFIX + "network.http_connection_manager.v3.HttpConnectionManager"
)

_CONNECTION_MANAGER_DEFAULTS: dict[str, Any] = {
    "@type": _CONNECTION_MANAGER_TYPE,
    "codec_type": "AUTO",
    "rds": {"config_source": ADS_CONFIG_SOURCE, "route_config_name": INGRESS_ROUTE_CONFIG},
    # Treat the peer as the client: replace X-Forwarded-Proto and X-Request-ID, and append to
    # X-Forwarded-For. For trusted proxies, see _TRUSTED_PROXY_OVERRIDES.
    "use_remote_address": True,
    "early_header_mutation_extensions": [_mutate_headers(PROXY_HEADERS)],
    "strip_trailing_host_dot": True,
    "max_request_headers_kb": MAX_HEADERS_KB,
    "server_header_transformation": "PASS_THROUGH",
    "stream_idle_timeout": REQUEST_IDLE_TIMEOUT,
    "request_headers_timeout": "30s",
    "delayed_close_timeout": DELAYED_CLOSE_TIMEOUT,
    "common_http_protocol_options": {
        "idle_timeout": CONNECTION_IDLE_TIMEOUT,
        "max_headers_count": MAX_HEADER_COUNT,
    },
    # HTTP/1.0 is used by nginx for its upstreams and by load balancers' health checks.
    "http_protocol_options": {
        "accept_http_10": True,
        "default_host_for_http_10": MISSING_HOST_PLACEHOLDER,
        "allow_custom_methods": True,
        "ignore_http_11_upgrade": [{"safe_regex": {"regex": _IGNORED_UPGRADE_PATTERN}}],
    },
    "http2_protocol_options": {"max_concurrent_streams": 256},
    "local_reply_config": LOCAL_REPLY_CONFIG,
    "upgrade_configs": [{"upgrade_type": name} for name in UPGRADE_PROTOCOLS],
    "http_filters": HTTP_FILTERS,
}


_IPV4_PATTERN = "[0-9]+(?:[.][0-9]+){3}"
_LAST_ADDRESS_PATTERN = (
    rf"^((?:\C*,)?\s*)(?:\[?::(?i:ffff):({_IPV4_PATTERN})(?:\](?::[0-9]+)?)?"
    rf"|\[([[:xdigit:]:.]*)\](?::[0-9]+)?|({_IPV4_PATTERN}):[0-9]+|(\C*?))\s*$"
)
"""Matches the last entry of X-Forwarded-For: `::ffff:IPv4`, `[IPv6]:PORT`, `IPv4:PORT`, or anything
else, which is left unchanged. A pattern for any byte compiles faster than one for any character.
"""
_FORWARDED_FOR = "request.headers['x-forwarded-for']"
_NORMALIZE_FORWARDED_FOR = {
    "append": {
        "append_action": "OVERWRITE_IF_EXISTS",
        "header": {
            "key": "x-forwarded-for",
            # Envoy compiles the pattern for each use, so plain addresses skip it.
            "value": "%CEL('x-forwarded-for' in request.headers "
            f"&& {_FORWARDED_FOR}.contains(':') "
            f"&& ({_FORWARDED_FOR}.contains('.') || {_FORWARDED_FOR}.contains('[')) "
            f"? re.extract({_FORWARDED_FOR}, "
            f"r'{_LAST_ADDRESS_PATTERN}', r'\\1\\2\\3\\4\\5') : '')%",
        },
    }
}
"""Reduces the client's entry to a plain address. Azure and AWS load balancers may add a port, which
Envoy cannot parse, so all clients would appear to be the proxy. Dual-stack proxies such as nginx
report IPv4-mapped addresses, which match no IPv4 rule and would count as one client.
"""

_TRUSTED_PROXY_OVERRIDES = {
    "xff_num_trusted_hops": 1,
    "preserve_external_request_id": True,
    "early_header_mutation_extensions": [_mutate_headers((), _NORMALIZE_FORWARDED_FOR)],
    "http_filters": [*HTTP_FILTERS[:-1], *TRUSTED_PROXY_CACHE_FILTERS, HTTP_FILTERS[-1]],
}
"""The client is the last address in X-Forwarded-For. X-Forwarded-Proto and X-Request-ID are kept.
"""

_REPLACE_FORWARDED_FOR = {
    "append": {
        "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
        "header": {"key": "x-forwarded-for", "value": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"},
    }
}
_CONVEYED_CLIENT_OVERRIDES = {
    "xff_num_trusted_hops": 1,
    "skip_xff_append": True,
    "early_header_mutation_extensions": [
        _mutate_headers(
            (*PROXY_HEADERS, "x-forwarded-proto"), _REPLACE_FORWARDED_FOR, _NORMALIZE_FORWARDED_FOR
        )
    ],
}
"""No header of the client is trusted. A dual-stack balancer conveys IPv4-mapped addresses, which
can only be normalized in a header. So the address is written to X-Forwarded-For, and read back.
"""


def build_http_connection_manager_filter(name: str, *, access_log_enabled: bool) -> dict[str, Any]:
    """Build the HttpConnectionManager filter for the filter chains called `name`."""
    listener = name.removesuffix(TRUSTED_PROXY_SUFFIX).removesuffix(CONVEYED_CLIENT_SUFFIX)
    overrides: dict[str, Any] = {"stat_prefix": listener}
    if access_log_enabled:
        overrides["access_log"] = ACCESS_LOG
        overrides["access_log_options"] = ACCESS_LOG_OPTIONS
    if listener == "http3":
        overrides |= {"codec_type": "HTTP3", "http3_protocol_options": {}}
    if name.endswith(TRUSTED_PROXY_SUFFIX):
        overrides |= _TRUSTED_PROXY_OVERRIDES
    elif name.endswith(CONVEYED_CLIENT_SUFFIX):
        overrides |= _CONVEYED_CLIENT_OVERRIDES
    config = _CONNECTION_MANAGER_DEFAULTS | overrides
    if listener == "http" or name.endswith(TRUSTED_PROXY_SUFFIX):  # others never redirect
        record = _record_visitor_scheme(has_proxy_header=name.endswith(CONVEYED_CLIENT_SUFFIX))
        key = "early_header_mutation_extensions"
        config[key] = [record, *config[key]]
    return {"name": name, "typed_config": config}


def build_dynamic_filter_config_reference(name: str, *, access_log_enabled: bool) -> dict[str, Any]:
    """Build a filter whose configuration Envoy fetches by name over ECDS."""
    config = build_dynamic_connection_manager_config(name, access_log_enabled=access_log_enabled)
    return {
        "name": config.name,
        "config_discovery": {
            "config_source": ADS_CONFIG_SOURCE,
            "type_urls": [_CONNECTION_MANAGER_TYPE],
        },
    }


def build_dynamic_connection_manager_config(name: str, *, access_log_enabled: bool) -> Any:
    """Build the TypedExtensionConfig that serves a connection manager over ECDS.

    Its name includes a digest, so that a change of settings replaces the filter chains. An update
    in place can crash Envoy if the chain has outlived its first listener. It would also leave open
    connections with their old filters, and a CDN's connections may last for days.
    """
    manager = build_http_connection_manager_filter(name, access_log_enabled=access_log_enabled)
    config = json_format.ParseDict(manager, extension_pb2.TypedExtensionConfig())
    share_lua_interpreters(config)
    config.name += "@" + hashlib.blake2b(config.typed_config.value, digest_size=4).hexdigest()
    return config


# A listener selects a filter chain by the kind of peer, and with TLS also by SNI name.
#
# The matcher is separate from the chains, because Envoy builds nested tables for each name in a
# chain. With 1,000 hosts, that was a third of the work of adding one.


def certificate_filter_chain_name(name: str, certificates: tuple[str, ...]) -> str:
    """Return the name of the Envoy filter chain that serves these TLS certificates: the base name
    plus the first certificate's name.
    """
    return f"{name}/{certificates[0]}"


def build_filter_chain_matcher(name: str, ingress: IngressConfig, hosts: ChainAssignments) -> Any:
    """Build the Envoy matcher that selects a filter chain of the listener `name`.

    A PROXY header from an unlisted sender matches no chain, so Envoy closes the connection.
    """

    def match_source(trusted: Sequence[str], client_chain: str) -> Any:
        clients = _sni_matcher(client_chain, hosts)
        if not trusted:
            return clients
        proxies = _sni_matcher(name + TRUSTED_PROXY_SUFFIX, hosts)
        matcher = _match_networks(network_inputs_pb2.SourceIPInput(), trusted, proxies)
        matcher.on_no_match.matcher.CopyFrom(clients)
        return matcher

    direct = match_source(ingress.trusted_proxies, name)
    if not ingress.has_proxy_protocol(name):
        return direct
    # The header replaces the source address. The direct source address is still the socket's.
    conveyed = _match_networks(
        network_inputs_pb2.DirectSourceIPInput(),
        ingress.proxy_protocol_from,
        match_source(_add_mapped_networks(ingress.trusted_proxies), name + CONVEYED_CLIENT_SUFFIX),
    )
    return match_proxy_header(if_present=conveyed, if_absent=direct)


def _add_mapped_networks(networks: Sequence[str]) -> list[str]:
    """Return the networks and their IPv4-mapped forms, which a dual-stack load balancer sends."""
    ipv4 = (ipaddress.IPv4Network(text) for text in networks if ":" not in text)
    return [*networks, *(f"::ffff:{item.network_address}/{96 + item.prefixlen}" for item in ipv4)]


def _match_networks(address_input: Any, networks: Sequence[str], on_match: Any) -> Any:
    custom_match = ip_pb2.IPMatcher()
    entry = custom_match.range_matchers.add()
    for network in networks:
        json_format.ParseDict(to_cidr_range(network), entry.ranges.add())
    entry.on_match.matcher.CopyFrom(on_match)
    return _build_matcher(address_input, custom_match)


def _sni_matcher(name: str, hosts: ChainAssignments) -> Any:
    custom_match = domain_pb2.ServerNameMatcher()
    for certificates, names in hosts:
        _set_chain_action(
            custom_match.domain_matchers.add(domains=names).on_match,
            certificate_filter_chain_name(name, certificates),
        )
    matcher = (
        _build_matcher(network_inputs_pb2.ServerNameInput(), custom_match)
        if hosts
        else matcher_pb2.Matcher()
    )
    _set_chain_action(matcher.on_no_match, name)
    return matcher


def _build_matcher(match_input: Any, custom_match: Any) -> Any:
    matcher = matcher_pb2.Matcher()
    tree = matcher.matcher_tree
    tree.input.name = "asked"
    tree.custom_match.name = "found"
    tree.input.typed_config.Pack(match_input)
    tree.custom_match.typed_config.Pack(custom_match)
    return matcher


def _set_chain_action(match: Any, chain: str) -> None:
    match.action.name = "chain"
    match.action.typed_config.Pack(wrappers_pb2.StringValue(value=chain))


# slots for new certificates Serve a new certificate before the TLS listeners have a filter chain
# for it.
#
# Adding a chain makes Envoy reload all chains and replace the whole HTTP/3 listener. So the default
# chain has a few certificate slots that can change without a listener update, and Envoy picks the
# certificate that matches the host. After a quiet period the host gets its own chain, and its slot
# is freed.

CERTIFICATE_SLOTS = tuple(f"newcomer:{number}" for number in range(1, 9))
"""The slots' secret names. Envoy reloads all of them if one changes, which takes 1 to 2 ms."""

_UNKNOWN_SITE = "?"
"""Marks a slot that holds whatever a previous agent process left there."""


class TemporaryCertificateSlots:
    """Tracks the spare Envoy TLS secrets (slots) that serve new certificates until each gets its
    own filter chain.

    Assign each new set of sites, and then record Envoy's response.
    """

    def __init__(self) -> None:
        self._site_by_slot = dict.fromkeys(CERTIFICATE_SLOTS, _UNKNOWN_SITE)
        self._just_filled: list[str] = []
        self._desired_chains: frozenset[str] = frozenset()
        self._acked_chains: frozenset[str] | None = None
        """The sites whose filter chains Envoy has, or None if that is unknown."""
        self._promoting = False

    def assign_certificates_to_filter_chains(
        self, sites: Sequence[CertificateWithHosts], names: Sequence[str]
    ) -> tuple[tuple[CertificateWithHosts, ...], dict[str, CertificateWithHosts | None]]:
        """Decide which TLS sites get their own filter chain and which are served from a temporary
        certificate slot.

        Returns the sites that get filter chains, and the site, if any, in each slot. An omitted
        slot stays as Envoy has it. `names` are the default certificate's DNS names.
        """
        certified = {site.name: site for site in sites if site.certificate and site.hosts != ("*",)}
        for slot, name in self._site_by_slot.items():
            if name != _UNKNOWN_SITE and name not in certified:
                self._site_by_slot[slot] = ""
        self._just_filled = []
        waiting = self._fill_slots(certified, names)
        self._desired_chains = frozenset(certified.keys() - waiting)
        self._promoting = False
        return (
            tuple(site for site in sites if site.name not in waiting),
            {
                slot: certified.get(name)
                for slot, name in self._site_by_slot.items()
                if name != _UNKNOWN_SITE
            },
        )

    def record_envoy_response(self, *, acked: bool) -> None:
        """Record whether Envoy accepted the last assignment of certificates to filter chains and
        temporary slots.

        If it did not, all sites get filter chains next time.
        """
        self._acked_chains = self._desired_chains if acked else None
        if not acked:
            for slot in self._just_filled:  # Envoy may have rejected these
                self._site_by_slot[slot] = ""

    @property
    def has_occupied_slots(self) -> bool:
        """True if any temporary certificate slot is in use, so that its certificate should get its
        own filter chain after a quiet period.
        """
        return any(self._site_by_slot.values())

    def move_to_permanent_filter_chains(self) -> None:
        """Give the certificates in temporary slots their own filter chains in the next Envoy
        update.

        If Envoy has already accepted those chains, free the slots.
        """
        in_slots = {name for name in self._site_by_slot.values() if name}
        if self._acked_chains is not None and in_slots <= {*self._acked_chains, _UNKNOWN_SITE}:
            self._site_by_slot = dict.fromkeys(CERTIFICATE_SLOTS, "")
        self._promoting = True

    def _fill_slots(
        self, certified: dict[str, CertificateWithHosts], names: Sequence[str]
    ) -> set[str]:
        """Put the certificates of new TLS sites into free temporary slots. Returns the names of the
        sites served from a slot, which need no filter chain yet.
        """
        if self._promoting or self._acked_chains is None:
            return set()
        wildcards = {host for site in certified.values() for host in site.hosts if host[0] == "*"}
        # A site that has its HTTPS chain still needs its slot, since HTTP/3 is updated later.
        free = [slot for slot, name in self._site_by_slot.items() if name in ("", _UNKNOWN_SITE)]
        in_slots = set(self._site_by_slot.values())
        group = CertificateGroup(names)
        waiting = set()
        # Sites already in a slot come first, so that new ones are checked for conflicts with them.
        for name in sorted(
            certified.keys() - self._acked_chains, key=lambda name: name not in in_slots
        ):
            site = certified[name]
            if (
                (name in in_slots or free)
                and _can_serve_from_slot(site, wildcards)
                and group.add_if_compatible(site)
            ):
                waiting.add(name)
                if name not in in_slots:
                    self._just_filled.append(free[0])
                    self._site_by_slot[free.pop(0)] = name
        return waiting


def _can_serve_from_slot(site: CertificateWithHosts, wildcards: set[str]) -> bool:
    """Return True if a TLS site's certificate can be served temporarily from the default filter
    chain.

    It must cover all of the site's hosts, and no wildcard certificate's filter chain may match them
    first.
    """
    assert site.certificate is not None, "or it would need no place"
    for host in site.hosts:
        labels = host.split(".")
        parent_wildcards = {"*." + ".".join(labels[index:]) for index in range(1, len(labels))} - {
            host
        }
        if (
            host == "*"
            or not site.certificate.is_valid_for_host(host)
            or not wildcards.isdisjoint(parent_wildcards)
        ):
            return False
    return True
