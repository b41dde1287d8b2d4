"""`mill version` and `mill help`."""

from __future__ import annotations

import click

from reconciler.api.calls.nodes import ListNodes
from reconciler.cli.api_requests import send_read_or_stale
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import print_result, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError
from reconciler.version import VERSION


@click.command("version", cls=MillCommand)
@click.option("--client", "client_only", is_flag=True, help="Do not contact the cluster")
@pass_settings
def show_versions(settings: CliSettings, client_only: bool) -> None:
    """Show the versions of the client and the cluster's nodes.

    If no cluster can be reached, prints the client's version and a warning, and exits with 0.

    Examples:
      mill version
      mill version --client
    """
    nodes: dict[str, str] = {}
    if not client_only:
        try:
            reply, _ = send_read_or_stale(settings, ListNodes())
            nodes = {node.name: node.version or "unknown" for node in reply.value.nodes}
        except MillError as error:
            warn(f"cannot get the cluster's version: {error.what}", settings)
    lines = [f"Client: {VERSION}"]
    for release in sorted(set(nodes.values())):
        names = ", ".join(name for name in nodes if nodes[name] == release)
        lines.append(sanitize_line(f"Cluster: {release} ({names})"))
    print_result(
        settings,
        {"client": VERSION, "nodes": [{"name": name, "version": nodes[name]} for name in nodes]},
        lambda: lines,
    )


@click.command("help", cls=MillCommand)
@click.argument("names", nargs=-1, metavar="[COMMAND]...")
@click.option("--all", "describes_all", is_flag=True, help="Describe all commands")
@click.pass_context
def show_help(context: click.Context, names: tuple[str, ...], describes_all: bool) -> None:
    """Show help for a command.

    Arguments:
      COMMAND: Command and subcommand

    Examples:
      mill help --all
      mill help volume restore
    """
    current = context.find_root()
    current.meta["describes_all_commands"] = describes_all
    for name in names:
        command = None
        if isinstance(current.command, click.Group):
            _, command, _ = current.command.resolve_command(current, [name])
        if command is None or not command.help:
            raise click.UsageError(f"'{current.command_path}' has no command {name!r}", current)
        current = click.Context(command, parent=current, info_name=name)
    click.echo(current.get_help())
