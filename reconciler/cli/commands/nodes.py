"""Commands for the cluster's nodes: `mill nodes`, `drain`, `undrain`, `remove` and `encrypt`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.nodes import (
    ConfigureEncryption,
    DrainNode,
    ListNodes,
    RemoveNode,
    UndrainNode,
)
from reconciler.api.calls.volumes import ListVolumes
from reconciler.cli.api_requests import (
    run_operation_with_progress,
    run_with_client,
    send_call,
    send_call_and_print_result,
    send_read_or_stale,
)
from reconciler.cli.commands.completion import complete_node_names
from reconciler.cli.commands.status import NODE_HEADERS, format_node_table_row
from reconciler.cli.options import EXIT_INTERRUPTED, MillCommand, pass_settings
from reconciler.cli.output import (
    format_cores,
    format_count,
    format_seconds,
    print_success,
    print_table,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError
from reconciler.util.sizes import format_approximate_size

if TYPE_CHECKING:
    from reconciler.api.client import Client
    from reconciler.api.sse import ProgressEventData
    from reconciler.api.types.rows import NodeTrafficEncryptionStatus
    from reconciler.api.types.volumes import OrphanedVolumeDataRow


KEY_POLL_INTERVAL_S, MAX_KEY_POLLS = 0.5, 60
"""Nodes that can reach each other switch to new keys within seconds."""


@click.command("nodes", cls=MillCommand)
@pass_settings
def list_nodes(settings: CliSettings) -> None:
    """List nodes and their reserved resources.

    CPU and MEMORY are the reservations; CPU includes defaults, and may exceed the node's cores.
    CPU USED and MEMORY USED are the current use of its containers.

    Examples:
      mill nodes
      mill nodes -o json
    """
    (response, raw), unresponsive = send_read_or_stale(settings, ListNodes())
    headers = [*NODE_HEADERS]
    rows = [[*format_node_table_row(row, unresponsive)] for row in response.nodes]
    if any(node.in_use for node in response.nodes):
        column = headers.index("MEMORY") + 1
        headers[column:column] = "CPU USED", "MEMORY USED"
        for cells, node in zip(rows, response.nodes, strict=True):
            use = node.in_use
            cells[column:column] = (
                (format_cores(round(use.cpu, 2)), format_approximate_size(use.memory))
                if use
                else ("-", "-")
            )
    if any(node.labels for node in response.nodes):
        headers.append("LABELS")
        for cells, node in zip(rows, response.nodes, strict=True):
            cells.append(",".join(node.labels or ()))
    if any(node.suspect for node in response.nodes):
        headers.append("SUSPECT")
        for cells, node in zip(rows, response.nodes, strict=True):
            cells.append(node.suspect or "-")
    print_table(settings, raw, headers, rows)
    if not settings.json:
        for warning in response.warnings or ():
            warn(warning, settings)


@click.command("drain", cls=MillCommand)
@click.argument("node", shell_complete=complete_node_names)
@click.option(
    "--timeout",
    default="10m",
    show_default=True,
    metavar="DURATION",
    help="Time limit after which the drain fails",
)
@pass_settings
def drain_node(settings: CliSettings, node: str, timeout: str) -> int:
    """Move all allocations off a node.

    Nothing new is scheduled on the node until `mill undrain`.

    Arguments:
      NODE: Node name

    Examples:
      mill drain node-2
      mill drain node-2 --timeout 30m
    """
    code = run_operation_with_progress(
        settings,
        lambda client: client.follow_job(DrainNode(node, timeout=timeout)),
        format_drain_step,
        f"the drain of {node} continues; follow it with: mill drain {node}, or cancel it "
        f"with: mill undrain {node}; end a volume's copy with: mill volume cancel NAME",
    )
    if code != EXIT_INTERRUPTED:
        for row in _list_rescues_and_orphans(settings, node):
            warn(
                f"{_describe_kept_files(row)} stays on {node}; before you remove the node, recover "
                f"it with: mill volume keep {row.id}",
                settings,
            )
    return code


def _list_rescues_and_orphans(settings: CliSettings, node: str) -> list[OrphanedVolumeDataRow]:
    """Return a node's rescues and orphaned data, or warn that they are unknown."""
    try:
        nodes = send_call(settings, ListNodes()).value.nodes
        if not any(row.name == node and row.status == "down" for row in nodes):
            return [
                row for row in send_call(settings, ListVolumes()).value.left if row.node == node
            ]
        reason = "it is down"
    except MillError as error:
        reason = error.what
    warn(f"cannot list the rescues that stay on {node}: {reason}", settings)
    return []


