"""`mill completion`, and the callbacks that complete names from the cluster."""

from __future__ import annotations

import json

import click

from reconciler.api import lightweight_http_get
from reconciler.cli import contexts
from reconciler.cli.options import CliSettings, MillCommand
from reconciler.errors import MillError


@click.command("completion", cls=MillCommand)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]), metavar="SHELL")
@click.pass_context
def print_completion_script(context: click.Context, shell: str) -> None:
    """Print a shell completion script.

    The script completes commands, options, contexts, and the names of the cluster's services and
    nodes. The Debian package installs it for you.

    Arguments:
      SHELL: bash, zsh or fish

    Examples:
      mill completion bash > ~/.local/share/bash-completion/completions/mill
      mill completion zsh > "${fpath[1]}/_mill"
      mill completion fish > ~/.config/fish/completions/mill.fish
    """
    from click.shell_completion import BashComplete, FishComplete, ZshComplete

    completer = {"bash": BashComplete, "zsh": ZshComplete, "fish": FishComplete}[shell]
    click.echo(completer(context.find_root().command, {}, "mill", "_MILL_COMPLETE").source())


def complete_service_names(
    context: click.Context, _param: click.Parameter, prefix: str
) -> list[str]:
    """Return the names of the services that start with the prefix."""
    return _fetch_names(context, "services", prefix)


def complete_node_names(context: click.Context, _param: click.Parameter, prefix: str) -> list[str]:
    """Return the names of the nodes that start with the prefix."""
    return _fetch_names(context, "nodes", prefix)


def complete_context_names(
    _context: click.Context, _param: click.Parameter, prefix: str
) -> list[str]:
    """Return the names of the saved contexts that start with the prefix."""
    try:
        return sorted(name for name in contexts.load_contexts().clusters if name.startswith(prefix))
    except MillError:
        return []


def _fetch_names(context: click.Context, resource: str, prefix: str) -> list[str]:
    """Fetch the service or node names that start with `prefix`, for shell completion.

    Does not retry, and returns an empty list on failure, because an error message would garble the
    prompt.
    """
    try:
        cluster = contexts.resolve_cluster_context(context.ensure_object(CliSettings))
        body = lightweight_http_get.try_get_without_http_library(
            cluster.addresses,
            cluster.token,
            cluster.ca_pem(),
            lightweight_http_get.build_path_and_query([resource], [("stale", "ok")]),
        )
        names = [row["name"] for row in json.loads(body)[resource]] if body else []
    except (MillError, ValueError, KeyError):
        return []
    return [name for name in names if name.startswith(prefix)]
