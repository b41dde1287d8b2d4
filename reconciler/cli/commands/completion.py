"""`mill completion`, and the callbacks that complete names from the cluster."""

from __future__ import annotations

import click
import msgspec

from reconciler.api import lightweight_http_get
from reconciler.api.calls import Call
from reconciler.cli import contexts
from reconciler.cli.options import MillCommand
from reconciler.cli.settings import CliSettings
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
    from reconciler.api.calls.services import ListServices

    response = _try_read(context, ListServices())
    return (
        [row.name for row in response.services if row.name.startswith(prefix)] if response else []
    )


def complete_node_names(context: click.Context, _param: click.Parameter, prefix: str) -> list[str]:
    """Return the names of the nodes that start with the prefix."""
    from reconciler.api.calls.nodes import ListNodes

    response = _try_read(context, ListNodes())
    return [row.name for row in response.nodes if row.name.startswith(prefix)] if response else []


def _try_read[R: msgspec.Struct](context: click.Context, call: Call[R]) -> R | None:
    """Send a read for shell completion.

    Does not retry, and returns None on failure, because an error message would garble the prompt.
    """
    try:
        cluster = contexts.resolve_cluster_context(context.ensure_object(CliSettings))
        raw = lightweight_http_get.try_get_without_http_library(
            cluster.addresses, cluster.token, cluster.ca_pem(), call.to_http(stale=True).target
        )
        return call.decode(raw) if raw else None
    except MillError, msgspec.DecodeError:
        return None
