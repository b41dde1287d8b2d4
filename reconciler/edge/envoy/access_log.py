"""The access log: one line of JSON for each completed ingress request.

Envoy writes to a pipe that the node's log writer reads like a container's output. So the log is
bounded on disk and outlives the agent, and a full disk loses lines but never fails a request.
Client input is escaped.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from envoy.config.accesslog.v3 import accesslog_pb2
from envoy.extensions.access_loggers.file.v3 import file_pb2
from envoy.extensions.access_loggers.stats.v3 import stats_pb2

from reconciler.edge.envoy.path_matching import HEALTH_PATH

PROTO_MODULES = (accesslog_pb2, file_pb2, stats_pb2)
"""Protobuf modules that must be imported for the `@type` URLs below to resolve."""

PIPE_LINK_NAME = "access.pipe"
"""The symlink to the pipe, in Envoy's working directory."""

FLUSH_INTERVAL_MS = 1000
"""How long Envoy may buffer log lines."""

_LOG_FIELDS = {
    "time": "%START_TIME%",
    "host": "%REQ(:authority):255%",
    "method": "%REQ(:method):32%",
    # Truncated so that the log writer never has to split a line.
    "path": "%REQ(:path):2000%",
    "port": "%DOWNSTREAM_DIRECT_LOCAL_PORT%",  # not the one in a PROXY header
    "protocol": "%PROTOCOL%",
    "status": "%RESPONSE_CODE%",
    "received_bytes": "%BYTES_RECEIVED%",
    "sent_bytes": "%BYTES_SENT%",
    "duration_ms": "%DURATION%",
    "upload_ms": "%REQUEST_DURATION%",
    "visitor": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
    "peer": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%",
    "connection": "%RESP(connection):16%",
    "service": "%UPSTREAM_CLUSTER_RAW%",
    "alloc": "%UPSTREAM_HOST_NAME_WITHOUT_PORT%",
    "request_id": "%REQ(x-request-id):64%",
    "why": "%RESPONSE_CODE_DETAILS%",
    "grpc_status": "%GRPC_STATUS_NUMBER%",
}

_IS_NOT_HEALTH_CHECK = {
    "header_filter": {
        "header": {
            "name": ":path",
            "string_match": {"exact": HEALTH_PATH},
            "invert_match": True,
            "treat_missing_header_as_empty": True,
        }
    }
}
"""Load balancers send a health check every second."""
_TUNNEL_OPENS = {"types": ["DownstreamTunnelSuccessfullyEstablished"]}
_AT_END = {"log_type_filter": {**_TUNNEL_OPENS, "exclude": True}}
_IS_UPGRADE = {
    "status_code_filter": {
        "comparison": {"op": "EQ", "value": {"default_value": 101, "runtime_key": "mill.none"}}
    }
}


def _build_upgrade_counter(name: str, when: dict[str, Any]) -> dict[str, Any]:
    """Build a logger that counts WebSockets by container address, which limits the counters.

    Envoy's own count of active requests includes them, but a drain must tell them apart.
    """
    stat = {"name": name, "tags": [{"name": "to", "value_format": "%UPSTREAM_HOST%"}]}
    return {
        "name": "envoy.access_loggers.stats",
        "filter": {"and_filter": {"filters": [_IS_UPGRADE, when]}},
        "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.access_loggers.stats.v3.Config",
            "stat_prefix": "upgrades",
            "counters": [{"stat": stat, "value_fixed": 1}],
        },
    }


ACCESS_LOG_OPTIONS = {"flush_log_on_tunnel_successfully_established": True}
ACCESS_LOG: list[dict[str, Any]] = [
    {
        "name": "envoy.access_loggers.file",
        "filter": {"and_filter": {"filters": [_IS_NOT_HEALTH_CHECK, _AT_END]}},
        "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog",
            "path": PIPE_LINK_NAME,
            "log_format": {"json_format": _LOG_FIELDS, "omit_empty_values": True},
        },
    },
    _build_upgrade_counter("opened", {"log_type_filter": _TUNNEL_OPENS}),
    _build_upgrade_counter("closed", _AT_END),
]


def access_log_filter_for_service(service: str) -> str:
    """Return a substring that occurs only in the log lines of this service's requests.

    Clients cannot forge it, because quotes in their input are escaped.
    """
    return f'"service":"{service}/'


def access_log_pattern_for_statuses(statuses: Iterable[str], service: str = "") -> str:
    """Return a regular expression for the log lines with one of `statuses`, such as `404` or `5xx`.

    It includes the service, because a node counts a tail by the pattern only.
    """
    codes = "|".join(status.replace("x", "[0-9]") for status in statuses)
    pattern = f'"status":(?:{codes})[,}}]'
    return access_log_pattern_for_services([service], pattern) if service else pattern


def access_log_pattern_for_services(services: Iterable[str], pattern: str) -> str:
    """Return a regular expression for the lines of these services that also match `pattern`."""
    names = f"(?:{'|'.join(services)})"
    return f"^(?=.*{access_log_filter_for_service(names)}).*{pattern}"


AccessLogPipes = tuple[Path, ...]
"""The two log pipes. An Envoy and its successor write concurrently, and would interleave their
lines in a single pipe.
"""


def symlink_access_log_pipe(envoy_dir: Path, pipes: AccessLogPipes) -> None:
    """Create the symlink through which Envoy writes its access log, pointing to the first of
    `pipes`.

    Does nothing if the symlink in `envoy_dir` already points to one of them.
    """
    if pipes and _link_target(envoy_dir) not in map(str, pipes):
        with suppress(OSError):  # the disk is full, so no log could be stored anyway
            (envoy_dir / PIPE_LINK_NAME).unlink(missing_ok=True)
            (envoy_dir / PIPE_LINK_NAME).symlink_to(pipes[0])


def sort_log_pipes_unused_first(envoy_dir: Path, pipes: AccessLogPipes) -> AccessLogPipes:
    """Sort the access log pipes so that the one in use by the Envoy in `envoy_dir` comes last."""
    return tuple(sorted(pipes, key=lambda pipe: str(pipe) == _link_target(envoy_dir)))


def _link_target(envoy_dir: Path) -> str:
    try:
        return os.readlink(envoy_dir / PIPE_LINK_NAME)
    except OSError:
        return ""
