"""`mill git delete-repository` deletes a hosted repository that no source follows any more."""

from __future__ import annotations

import click

from reconciler.api.calls.sources import DeleteRepository
from reconciler.cli.api_requests import send_call_and_print_result
from reconciler.cli.confirmation import can_ask
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import confirm_by_typing_name, sanitize_line
from reconciler.cli.settings import CliSettings


@click.command("delete-repository", cls=MillCommand)
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation")
@pass_settings
def delete_repository(settings: CliSettings, name: str, yes: bool) -> None:
    """Delete a repository that the cluster hosts.

    Fails while a source follows it. `mill git list` names the repositories without a source.

    Arguments:
      NAME: Repository name

    Examples:
      mill git delete-repository shop
    """
    if not yes and can_ask(settings):
        warning = f"This permanently deletes repository {sanitize_line(name)} with all its commits."
        confirm_by_typing_name(warning, "repository", name)
    send_call_and_print_result(
        settings,
        DeleteRepository(name),
        lambda response: f"{sanitize_line(response.name)}: deleted",
    )
