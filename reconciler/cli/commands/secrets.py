"""`mill secret`. Secret values come from an argument or standard input, and are not echoed."""

from __future__ import annotations

import sys

import click
from msgspec import UNSET

from reconciler.api.calls.secrets import (
    AssignSecretToSource,
    DeleteSecret,
    ListSecrets,
    SetSecret,
    ShowSecret,
)
from reconciler.api.types.declared_secrets import AssignSecretToSourceRequest
from reconciler.api.types.rows import SetSecretRequest
from reconciler.cli.api_requests import send_call, send_call_and_print_result
from reconciler.cli.options import MillGroup, pass_settings, project_filter_option
from reconciler.cli.output import format_age, print_json, print_result, print_table, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Malformed
from reconciler.util.text import InvalidTextError, is_multiline, parse_value_file
lazy from reconciler.language.shared_limits_and_parsers import SECRET_NAME_RE

MAX_VALUE_BYTES = 2 * 1024 * 1024
"""The API's size limit for a request body."""


@click.group("secret", cls=MillGroup)
def secret_command_group() -> None:
    """Manage secrets.

    Manifests refer to a secret as `${secret(NAME)}`.

    Examples:
      mill secret set db.password < password.txt
      mill secret list
    """


@secret_command_group.command("set")
@click.argument("name")
@click.argument("value", required=False)
@click.option(
    "--registry",
    "registries",
    multiple=True,
    metavar="HOST",
    help="Image registry host to which this secret may be sent as a login (`registry_auth`); if no "
    "secret value is given, the current value is kept",
)
@click.option(
    "--allow-empty", is_flag=True, help="Replace the secret's value even with an empty one"
)
@pass_settings
def set_secret(
    settings: CliSettings,
    name: str,
    value: str | None,
    registries: tuple[str, ...],
    allow_empty: bool,
) -> None:
    """Create or update a secret.

    Arguments:
      NAME: Secret name
      VALUE: New value; if omitted or -, it is read from standard input

    Examples:
      mill secret set db.password < password.txt
      mill secret set ghcr --registry ghcr.io < credentials.txt

    See also:
      docs/reference/secrets.md#store-a-secret
    """
    _check_secret_name(name)
    new_value: str | None
    if registries and value is None and not allow_empty and _secret_exists(settings, name):
        # Only the registries may be changing: do not prompt, and keep the value if stdin is empty.
        new_value = (None if sys.stdin.isatty() else _read_secret_value(name, settings)) or None
    elif value is None or value == "-":
        new_value = _read_secret_value(name, settings)
    else:  # $(cat FILE) keeps the carriage return of a file saved on Windows
        new_value = value.removesuffix("\r")
        _warn_if_stripped(() if new_value == value else ("its final carriage return",), settings)
    send_call_and_print_result(
        settings,
        SetSecret(
            name,
            SetSecretRequest(
                UNSET if new_value is None else new_value, registries, allow_empty or UNSET
            ),
        ),
        lambda response: (
            f"{response.name}: set (version {response.version})"
            + (f", but {response.warning}" if response.warning else "")
            if new_value is not None
            else f"{response.name}: may be sent to {', '.join(registries)}"
        ),
    )


@secret_command_group.command("get")
@click.argument("name")
@pass_settings
def print_secret_value(settings: CliSettings, name: str) -> None:
    """Print the value of a secret.

    Arguments:
      NAME: Secret name

    Examples:
      mill secret get db.password
    """
    response, raw = send_call(settings, ShowSecret(name))
    if settings.json:
        print_json(raw)
    else:
        ends_with_newline = response.value.endswith("\n") and is_multiline(response.value)
        # So that piping it back stores the same value.
        click.echo(response.value, nl=not ends_with_newline)


@secret_command_group.command("list")
@project_filter_option
@click.option(
    "-l", "--long", is_flag=True, help="Print the table even if the output is not a terminal"
)
@pass_settings
def list_secrets(settings: CliSettings, long: bool, project: str | None) -> None:
    """List secrets with their versions, sources and users.

    Values are never shown. If the output is not a terminal, only the names are printed.

    Examples:
      mill secret list
    """
    response, raw = send_call(settings, ListSecrets(project=project or ""))
    if not long and not sys.stdout.isatty():  # scripts read one name per line
        print_result(settings, raw, lambda: [row.name for row in response.secrets])
        return
    print_table(
        settings,
        raw,
        ("NAME", "VERSION", "AGE", "SOURCE", "FILE", "USED BY"),
        [
            (
                row.name,
                str(row.version or "-"),
                format_age(row.version_created_at or None),
                row.source or "-",
                row.file or "-",
                ", ".join(row.used_by or ()) or "-",
            )
            for row in response.secrets
        ],
        optional_columns=("FILE",),
        empty="no secrets",
    )


@secret_command_group.command("assign")
@click.argument("name")
@click.argument("source")
@pass_settings
def assign_secret_to_git_source(settings: CliSettings, name: str, source: str) -> None:
    """Allow a git source to manage an existing secret.

    A source may write only new secrets and its own. Use this to move a secret that was set manually
    into a SOPS file. Its value stays the same until a commit changes it.

    Arguments:
      NAME: Secret name
      SOURCE: Source name

    Examples:
      mill secret assign stripe.key prod

    See also:
      docs/reference/secrets.md
    """

    send_call_and_print_result(
        settings,
        AssignSecretToSource(name, AssignSecretToSourceRequest(source)),
        lambda response: f"{response.name}: may now be declared by source {response.source}",
    )


@secret_command_group.command("delete")
@click.argument("name")
@pass_settings
def delete_secret(settings: CliSettings, name: str) -> None:
    """Delete an unused secret.

    Arguments:
      NAME: Secret name

    Examples:
      mill secret delete old.key
    """
    send_call_and_print_result(
        settings,
        DeleteSecret(name),
        lambda response: f"{response.name}: deleted",
    )


def _secret_exists(settings: CliSettings, name: str) -> bool:
    listing = send_call(settings, ListSecrets()).value
    return any(row.name == name for row in listing.secrets)


def _check_secret_name(name: str) -> None:
    """Raise Malformed if the name is not a valid secret name in the manifest language. Runs before
    the prompt for a value.
    """
    if not SECRET_NAME_RE.fullmatch(name):
        raise Malformed(
            f"invalid secret name {name[:60]!r}",
            hint="use up to 128 letters, digits, '.', '_' and '-', starting with a letter or digit",
        )


def _read_secret_value(name: str, settings: CliSettings) -> str:
    """Read a secret's value from a hidden prompt or from standard input. The trailing newline is
    removed from a single-line value.
    """
    if sys.stdin.isatty():
        entered = click.prompt(f"value of {name}", hide_input=True, err=True)
        assert isinstance(entered, str)
        return entered
    data = sys.stdin.buffer.read(MAX_VALUE_BYTES + 1)
    if len(data) > MAX_VALUE_BYTES:
        raise Malformed(
            "cannot set the secret: the value exceeds the limit of 2 MiB",
            hint="store large files in an image or a volume",
        )
    try:
        value, stripped = parse_value_file(data)
    except InvalidTextError, UnicodeDecodeError:
        raise Malformed(
            "cannot set the secret: the value is not valid UTF-8",
            hint="encode it first, for example with base64",
        ) from None
    _warn_if_stripped(stripped, settings)
    return value


def _warn_if_stripped(stripped: tuple[str, ...], settings: CliSettings) -> None:
    """Warn about anything stripped from a secret's value, since the user cannot see the stored
    value.
    """
    if stripped:
        warn(f"stripped from the value: {' and '.join(stripped)}", settings)
