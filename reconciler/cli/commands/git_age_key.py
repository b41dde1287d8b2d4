"""`mill git key`: print the age key for which a source's SOPS files are encrypted."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from reconciler.cli.api_requests import fetch_api_resource
from reconciler.cli.options import CliSettings, MillCommand, pass_settings
from reconciler.cli.output import print_result

if TYPE_CHECKING:
    from reconciler.api.types.declared_secrets import SourceAgeKey


@click.command("key", cls=MillCommand)
@click.argument("name")
@pass_settings
def print_source_age_key(settings: CliSettings, name: str) -> None:
    """Print a source's public age key.

    Add it to the recipients of the SOPS files that the source's `secret` blocks read. The key is
    created on first use, and stays the same if the source is removed and added again.

    Arguments:
      NAME: Source name

    Examples:
      mill git key prod

    See also:
      docs/secrets.md
    """
    response: SourceAgeKey = fetch_api_resource(settings, "sources", name, "key")
    print_result(settings, response, lambda: [response.key])
