"""Handlers that list, label, drain, remove and join nodes, and encrypt traffic between them."""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from msgspec import UNSET
from msgspec.structs import replace
from starlette.datastructures import Headers
from starlette.responses import Response

from reconciler.api.calls import join as join_calls
from reconciler.api.calls import nodes as calls
from reconciler.api.client.join import FORMAT, VERSION
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext, parse_bounded_duration_ms
from reconciler.api.server.lookups import require_node_join_support
from reconciler.api.server.node_metrics import collect_node_metrics
from reconciler.api.server.views.alarms import compute_active_alarms, format_alarm_lines
from reconciler.api.server.views.nodes import (
    build_node_encryption_status,
    build_node_row,
    build_node_rows,
)
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.rows import (
    NodeContainerUse,
    NodeForecastList,
    NodeForecastRow,
    NodeList,
    NodeResponse,
    NodeTrafficEncryptionResponse,
)
from reconciler.errors import Conflict, NotFound, Unavailable, Unprocessable, printable
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.requests import JoinResponse
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.commands import LabelNode
from reconciler.fsm.node_versions import NodeSoftwareVersion
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node
from reconciler.language.alarm_kinds import get_alarm_traits
from reconciler.language.placement_settings import LABEL_HINT, LABEL_RE
from reconciler.plan.placement_forecasts import NodeForecaster
from reconciler.util.containment import map_contained

DEFAULT_DRAIN_TIMEOUT_MS = 600_000
USAGE_TIMEOUT_S = 1.0
"""Short, so that an unresponsive node hardly delays the list of nodes."""


async def list_nodes(ctx: RequestContext, _call: calls.ListNodes) -> NodeList:
    """List all nodes, sorted by name."""
    state = await ctx.read_cluster_state()
    # A stale read is the fallback during an outage, and must not wait for other nodes.
    is_stale = responses.stale_read_response_field(ctx)
    metrics = {} if is_stale else await collect_node_metrics(ctx, timeout_s=USAGE_TIMEOUT_S)
    in_use = {
        name: NodeContainerUse(
            cpu=sum(sample.cpu_milli for sample in report.used) / 1000,
            memory=sum(sample.memory_bytes for sample in report.used),
        )
        for name, report in metrics.items()
    }
    return NodeList(
        index=state.index,
        nodes=tuple(
            replace(row, in_use=in_use.get(row.name, UNSET))
            for row in build_node_rows(state, ctx.server_dependencies)
        ),
        warnings=format_alarm_lines(
            alarm
            for alarm in compute_active_alarms(state, ctx.server_dependencies)
            if get_alarm_traits(alarm.kind).in_node_list
        )
        or UNSET,
        stale=responses.stale_read_response_field(ctx),
    )


async def list_node_forecasts(
    ctx: RequestContext, call: calls.ListNodeForecasts
) -> NodeForecastList:
    """Say what the failure or the drain of each node would do."""
    state = await ctx.read_cluster_state()
    health = ctx.server_dependencies.health
    operations = ctx.server_dependencies.volumes() if call.drain else None
    loop = operations.loop if operations else None
    forecaster = NodeForecaster(
        state,
        {name: loop.volume_used_bytes(record) for name, record in state.volumes.items() if loop},
        loop.free_bytes_by_node() if loop else {},
    )
    voters = list(filter(health.is_voter, state.nodes))
    lagging = {n for n in voters if (lag := health.agent_reported_health(n).lag) and lag.is_log}
    working = {name for name in voters if state.nodes[name].status != "down"} - lagging
    used = {container.node for container in state.active_allocs_and_runs()}

    def build_row(node: str) -> NodeForecastRow:
        stranded = forecaster.find_stranded(node, is_drain=call.drain)
        volumes = [name for name, record in state.volumes.items() if record.node == node]
        return NodeForecastRow(
            node=node,
            stranded=stranded,
            outages=loop.describe_outages(
                [name for name in volumes if _can_move(state, name, stranded)]
            )
            if loop
            else (),
            is_empty=node not in used and not volumes,
            is_needed_for_quorum=len(working - {node}) <= len(voters) // 2,
        )

    names = sorted(name for name, node in state.nodes.items() if node.status != "down")
    return NodeForecastList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        forecasts=map_contained("node", names, build_row),
    )


def _can_move(state: State, volume: str, stranded: Collection[str]) -> bool:
    services = services_using_volumes(state, [volume])
    return bool(services) and not any(name in stranded for name in services)


