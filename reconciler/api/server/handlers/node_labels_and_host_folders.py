"""Handlers for the settings that decide where workloads may run."""

from __future__ import annotations

import msgspec
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.api.server.views.nodes import build_node_row
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.folders import (
    HostFolderList,
    HostFolderResponse,
    HostFolderRow,
    RegisterHostFolderRequest,
)
from reconciler.api.types.rows import NodeResponse
from reconciler.errors import NotFound, Unprocessable
from reconciler.fsm.apply_placement import workloads_using_host_directory
from reconciler.fsm.commands import LabelNode, RegisterHostFolder, UnregisterHostFolder
from reconciler.fsm.state import State
from reconciler.fsm.state_records import HostFolder
from reconciler.language.host_paths import folder_path_error, is_within_directory, path_syntax_error
from reconciler.language.placement_settings import LABEL_HINT, LABEL_RE
from reconciler.language.shared_limits_and_parsers import NAME_RE

MAX_NAMES_PER_FOLDER = 256


async def label_node(ctx: RequestContext) -> Response:
    """Add a label to a node (PUT), or remove it (DELETE)."""
    name, label = ctx.path_param("id"), ctx.path_param("label")
    if name not in ctx.local_cluster_state.nodes:
        raise NotFound(f"node {name[:64]} not found", hint="list them with: mill nodes")
    if not LABEL_RE.fullmatch(label):
        raise Unprocessable(f"invalid node label {label[:70]!r}", hint=LABEL_HINT)
    off = ctx.request.method == "DELETE"
    await ctx.server_dependencies.ledger.propose_command(
        LabelNode(name, label, off, ctx.caller_name)
    )
    row = build_node_row(ctx.local_cluster_state, name, ctx.server_dependencies)
    return responses.json_response(
        NodeResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)
    )


async def list_host_folders(ctx: RequestContext) -> Response:
    """List the host directories that are registered for containers to mount, sorted by name."""
    state = await ctx.read_cluster_state()
    rows = tuple(_build_folder_row(state, state.folders[name]) for name in sorted(state.folders))
    return responses.json_response(
        HostFolderList(
            index=state.index, folders=rows, stale=responses.stale_read_response_field(ctx)
        )
    )


async def register_host_folder(ctx: RequestContext) -> Response:
    """Register a host directory, or replace all its settings."""
    folder = _validate_folder(ctx.path_param("name"), ctx.decode_body(RegisterHostFolderRequest))
    await ctx.server_dependencies.ledger.propose_command(
        RegisterHostFolder(folder, ctx.caller_name)
    )
    row = _build_folder_row(ctx.local_cluster_state, folder)
    return responses.json_response(
        HostFolderResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)
    )


async def unregister_host_folder(ctx: RequestContext) -> Response:
    """Unregister a host directory. Its files are not touched."""
    name = ctx.path_param("name")
    if name not in ctx.local_cluster_state.folders:
        raise NotFound(
            f"cannot unregister a host directory: folder {name[:64]} not found",
            hint="list them with: mill folder list",
        )
    await ctx.server_dependencies.ledger.propose_command(
        UnregisterHostFolder(name, ctx.caller_name)
    )
    return responses.json_response(
        DeletedResourceResponse(index=ctx.local_cluster_state.index, name=name)
    )


def _build_folder_row(state: State, folder: HostFolder) -> HostFolderRow:
    return HostFolderRow(
        **msgspec.structs.asdict(folder), used_by=workloads_using_host_directory(state, folder.name)
    )


def _validate_folder(name: str, body: RegisterHostFolderRequest) -> HostFolder:
    """Return the host directory registration that a request describes, or raise Unprocessable."""
    for kind, names, pattern in (
        ("folder", (name,), NAME_RE),
        ("node", body.nodes, LABEL_RE),
        ("service or task", body.workloads, NAME_RE),
    ):
        if not 0 < len(names) <= MAX_NAMES_PER_FOLDER:
            raise Unprocessable(
                "cannot register a host directory: a folder needs between 1 and "
                f"{MAX_NAMES_PER_FOLDER} {kind} names",
                hint="name the nodes with --nodes, and the services and tasks with --for",
            )
        for invalid in (item for item in names if not pattern.fullmatch(item)):
            raise Unprocessable(
                f"invalid {kind} name {invalid[:70]!r}",
                hint="use lowercase letters, digits and hyphens",
            )
    path, mount = (text.rstrip("/") or text[:1] for text in (body.path, body.mount))
    if error := folder_path_error(path):
        raise Unprocessable(
            f"cannot register folder {name}: {path[:200]!r} {error}",
            hint="give the full path of a data directory, such as /mnt/nas/media",
        )
    if mount and (path_syntax_error(mount) or not is_within_directory(path, mount)):
        raise Unprocessable(
            f"cannot register folder {name}: {path} is not inside the mount point {mount[:200]!r}",
            hint="give --mount the path itself, or one of its parent directories",
        )
    return HostFolder(
        name=name,
        path=path,
        nodes=tuple(sorted(set(body.nodes))),
        workloads=tuple(sorted(set(body.workloads))),
        mount=mount,
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/folders",
        list_host_folders,
        "List host folders",
        role="read",
        served_by="read",
        response_type=HostFolderList,
    ),
    Endpoint(
        "PUT",
        "/v1/folders/{name}",
        register_host_folder,
        "Register a host folder",
        role="admin",
        served_by="lead",
        body_type=RegisterHostFolderRequest,
        response_type=HostFolderResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/folders/{name}",
        unregister_host_folder,
        "Unregister a host folder",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
    ),
    Endpoint(
        "PUT",
        "/v1/nodes/{id}/labels/{label}",
        label_node,
        "Label a node",
        role="admin",
        served_by="lead",
        response_type=NodeResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/nodes/{id}/labels/{label}",
        label_node,
        "Remove a label from a node",
        role="admin",
        served_by="lead",
        response_type=NodeResponse,
    ),
)
