"""Handlers for the host directories that containers may mount."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from reconciler.api.calls import folders as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.folders import (
    HostFolderList,
    HostFolderResponse,
    HostFolderRow,
    RegisterHostFolderRequest,
)
from reconciler.errors import NotFound, Unprocessable
from reconciler.fsm.apply_placement import workloads_using_host_directory
from reconciler.fsm.commands import RegisterHostFolder, UnregisterHostFolder
from reconciler.fsm.state import State
from reconciler.fsm.state_records import HostFolder
from reconciler.language.host_paths import folder_path_error, is_within_directory, path_syntax_error
from reconciler.language.placement_settings import LABEL_RE
from reconciler.language.shared_limits_and_parsers import NAME_RE
from reconciler.util.containment import map_contained
from reconciler.versioned_structs import copy_shared_fields

MAX_NAMES_PER_FOLDER = 256


async def list_host_folders(ctx: RequestContext, _call: calls.ListHostFolders) -> HostFolderList:
    """List the host directories that are registered for containers to mount, sorted by name."""
    state = await ctx.read_cluster_state()
    rows = map_contained(
        "folder", sorted(state.folders), lambda name: _build_folder_row(state, state.folders[name])
    )
    return HostFolderList(
        index=state.index, folders=rows, stale=responses.stale_read_response_field(ctx)
    )


async def register_host_folder(
    ctx: RequestContext, call: calls.RegisterHostFolder
) -> HostFolderResponse:
    """Register a host directory, or replace all its settings."""
    state = ctx.local_cluster_state
    # A restored folder has its number from another cluster's log.
    registration = 1 + max([state.index, *(other.registration for other in state.folders.values())])
    folder = replace(_validate_folder(call.name, call.body), registration=registration)
    await ctx.server_dependencies.ledger.propose_command(
        RegisterHostFolder(folder, ctx.caller_name)
    )
    row = _build_folder_row(ctx.local_cluster_state, folder)
    return HostFolderResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)


async def unregister_host_folder(
    ctx: RequestContext, call: calls.UnregisterHostFolder
) -> DeletedResourceResponse:
    """Unregister a host directory. Its files are not touched."""
    name = call.name
    if name not in ctx.local_cluster_state.folders:
        raise NotFound(
            f"cannot unregister a host directory: folder {name[:64]} not found",
            hint="list them with: mill folder list",
        )
    await ctx.server_dependencies.ledger.propose_command(
        UnregisterHostFolder(name, ctx.caller_name)
    )
    return DeletedResourceResponse(index=ctx.local_cluster_state.index, name=name)


def _build_folder_row(state: State, folder: HostFolder) -> HostFolderRow:
    return HostFolderRow(
        **copy_shared_fields(folder, HostFolderRow),
        used_by=workloads_using_host_directory(state, folder.name),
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


CALLS = bind(
    calls.ListHostFolders.handled_by(list_host_folders),
    calls.RegisterHostFolder.handled_by(register_host_folder),
    calls.UnregisterHostFolder.handled_by(unregister_host_folder),
)