def _describe_kept_files(row: OrphanedVolumeDataRow) -> str:
    return f"{'rescue' if row.rescue else 'orphaned data'} {row.id} ({row.path} of {row.service})"


@click.command("undrain", cls=MillCommand)
@click.argument("node", shell_complete=complete_node_names)
@pass_settings
def undrain_node(settings: CliSettings, node: str) -> None:
    """Allow scheduling on a drained node again.

    Arguments:
      NODE: Node name

    Examples:
      mill undrain node-2
    """
    send_call_and_print_result(
        settings,
        UndrainNode(node),
        lambda response: f"{sanitize_line(response.name)}: eligible for scheduling again",
    )


@click.command("encrypt", cls=MillCommand)
@click.option(
    "--off",
    is_flag=True,
    help="Record that traffic between nodes is intentionally left unencrypted",
)
@pass_settings
def configure_node_encryption(settings: CliSettings, off: bool) -> int:
    """Enable encryption between nodes, or rotate its keys.

    Gives all nodes new keys for the traffic between their containers.

    Examples:
      mill encrypt

    See also:
      docs/reference/security.md#what-is-encrypted
    """

    async def work(client: Client) -> NodeTrafficEncryptionStatus:
        import asyncio

        started = await client.call(ConfigureEncryption(off=off))
        response: NodeTrafficEncryptionStatus = started
        for _ in range(MAX_KEY_POLLS):
            if response.generation == response.next_generation:
                break
            await asyncio.sleep(KEY_POLL_INTERVAL_S)
            response = (await client.call(ShowStatus())).encryption or response
        return response

    response = run_with_client(settings, work)
    done = response.generation == response.next_generation
    print_success(
        settings,
        response,
        lambda: (
            ["  encryption between nodes is disabled" if off else "  encrypted with new keys"]
            if done
            else []
        ),
    )
    if not done and not settings.json:
        warn(
            "the new keys are not in use yet: all nodes must first reach each other with them; "
            "check for problems with: mill status",
            settings,
        )
    return 0 if done else 1


@click.command("remove", cls=MillCommand)
@click.argument("node", shell_complete=complete_node_names)
@pass_settings
def remove_node(settings: CliSettings, node: str) -> None:
    """Remove a drained or lost node from the cluster.

    The node must have no allocations left.

    Arguments:
      NODE: Node name

    Examples:
      mill remove node-3
    """
    rows = _list_rescues_and_orphans(settings, node)  # a removed node reports nothing
    send_call_and_print_result(
        settings, RemoveNode(node), lambda response: f"{sanitize_line(response.name)}: removed"
    )
    for row in rows:
        warn(
            f"{_describe_kept_files(row)} exists only on that machine; copy its files from the "
            "directory that `mill leave` prints there, or rejoin the machine before "
            f"{row.until[:10]} and run: mill volume keep {row.id}",
            settings,
        )
    volumes = send_call(settings, ListVolumes()).value.volumes
    for volume in (volume for volume in volumes if volume.node == node):
        warn(
            f"the data of volume {volume.name} is still on that machine, in "
            f"volumes/{volume.folder}: "
            "rejoin the machine under the same name; if it is permanently lost, run: mill volume "
            f"forget --lost {volume.name}",
            settings,
        )


def format_drain_step(step: ProgressEventData) -> list[str]:
    """Format one progress event of a node drain as lines of text, in the same style as deploy
    progress.
    """
    service = sanitize_line(step.service)
    node = sanitize_line(step.node)
    if step.volume:
        service = f"volume {sanitize_line(step.volume)}"
    match step.phase:
        case "draining" if step.reason:
            return [f"  {sanitize_line(step.reason)}..."]
        case "draining":
            return [f"  draining {node} ({format_count(step.left or 0, 'allocation')})..."]
        case "leader":
            return [f"  leadership moved to {node}"]
        case "moving":
            return [f"  {service}: moving to {node}"]
        case "moved":
            return [f"  {service}: moved to {node}" if node else f"  {service}: moved"]
        case "warning":
            return [f"  warning: {sanitize_line(step.reason)}"]
        case "done":
            return [f"  drained ({format_seconds(step.elapsed)})"]
        case "failed":
            return [f"  not drained ({format_seconds(step.elapsed)}): {sanitize_line(step.reason)}"]
        case _:  # a phase from a newer version
            return []
