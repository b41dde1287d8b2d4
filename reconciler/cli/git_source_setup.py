"""Read the options of `mill git add` and `mill git set`, and print the steps that remain."""

from __future__ import annotations

from pathlib import Path
lazy import asyncio

import click

from reconciler.api.calls.sources import ShowSource
from reconciler.cli.api_requests import run_with_client
from reconciler.cli.output import print_lines, sanitize_line
from reconciler.cli.settings import CliSettings
from reconciler.errors import Unprocessable
from reconciler.util.text import decode_text, normalize_newlines
lazy from reconciler.api.client import Client
lazy from reconciler.api.types.sources import GitSourceResponse


def print_repository_setup(
    settings: CliSettings, source: GitSourceResponse, *, shows_deploy_key: bool
) -> None:
    """Print what a new or changed source needs at its forge, or the problem of its first sync."""
    if not (shows_deploy_key and _needs_deploy_key(source)) and settings.is_interactive:
        _report_first_sync(settings, source.name)
    print_repository_keys(settings, source, shows_deploy_key=shows_deploy_key)


def _needs_deploy_key(source: GitSourceResponse) -> bool:
    return bool(source.deploy_key) and not source.url.startswith(("http:", "https:"))


def print_repository_keys(
    settings: CliSettings, source: GitSourceResponse, *, shows_deploy_key: bool = True
) -> None:
    """Print a source's deploy key and, on a terminal, its new webhook secret."""
    if shows_deploy_key and _needs_deploy_key(source):
        print_lines(
            [
                f"  add this at {sanitize_line(source.url)} as a read-only deploy key:",
                sanitize_line(str(source.deploy_key)),
            ]
        )
    if settings.is_interactive and source.webhook_secret and not _is_local(source.url):
        print_lines(format_webhook_instructions(source.name, str(source.webhook_secret)))


def _report_first_sync(settings: CliSettings, name: str) -> None:
    """Wait briefly for a source's next sync and print any problem, such as a
    mistyped branch.
    """

    async def work(client: Client) -> GitSourceResponse:
        source = await client.call(ShowSource(name))
        for _ in range(20):
            if source.status != "waiting" or source.reason:
                break
            await asyncio.sleep(0.5)
            source = await client.call(ShowSource(name))
        return source

    source = run_with_client(settings, work)
    if source.reason and source.status != "synced":
        click.echo(f"  {source.status}: {sanitize_line(source.reason)}")


def format_webhook_instructions(name: str, secret: str) -> list[str]:
    """Format the webhook settings to enter at the forge. A webhook only triggers an early poll;
    regular polls find every push without one.
    """
    return [
        "  to deploy pushes immediately, add a webhook in the repository's settings:",
        f"    URL           https://HOST/.well-known/mill/hooks/{sanitize_line(name)}, with any "
        "HOST that resolves to this cluster",
        "    content type  application/json, push events only",
        f"    secret        {sanitize_line(secret)}",
        "  the secret is shown only once; create a new one with: mill git webhook "
        f"{sanitize_line(name)}",
    ]


def load_known_hosts(value: str) -> str:
    """Return known_hosts lines, given either directly or as the path of a file."""
    return value if " " in value.strip() else read_optional_file(value)


def read_optional_file(path: str) -> str:
    """Return the text of a file, or "" if no path is given."""
    if not path:
        return ""
    try:
        data = Path(path).expanduser().read_bytes()
    except OSError as error:
        raise Unprocessable(f"cannot read {path}: {error.strerror}") from error
    return normalize_newlines(decode_text(data, path))


def _is_local(url: str) -> bool:
    """Return True if the URL is a local directory, which has no forge."""
    return url.startswith(("/", "file:"))


def resolve_local_path(url: str) -> str:
    """Make a local path absolute so that the nodes can find it.

    Other URLs are returned unchanged.
    """
    if url in (".", "..") or url.startswith(("./", "../", "~")):
        return str(Path(url).expanduser().resolve())
    return url
