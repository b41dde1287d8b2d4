"""`mill label` and `mill folder`: manage the node labels and host directories that decide where
workloads may run.
"""

from __future__ import annotations

import click

from reconciler.api.calls.folders import ListHostFolders, RegisterHostFolder, UnregisterHostFolder
from reconciler.api.calls.nodes import LabelNode, UnlabelNode
from reconciler.api.types.folders import RegisterHostFolderRequest
from reconciler.cli.api_requests import send_call, send_call_and_print_result
from reconciler.cli.commands.completion import complete_node_names
from reconciler.cli.options import MillCommand, MillGroup, pass_settings
from reconciler.cli.output import print_table, sanitize_line
from reconciler.cli.settings import CliSettings

FOLDER_HEADERS = ("FOLDER", "PATH", "NODES", "MOUNT", "FOR", "USED BY")


@click.command("label", cls=MillCommand)
@click.argument("node", shell_complete=complete_node_names)
@click.argument("name", metavar="LABEL")
@click.option("--off", is_flag=True, help="Remove the label; running containers are not stopped")
@pass_settings
def label_node(settings: CliSettings, node: str, name: str, off: bool) -> None:
    """Add a label to a node, or remove one.

    A service or task with `nodes = ["LABEL"]` runs only on nodes with that label. `mill nodes`
    lists the labels.

    Arguments:
      NODE: Node name
      LABEL: Label, such as gpu

    Examples:
      mill label node-3 gpu
      mill label node-3 gpu --off

    See also:
      docs/reference/placement.md
    """
    send_call_and_print_result(
        settings,
        UnlabelNode(node, name) if off else LabelNode(node, name),
        lambda row: sanitize_line(
            f"{row.name}: labels {', '.join(row.labels)}"
            if row.labels
            else f"{row.name}: no labels"
        ),
    )


@click.group("folder", cls=MillGroup)
def host_folder_command_group() -> None:
    """Manage the host directories that containers may mount.

    An admin registers a directory under a name, and a manifest mounts it with a `folder` block.
    mill never creates, changes, backs up or deletes the directory.

    Examples:
      mill folder set media /mnt/nas/media --nodes node-2 --for transcoder
      mill folder list

    See also:
      docs/reference/placement.md#mount-a-host-directory
    """


@host_folder_command_group.command("set")
@click.argument("name")
@click.argument("path")
@click.option(
    "--nodes",
    required=True,
    multiple=True,
    metavar="NODE,...",
    help="Nodes on which the host directory exists with the same content, such as a shared NFS "
    "mount",
)
@click.option(
    "--for",
    "workloads",
    required=True,
    multiple=True,
    metavar="NAME,...",
    help="Services and tasks that may mount the directory",
)
@click.option(
    "--mount",
    default="",
    metavar="PATH",
    help="Mount point that must be mounted before a container may start (default: the one that "
    "each node finds the directory on)",
)
@pass_settings
def register_host_folder(
    settings: CliSettings,
    name: str,
    path: str,
    nodes: tuple[str, ...],
    workloads: tuple[str, ...],
    mount: str,
) -> None:
    """Register a host directory, or replace its settings.

    Each node learns the mount that holds the directory, and starts no container on it while that
    mount is missing. Repeat this command if you have removed the mount on purpose.

    Arguments:
      NAME: Name that manifests use
      PATH: Absolute path on the nodes

    Examples:
      mill folder set media /mnt/nas/media --nodes node-2,node-3 --for transcoder

    See also:
      docs/reference/placement.md#mount-a-host-directory
    """

    body = RegisterHostFolderRequest(
        path=path, nodes=_split_names(nodes), workloads=_split_names(workloads), mount=mount
    )
    send_call_and_print_result(
        settings,
        RegisterHostFolder(name, body),
        lambda row: sanitize_line(
            f"{row.name}: {row.path} on {', '.join(row.nodes)}, for {', '.join(row.workloads)}"
        ),
    )


@host_folder_command_group.command("list")
@pass_settings
def list_host_folders(settings: CliSettings) -> None:
    """List the registered host directories.

    Examples:
      mill folder list
    """
    response, raw = send_call(settings, ListHostFolders())
    rows = [
        [
            row.name,
            row.path,
            ",".join(row.nodes),
            row.mount,
            ",".join(row.workloads),
            ",".join(row.used_by),
        ]
        for row in response.folders
    ]
    print_table(
        settings,
        raw,
        FOLDER_HEADERS,
        rows,
        empty="no folders; register one with: mill folder set",
    )


@host_folder_command_group.command("remove")
@click.argument("name")
@pass_settings
def unregister_host_folder(settings: CliSettings, name: str) -> None:
    """Remove a folder from the cluster, and leave its files in place.

    Arguments:
      NAME: Folder name

    Examples:
      mill folder remove media
    """
    send_call_and_print_result(
        settings,
        UnregisterHostFolder(name),
        lambda response: f"{sanitize_line(response.name)}: removed; its files are untouched",
    )


def _split_names(values: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name.strip() for value in values for name in value.split(",") if name.strip())
