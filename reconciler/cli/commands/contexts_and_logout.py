"""`mill context`, `mill whoami` and `mill logout`: the cluster and the token in use."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import click

from reconciler.api.calls.tokens import ShowCallerToken
from reconciler.cli import contexts
from reconciler.cli.api_requests import send_call
from reconciler.cli.commands.tokens import format_token_options, format_token_scope
from reconciler.cli.options import MillCommand, MillGroup, complete_context_names, pass_settings
from reconciler.cli.output import print_result, print_success, print_table, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, NotFound

if TYPE_CHECKING:
    pass

_force_option = click.option(
    "--force",
    is_flag=True,
    help="Remove the context even if it belongs to this machine's node or to `mill dev`",
)


@click.group("context", cls=MillGroup)
def context_command_group() -> None:
    """List, switch and remove saved clusters.

    A context holds a cluster's addresses, a token and its CA certificate. `mill login`,
    `mill init`, `mill join` and `mill dev` each save one.

    Examples:
      mill context list
      mill context use production
    """


@context_command_group.command("list")
@pass_settings
def list_contexts(settings: CliSettings) -> None:
    """List saved contexts.

    Examples:
      mill context list
    """
    saved = contexts.load_contexts()
    clusters = sorted(saved.clusters.items())
    document = {
        "current": saved.current or None,
        "contexts": [{"name": name, "addresses": cluster.addresses} for name, cluster in clusters],
    }
    print_table(
        settings,
        document,
        ("NAME", "CURRENT", "ADDRESSES"),
        [
            (name, "*" if name == saved.current else "", ",".join(cluster.addresses))
            for name, cluster in clusters
        ],
        empty="no contexts yet: add one with mill login",
    )


@context_command_group.command("use")
@click.argument("name", shell_complete=complete_context_names)
@pass_settings
def use_context(settings: CliSettings, name: str) -> None:
    """Switch the current context.

    Arguments:
      NAME: Context name, from `mill context list`

    Examples:
      mill context use production
    """
    contexts.switch_context(name)
    print_success(
        settings, {"current": name}, lambda: [f"  switched to context {sanitize_line(name)}"]
    )
    warn_of_overrides(settings)


@context_command_group.command("remove")
@click.argument("name", shell_complete=complete_context_names)
@_force_option
@pass_settings
def remove_context(settings: CliSettings, name: str, force: bool) -> None:
    """Remove a context from this computer.

    Its token stays valid until it expires or an admin runs `mill token revoke`.

    Arguments:
      NAME: Context name, from `mill context list`

    Examples:
      mill context remove staging
    """
    _forget_context(settings, name, force)


@click.command("logout", cls=MillCommand)
@_force_option
@pass_settings
def log_out(settings: CliSettings, force: bool) -> None:
    """Log out of a cluster.

    Removes the current context, or the one given by --context, from this computer. Its token stays
    valid until it expires or an admin runs `mill token revoke`.

    Examples:
      mill logout
      mill logout --context staging
    """
    name = settings.context or contexts.load_contexts().current
    if not name:
        raise NotFound(
            "cannot log out: there is no current context",
            hint="list the saved contexts with: mill context list",
        )
    _forget_context(settings, name, force)
    warn_of_overrides(settings)


@click.command("whoami", cls=MillCommand)
@pass_settings
def show_current_identity(settings: CliSettings) -> None:
    """Show the name and role of the token in use.

    Examples:
      mill whoami
      mill whoami --context staging
    """
    token, raw = send_call(settings, ShowCallerToken())
    fields = {
        "Name": token.name,
        "Token ID": token.id,
        "Role": token.role + format_token_options(token),
        "Grants" if token.grants else "Services": format_token_scope(token, ", ") or "all",
        "Expires": token.expires_at or "never",
        "Cluster": ", ".join(contexts.resolve_cluster_context(settings).addresses),
    }
    print_result(
        settings,
        raw,
        lambda: (
            [sanitize_line(token.name)]
            if settings.quiet
            else [f"{label + ':':<10}{sanitize_line(value)}" for label, value in fields.items()]
        ),
    )


def _forget_context(settings: CliSettings, name: str, force: bool) -> None:
    data_dir = contexts.get_context(name).data
    if data_dir and not force:
        # No login line exists for such a context, so `mill login` cannot bring it back.
        raise Conflict(
            f"context {name} cannot be removed safely: it holds the admin token of the cluster in "
            f"{data_dir}",
            hint="make sure that you have another admin token, then repeat with --force",
        )
    contexts.delete_context(name)
    print_success(
        settings,
        {"removed": name},
        lambda: [
            f"  removed context {sanitize_line(name)}; its token stays valid until it expires or "
            "is revoked"
        ],
    )


def warn_of_overrides(settings: CliSettings) -> None:
    for variable in ("MILL_ADDRESS", "MILL_TOKEN"):
        if os.environ.get(variable):
            warn(f"{variable} is set and overrides the current context", settings)
