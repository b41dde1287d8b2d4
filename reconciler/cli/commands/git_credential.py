"""`mill git credential`: git's credential helper. Every push waits for it, so it imports little."""

from __future__ import annotations

import sys
from dataclasses import replace

import click

from reconciler.api.address import address_to_base_url
from reconciler.cli import contexts
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.settings import CliSettings
from reconciler.cli.sign_on_expiry import (
    format_sign_in_hint,
    has_sign_in_expired,
    warn_if_sign_in_ends_soon,
)
from reconciler.errors import MillError
lazy from reconciler.cli.output import sanitize_line

GIT_USERNAME = "mill"


@click.command("credential", cls=MillCommand, hidden=True)
@click.argument("action")
@pass_settings
def run_git_credential_helper(settings: CliSettings, action: str) -> None:
    """Supply the context's token to git.

    This is a credential helper, see gitcredentials(7). `mill git remote` configures git to call it.

    Arguments:
      ACTION: Operation that git requests: get, store or erase

    Examples:
      mill git credential get
    """
    request = dict(line.rstrip("\n").partition("=")[::2] for line in sys.stdin)
    if action != "get":
        return  # the context already stores the token, and git reports a rejected one
    address = f"{request.get('protocol', '')}://{request.get('host', '')}"
    try:
        cluster = contexts.resolve_cluster_context(
            replace(settings, address="" if settings.context else address)
        )
    except MillError as error:
        click.echo(f"mill: {sanitize_line(str(error))}", err=True)
        return
    if cluster.token and (
        not settings.context or address in map(address_to_base_url, cluster.addresses)
    ):
        warn_if_sign_in_ends_soon(settings, cluster)
        if has_sign_in_expired(cluster):  # the cluster's refusal cannot name the right host
            click.echo(f"mill: your sign-in has expired; {format_sign_in_hint(cluster)}", err=True)
        click.echo(f"username={GIT_USERNAME}\npassword={cluster.token}")
