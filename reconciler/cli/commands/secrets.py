"""`mill secret` and `mill certificates`. Secret values come from an argument or standard input, and
are not echoed.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from reconciler.cli.contexts import fetch_api_resource, send_write_request_and_print_result
from reconciler.cli.options import CliSettings, MillGroup, RenamedOption, pass_settings
from reconciler.cli.output import (
    format_count,
    format_table,
    print_json,
    print_lines,
    print_result,
    sanitize_line,
    warn,
)
from reconciler.errors import Malformed
from reconciler.util import files

if TYPE_CHECKING:
    from reconciler.api.client import Client
    from reconciler.api.types.rows import (
        CertificatesResponse,
        HostCertificateRow,
        SecretList,
        SecretValueResponse,
    )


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
@pass_settings
def set_secret(
    settings: CliSettings, name: str, value: str | None, registries: tuple[str, ...]
) -> None:
    """Create or update a secret.

    Arguments:
      NAME: Secret name
      VALUE: New value; if omitted or -, it is read from standard input

    Examples:
      mill secret set db.password < password.txt
      mill secret set ghcr --registry ghcr.io < credentials.txt

    See also:
      docs/security.md#secrets
    """
    _check_secret_name(name)
    new_value: str | None
    if registries and value is None and _secret_exists(settings, name):
        # Only the registries may be changing: do not prompt, and keep the value if stdin is empty.
        new_value = (None if sys.stdin.isatty() else _read_secret_value(name, settings)) or None
    elif value is None or value == "-":
        new_value = _read_secret_value(name, settings)
    else:  # $(cat FILE) keeps the carriage return of a file saved on Windows
        new_value = value.removesuffix("\r")
        _warn_if_stripped(() if new_value == value else ("its final carriage return",), settings)
    send_write_request_and_print_result(
        settings,
        lambda client: client.set_secret(name, new_value, registries),
        lambda response: (
            f"{response.name}: set (version {response.version})"
            if new_value is not None
            else f"{response.name}: may be sent to {', '.join(registries)}"
        ),
    )
    if new_value == "":  # likely a missing file, or a command that failed before the pipe
        warn(f"the value of {name} is empty", settings)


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
    response: SecretValueResponse = fetch_api_resource(settings, "secrets", name)
    if settings.json:
        print_json(response)
    else:
        ends_with_newline = response.value.endswith("\n") and files.is_multiline(response.value)
        click.echo(
            response.value, nl=not ends_with_newline
        )  # so that piping it back stores the same value


@secret_command_group.command("list")
@pass_settings
def list_secrets(settings: CliSettings) -> None:
    """List the names of all secrets.

    On a terminal, a secret that a git source declares is followed by that source and its file.

    Examples:
      mill secret list
    """
    response: SecretList = fetch_api_resource(settings, "secrets")
    # Scripts read one name per line.
    shows_sources = sys.stdout.isatty() and not settings.quiet
    print_result(
        settings,
        response,
        lambda: [
            f"{row.name}  (source {row.source}, {sanitize_line(str(row.file))})"
            if shows_sources and row.source
            else row.name
            for row in response.secrets
        ],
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
      docs/secrets.md
    """
    from reconciler.api.types.declared_secrets import AssignSecretToSourceRequest

    send_write_request_and_print_result(
        settings,
        lambda client: client.assign_secret(name, AssignSecretToSourceRequest(source)),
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
    send_write_request_and_print_result(
        settings,
        lambda client: client.delete_secret(name),
        lambda response: f"{response.name}: deleted",
    )


def _secret_exists(settings: CliSettings, name: str) -> bool:
    listing: SecretList = fetch_api_resource(settings, "secrets")
    return any(row.name == name for row in listing.secrets)


def _check_secret_name(name: str) -> None:
    """Raise Malformed if the name is not a valid secret name in the manifest language. Runs before
    the prompt for a value.
    """
    from reconciler.language.name_and_size_limits import SECRET_NAME_RE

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
        value, stripped = files.parse_value_file(data)
    except UnicodeDecodeError:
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


# -- automatic HTTPS certificates ------------------------------------------------------------------

CERTIFICATE_HEADERS = ("HOST", "CERTIFICATE", "EXPIRES", "STATUS")
MAX_FILE_BYTES = 64 * 1024


@click.group("certificates", cls=MillGroup, invoke_without_command=True)
@click.pass_context
def show_certificates(context: click.Context) -> None:
    """Manage automatic HTTPS certificates.

    Without a command, shows the certificate authority and the status of each host.

    Examples:
      mill certificates
      mill certificates set letsencrypt --email ops@example.com --agree-tos
    """
    if context.invoked_subcommand is None:
        settings = context.ensure_object(CliSettings)
        response: CertificatesResponse = fetch_api_resource(settings, "certificates")
        _print_certificates(settings, response)


@show_certificates.command("set")
@click.argument("authority", required=False)
@click.option(
    "--email",
    "--contact",
    "contact",
    cls=RenamedOption,
    multiple=True,
    metavar="ADDRESS",
    help="Contact address for the ACME account",
)
@click.option(
    "--agree-tos",
    "--agree",
    "agree",
    cls=RenamedOption,
    is_flag=True,
    help="Accept the certificate authority's terms of service",
)
@click.option(
    "--public-ip",
    "--leads-here",
    "addresses",
    cls=RenamedOption,
    multiple=True,
    metavar="IP",
    help="Public IP or network that your domains may resolve to besides the nodes, such as a load "
    "balancer's; `any` skips the DNS check, and `none` clears the list",
)
@click.option(
    "--dns-task",
    metavar="TASK",
    help="Task that solves DNS-01 challenges for wildcard certificates: it must create the TXT "
    "record $ACME_NAME with the value $ACME_VALUE; '' for none",
)
@click.option(
    "--ca-file",
    "--root",
    "root",
    cls=RenamedOption,
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="CA certificate that signed a private ACME server's own HTTPS certificate",
)
@click.option(
    "--profile",
    metavar="NAME",
    help="ACME certificate profile (default: the one with the longest validity)",
)
@click.option(
    "--eab-kid",
    "--customer",
    "customer",
    cls=RenamedOption,
    metavar="ID",
    help="External Account Binding key ID",
)
@click.option(
    "--eab-key-file",
    "--key-file",
    "key_file",
    cls=RenamedOption,
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="File with the External Account Binding HMAC key, or - for standard input",
)
@pass_settings
def configure_certificate_authority(
    settings: CliSettings,
    authority: str | None,
    contact: tuple[str, ...],
    agree: bool,
    addresses: tuple[str, ...],
    dns_task: str | None,
    root: Path | None,
    profile: str | None,
    customer: str | None,
    key_file: Path | None,
) -> None:
    """Enable automatic certificates for all hosts.

    Certificates are ordered and renewed through ACME. Settings that are not given stay unchanged.

    Arguments:
      AUTHORITY: letsencrypt, letsencrypt-staging (for testing; browsers do not trust it), or the
        URL of an ACME directory

    Examples:
      mill certificates set letsencrypt --email ops@example.com --agree-tos
      mill certificates set https://ca.example.com/acme --eab-kid kid-1 --eab-key-file eab.key

    See also:
      docs/https.md
    """
    from reconciler.executor.requests import ConfigureAcmeRequest

    body = ConfigureAcmeRequest(
        authority=authority,
        contact=contact or None,
        agree=agree,
        addresses=tuple(address for address in addresses if address != "none")
        if addresses
        else None,
        dns_task=dns_task,
        root=_read_text_file(root) if root else None,
        profile=profile,
        customer=customer,
        customer_key=_read_text_file(key_file).strip() if key_file else None,
    )
    send_write_request_and_print_result(
        settings,
        lambda client: client.set_certificates(body),
        lambda response: (
            f"{sanitize_line(response.authority)} now issues certificates for "
            f"{format_count(len(response.hosts), 'host')}; check progress with: mill certificates"
        ),
    )


@show_certificates.command("renew")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@pass_settings
def renew_certificate(settings: CliSettings, hosts: tuple[str, ...]) -> None:
    """Renew certificates now.

    Use it after a key is compromised, or to retry a failed order immediately.

    Arguments:
      HOST: Host names

    Examples:
      mill certificates renew shop.example.com
    """

    async def work(client: Client) -> CertificatesResponse:
        for host in hosts[:-1]:
            await client.renew_certificate(host)
        return await client.renew_certificate(hosts[-1])

    send_write_request_and_print_result(
        settings,
        work,
        lambda _: "\n  ".join(
            f"{sanitize_line(host)}: new certificate requested" for host in hosts
        ),
    )


@show_certificates.command("forget")
@pass_settings
def disable_automatic_certificates(settings: CliSettings) -> None:
    """Stop ordering and renewing certificates.

    Existing certificates are served until they expire.

    Examples:
      mill certificates forget
    """
    send_write_request_and_print_result(
        settings,
        lambda client: client.forget_certificates(),
        lambda _: "automatic certificates are disabled",
    )


def _print_certificates(settings: CliSettings, response: CertificatesResponse) -> None:
    if settings.json:
        print_json(response)
        return
    if not response.authority:
        if not settings.quiet:
            click.echo(
                "  no ACME server is configured; set one with: mill certificates set "
                "letsencrypt --email YOU@EXAMPLE.COM --agree-tos"
            )
    elif not settings.quiet:
        click.echo(
            f"{sanitize_line(response.authority)} issues certificates; contact: "
            f"{sanitize_line(', '.join(response.contact))}"
        )
    if response.error:
        warn(response.error, settings)
    if response.hosts and (response.authority or any(row.ends for row in response.hosts)):
        print_lines(
            format_table(
                CERTIFICATE_HEADERS,
                [_certificate_row(row) for row in response.hosts],
                quiet=settings.quiet,
                width=settings.terminal_width,
            )
        )
    if response.account and not settings.quiet:
        click.echo(f"account {sanitize_line(response.account)}")


def _certificate_row(row: HostCertificateRow) -> tuple[str, ...]:
    status = row.error or ("requesting a new certificate" if row.ordering else "")
    return (row.host, row.authority or "cluster CA", str(row.ends or "")[:10] or "-", status or "-")


def _read_text_file(path: Path) -> str:
    """Read a small text file, or standard input if the path is `-`."""
    data = (
        sys.stdin.buffer.read(MAX_FILE_BYTES + 1)
        if str(path) == "-"
        else path.read_bytes()[: MAX_FILE_BYTES + 1]
    )
    if len(data) > MAX_FILE_BYTES:
        raise Malformed(
            f"{path} exceeds the limit of 64 KiB",
            hint="specify the file that contains the key or root certificate",
        )
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise Malformed(
            f"{path} is not a text file", hint="use a PEM file, which starts with -----BEGIN"
        ) from None