async def drain_node(ctx: RequestContext, call: calls.DrainNode) -> Response:
    """Drain a node, and stream the progress until it is empty or the timeout expires."""
    node = _require_node(ctx, call.id)
    shutdown_volumes = None
    if call.shutdown:
        names = call.shutdown.removeprefix(calls.SHUTDOWN_PREFIX).split(",")
        shutdown_volumes = tuple(sorted(ctx.local_cluster_state.volumes.keys() & set(names)))
    steps = _require_node_operations(ctx).drain(
        node.name,
        parse_bounded_duration_ms(call.timeout) or DEFAULT_DRAIN_TIMEOUT_MS,
        ctx.caller_name,
        shutdown_volumes,
        is_leaving=bool(call.leave),
        is_reconnect=bool(call.reconnect),
    )
    return responses.job_progress_stream_response(ctx, steps, await anext(aiter(steps)))


async def undrain_node(ctx: RequestContext, call: calls.UndrainNode) -> NodeResponse:
    """Make a drained node accept allocations again."""
    node = _require_node(ctx, call.id)
    await _require_node_operations(ctx).undrain(node.name, ctx.caller_name)
    row = build_node_row(ctx.local_cluster_state, node.name, ctx.server_dependencies)
    return NodeResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)


async def label_node(
    ctx: RequestContext, call: calls.LabelNode | calls.UnlabelNode
) -> NodeResponse:
    """Add a label to a node, or remove it."""
    node = _require_node(ctx, call.id)
    if not LABEL_RE.fullmatch(call.label):
        raise Unprocessable(f"invalid node label {call.label[:70]!r}", hint=LABEL_HINT)
    await ctx.server_dependencies.ledger.propose_command(
        LabelNode(node.name, call.label, isinstance(call, calls.UnlabelNode), ctx.caller_name)
    )
    row = build_node_row(ctx.local_cluster_state, node.name, ctx.server_dependencies)
    return NodeResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)


async def remove_node(ctx: RequestContext, call: calls.RemoveNode) -> DeletedResourceResponse:
    """Remove a node from the cluster. Fails if anything still runs or is stored on it."""
    node = _require_node(ctx, call.id)
    await _require_node_operations(ctx).remove(node.name, ctx.caller_name)
    return DeletedResourceResponse(index=ctx.local_cluster_state.index, name=node.name)


async def configure_encryption(
    ctx: RequestContext, call: calls.ConfigureEncryption
) -> NodeTrafficEncryptionResponse:
    """Enable encryption between nodes or rotate its keys. With `off`, record that plaintext is
    intentional.
    """
    nodes = _require_node_operations(ctx)
    if not build_node_encryption_status(ctx.local_cluster_state):
        raise Conflict("encryption does not apply to mill dev: all its nodes run on one machine")
    await (nodes.keep_node_traffic_unencrypted() if call.off else nodes.rotate_tunnel_keys())
    row = build_node_encryption_status(ctx.local_cluster_state)
    assert row, "the nodes still run on separate machines"
    return NodeTrafficEncryptionResponse(
        **msgspec.structs.asdict(row), index=ctx.local_cluster_state.index
    )


async def download_cluster_ca_for_joining_node(
    ctx: RequestContext, call: join_calls.DownloadClusterCa
) -> Response:
    """Return the cluster's CA certificate, which is public and grants no access."""
    return Response(
        require_node_join_support(ctx).ca_pem,
        200,
        {"cache-control": "no-store"},
        media_type=call.route.download_media_type,
    )


async def join_node(ctx: RequestContext, call: join_calls.JoinNode) -> JoinResponse:
    """Add a machine to the cluster. The join token in the body authenticates the request."""
    request = call.body
    return await require_node_join_support(ctx).admit_new_node(
        request, _parse_version_headers(ctx.request.headers)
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


def _require_node(ctx: RequestContext, name: str) -> Node:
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


CALLS = bind(
    calls.ListNodes.handled_by(list_nodes),
    calls.ListNodeForecasts.handled_by(list_node_forecasts),
    calls.DrainNode.handled_by(drain_node),
    calls.UndrainNode.handled_by(undrain_node),
    calls.LabelNode.handled_by(label_node),
    calls.UnlabelNode.handled_by(label_node),
    calls.RemoveNode.handled_by(remove_node),
    calls.ConfigureEncryption.handled_by(configure_encryption),
    join_calls.DownloadClusterCa.handled_by(download_cluster_ca_for_joining_node),
    join_calls.JoinNode.handled_by(join_node),
)
