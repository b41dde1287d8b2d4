"""Apply the commands that decide where workloads may run."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import (
    CommandRejectedError,
    ResourceMissingError,
    copy_mapping_with_key,
    copy_mapping_without_keys,
    emit_event,
)
from reconciler.fsm.apply_volumes import spec_of_container
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node

MAX_LABELS_PER_NODE = 64
MAX_FOLDERS = 256


def label_node(state: State, command: c.LabelNode) -> State:
    """Add a label to a node, or remove it. Running containers stay where they are."""
    node = _require_node(state, command.name)
    if command.off and command.label not in node.labels:
        raise ResourceMissingError(
            f"cannot remove the label: node {node.name} has no label {command.label}",
            "list the labels with: mill nodes",
        )
    labels = {*node.labels} - {command.label} if command.off else {*node.labels, command.label}
    if len(labels) == len(node.labels):
        return state
    if len(labels) > MAX_LABELS_PER_NODE:
        raise CommandRejectedError(
            f"cannot add the label: node {node.name} has reached the limit of "
            f"{MAX_LABELS_PER_NODE} labels",
            f"remove one with: mill label {node.name} LABEL --off",
        )
    labeled = replace(node, labels=tuple(sorted(labels)))
    return emit_event(
        replace(state, nodes=copy_mapping_with_key(state.nodes, node.name, labeled)),
        "",
        ClusterEventData(
            kind="node_labeled",
            subject=node.name,
            node=node.name,
            message=f"{'removed' if command.off else 'added'} {command.label}",
            by=command.by,
        ),
    )


def register_host_folder(state: State, command: c.RegisterHostFolder) -> State:
    """Register a host directory, or replace its settings. Running containers are not affected."""
    folder = command.folder
    for name in folder.nodes:
        if name not in state.absent_nodes:
            _require_node(state, name)
    existing = state.folders.get(folder.name)
    if existing == folder:
        return state
    if existing and replace(existing, registration=folder.registration) == folder:
        # Older nodes do not see this difference, so it gets no event.
        return replace(state, folders=copy_mapping_with_key(state.folders, folder.name, folder))
    if existing is None and len(state.folders) >= MAX_FOLDERS:
        raise CommandRejectedError(
            "cannot register the host directory: the cluster has reached the limit of "
            f"{MAX_FOLDERS} folders",
            "remove one with: mill folder remove NAME",
        )
    # Otherwise old and new replicas of one revision would see different files.
    if (
        existing
        and existing.path != folder.path
        and (users := workloads_using_host_directory(state, folder.name))
    ):
        raise CommandRejectedError(
            f"cannot change the path of folder {folder.name}: it is used by {', '.join(users)}",
            "register the new path under another name, and change the name in the manifest",
        )
    return emit_event(
        replace(state, folders=copy_mapping_with_key(state.folders, folder.name, folder)),
        "",
        ClusterEventData(
            kind="folder_set", subject=folder.name, message=folder.path, by=command.by
        ),
    )


def unregister_host_folder(state: State, command: c.UnregisterHostFolder) -> State:
    """Unregister a host directory that nothing uses. Its files are not touched."""
    if command.name not in state.folders:
        raise ResourceMissingError(
            f"cannot unregister the host directory: folder {command.name} not found",
            "list them with: mill folder list",
        )
    if users := workloads_using_host_directory(state, command.name):
        raise CommandRejectedError(
            f"cannot remove folder {command.name}: it is used by {', '.join(users)}",
            "remove the `folder` block from their manifests and deploy them first",
        )
    return emit_event(
        replace(state, folders=copy_mapping_without_keys(state.folders, command.name)),
        "",
        ClusterEventData(kind="folder_removed", subject=command.name, by=command.by),
    )


def workloads_using_host_directory(state: State, name: str) -> tuple[str, ...]:
    """Return the sorted names of the services, tasks and active containers that mount a registered
    host directory.
    """
    specs = (
        *map(state.live_spec, state.services),
        *(state.task_specs.get(task.spec_hash) for task in state.tasks.values()),
        *(spec_of_container(state, container) for container in state.active_allocs_and_runs()),
    )
    return tuple(
        sorted({spec.name for spec in specs if spec and any(m.name == name for m in spec.folders)})
    )


def set_node_devices(state: State, command: c.SetNodeDevices) -> State:
    """Store the Container Device Interface (CDI) names of a node's devices, such as GPUs. Running
    containers stay where they are.
    """
    node = replace(_require_node(state, command.node), cdi_devices=command.cdi_devices)
    return replace(state, nodes=copy_mapping_with_key(state.nodes, node.name, node))


def _require_node(state: State, name: str) -> Node:
    if name not in state.nodes:
        raise ResourceMissingError(f"node {name} not found", "list them with: mill nodes")
    return state.nodes[name]
