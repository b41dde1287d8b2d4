"""Handlers that list, drain, remove and join nodes, and encrypt traffic between them."""

from __future__ import annotations

import msgspec
from msgspec import UNSET
from starlette.datastructures import Headers
from starlette.responses import Response

from reconciler.api.client.join import FORMAT, VERSION
from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, QueryParam, RequestContext
from reconciler.api.server.lookups import require_node_join_support
from reconciler.api.server.views.alarms import compute_active_alarms, format_alarm_lines
from reconciler.api.server.views.nodes import (
    build_node_encryption_status,
    build_node_row,
    build_node_rows,
)
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.rows import NodeList, NodeResponse, NodeTrafficEncryptionResponse
from reconciler.errors import Conflict, NotFound, Unavailable, printable
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.requests import JoinRequest, JoinResponse
from reconciler.fsm.node_versions import NodeSoftwareVersion
from reconciler.fsm.state_records import Node
from reconciler.language.alarm_kinds import get_alarm_traits


async def list_nodes(ctx: RequestContext) -> Response:
    """List all nodes, sorted by name."""
    state = await ctx.read_cluster_state()
    return responses.json_response(
        NodeList(
            index=state.index,
            nodes=build_node_rows(state, ctx.server_dependencies),
            warnings=format_alarm_lines(
                alarm
                for alarm in compute_active_alarms(state, ctx.server_dependencies)
                if get_alarm_traits(alarm.kind).in_node_list
            )
            or UNSET,
            stale=responses.stale_read_response_field(ctx),
        )
    )


DEFAULT_DRAIN_TIMEOUT_MS = 600_000
"""The default timeout of a drain (contracts: `mill drain --timeout 10m`)."""
PEM_MEDIA_TYPE = "application/x-pem-file"
MAX_JOIN_BYTES = 64 * 1024


async def drain_node(ctx: RequestContext) -> Response:
    """Drain a node, and stream the progress until it is empty or the timeout expires."""
    node = _require_node(ctx)
    steps = _require_node_operations(ctx).drain(
        node.name, ctx.get_int_query_param("timeout", DEFAULT_DRAIN_TIMEOUT_MS), ctx.caller_name
    )
    return responses.job_progress_stream_response(ctx, steps, await anext(aiter(steps)))


async def undrain_node(ctx: RequestContext) -> Response:
    """Make a drained node accept allocations again."""
    node = _require_node(ctx)
    await _require_node_operations(ctx).undrain(node.name, ctx.caller_name)
    row = build_node_row(ctx.local_cluster_state, node.name, ctx.server_dependencies)
    return responses.json_response(
        NodeResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)
    )


async def remove_node(ctx: RequestContext) -> Response:
    """Remove a node from the cluster. Fails if anything still runs or is stored on it."""
    node = _require_node(ctx)
    await _require_node_operations(ctx).remove(node.name, ctx.caller_name)
    return responses.json_response(
        DeletedResourceResponse(index=ctx.local_cluster_state.index, name=node.name)
    )


async def configure_encryption(ctx: RequestContext) -> Response:
    """Enable encryption between nodes or rotate its keys. With `off`, record that plaintext is
    intentional.
    """
    nodes = _require_node_operations(ctx)
    if not build_node_encryption_status(ctx.local_cluster_state):
        raise Conflict("encryption does not apply to mill dev: all its nodes run on one machine")
    await (
        nodes.keep_node_traffic_unencrypted()
        if ctx.get_bool_query_param("off")
        else nodes.rotate_tunnel_keys()
    )
    row = build_node_encryption_status(ctx.local_cluster_state)
    assert row, "nodes do not come together"
    return responses.json_response(
        NodeTrafficEncryptionResponse(
            **msgspec.structs.asdict(row), index=ctx.local_cluster_state.index
        )
    )


async def download_cluster_ca_for_joining_node(ctx: RequestContext) -> Response:
    """Return the cluster's CA certificate, which is public and grants no access."""
    return Response(
        require_node_join_support(ctx).ca_pem,
        200,
        {"cache-control": "no-store"},
        media_type=PEM_MEDIA_TYPE,
    )


async def join_node(ctx: RequestContext) -> Response:
    """Add a machine to the cluster. The join token in the body authenticates the request."""
    request = ctx.decode_body(JoinRequest)
    return responses.json_response(
        await require_node_join_support(ctx).admit_new_node(
            request, _parse_version_headers(ctx.request.headers)
        )
    )


def _parse_version_headers(headers: Headers) -> NodeSoftwareVersion:
    """Return the format and version of a joining node. The first release does not send these
    headers.
    """
    number = headers.get(FORMAT, "")
    is_valid = number.isascii() and number.isdigit()
    return (
        NodeSoftwareVersion(int(number[:9]), printable(headers.get(VERSION, ""))[:32])
        if is_valid
        else NodeSoftwareVersion()
    )


def _require_node(ctx: RequestContext) -> Node:
    name = ctx.path_param("id")
    node = ctx.local_cluster_state.nodes.get(name)
    if node is None:
        raise NotFound(f"node {name[:64]} not found", hint="list them with: mill nodes")
    return node


def _require_node_operations(ctx: RequestContext) -> NodeOperations:
    operations = ctx.server_dependencies.nodes
    if operations is None:
        raise Unavailable(
            "this node cannot drain or remove nodes", hint="send the request to another node"
        )
    return operations


CALLS = (
    Endpoint(
        "GET",
        "/v1/nodes",
        list_nodes,
        "List nodes",
        role="read",
        served_by="read",
        response_type=NodeList,
    ),
    Endpoint(
        "POST",
        "/v1/nodes/{id}/drain",
        drain_node,
        "Drain a node",
        role="admin",
        served_by="lead",
        streams="drain",
        query=(QueryParam("timeout", "Timeout for the drain, such as 10m", "duration"),),
    ),
    Endpoint(
        "POST",
        "/v1/encryption",
        configure_encryption,
        "Enable encryption between nodes, or rotate its keys",
        role="admin",
        served_by="lead",
        response_type=NodeTrafficEncryptionResponse,
        query=(
            QueryParam(
                "off",
                "Keep the traffic unencrypted; only possible before encryption is enabled",
                "flag",
            ),
        ),
    ),
    Endpoint(
        "POST",
        "/v1/nodes/{id}/undrain",
        undrain_node,
        "Undrain a node so that it accepts allocations again",
        role="admin",
        served_by="lead",
        response_type=NodeResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/nodes/{id}",
        remove_node,
        "Remove a node that has no allocations",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
    ),
    Endpoint(
        "GET",
        "/v1/join/ca",
        download_cluster_ca_for_joining_node,
        "Get the cluster's CA certificate, for nodes that join",
        role="read",
        served_by="here",
        download_media_type=PEM_MEDIA_TYPE,
        public=True,
    ),
    Endpoint(
        "POST",
        "/v1/join",
        join_node,
        "Join the cluster with a join token",
        role="admin",
        served_by="lead",
        response_type=JoinResponse,
        body_type=JoinRequest,
        public=True,
        max_body_bytes=MAX_JOIN_BYTES,
        error_statuses=(401, 403, 429),
    ),
)
