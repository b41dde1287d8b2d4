"""`mill git set`: change the settings of a git source in place."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable

import click
import msgspec
from click.core import ParameterSource

from reconciler.api.calls.sources import ChangeSource, ShowSource
from reconciler.api.types.edit_source_settings import UpdateSourceRequest
from reconciler.cli.api_requests import Reply, run_with_client, send_call_with
from reconciler.cli.git_source_setup import (
    load_known_hosts,
    print_repository_setup,
    read_optional_file,
    resolve_local_path,
)
from reconciler.cli.options import MillCommand, pass_settings, split_list
from reconciler.cli.output import print_json, print_lines, sanitize_line
from reconciler.cli.settings import CliSettings
from reconciler.cli.source_formatting import describe_followed_refs, describe_password
lazy from reconciler.api.client import Client
lazy from reconciler.api.types.sources import GitSourceResponse
lazy from reconciler.cli.commands.manifests import parse_manifest_variables

OptionValue = str | bool | tuple[str, ...]

_RENAMED_FIELDS = {"folder": "path", "shared_secrets": "secrets"}
_FORGE_FIELDS = {"forge": "kind", "forge_url": "url", "forge_token": "secret_ref"}
_OPPOSITE_FLAGS = {"allow_force_push": "no_rewrites", "no_privileged": "privileged"}
_VALUE_PARSERS: dict[str, Callable[[str], object]] = {
    "url": resolve_local_path,
    "known_hosts": load_known_hosts,
    "require_signed": read_optional_file,
    "secrets": split_list,
    "services": split_list,
    "hosts": split_list,
    "auth_except": split_list,
}
_UNCHANGEABLE_OPTIONS = ("environment", "object_format")
"""Accepted, so that the error can explain why they cannot change, but not listed in the help."""


@click.command("set", cls=MillCommand)
@click.argument("name")
@click.option("--url", metavar="URL", help="Repository to poll")
@click.option("--unset-var", multiple=True, metavar="NAME", help="Variable to remove (repeatable)")
@click.option("--allow-force-push", is_flag=True, help="Undo --no-force-push")
@click.option("--no-privileged", is_flag=True, help="Undo --privileged")
@pass_settings
def change_source(settings: CliSettings, /, name: str, **options: OptionValue) -> None:
    """Change the settings of a source.

    Only the given options change, and '' clears one. The source keeps its webhook secret, deploy
    key, gates, previews and history. A change that affects its manifests deploys the current commit
    again. The command says whether the change applies now, and otherwise how to apply it.

    Arguments:
      NAME: Source name

    Examples:
      mill git set shop --branch trunk
      mill git set shop --var replicas=3 --unset-var debug
      mill git set staging --auth team --auth-except /hooks
      mill git set shop --url https://git.example.org/team/shop.git --secret-ref git.token

    See also:
      docs/reference/gitops.md#change-the-branch-path-or-url-of-a-source
    """
    context = click.get_current_context()
    given = {
        option: value
        for option, value in options.items()
        if context.get_parameter_source(option) is ParameterSource.COMMANDLINE
    }
    if not given:
        raise click.UsageError("expected at least one option to change, such as --branch", context)
    body = _build_change_body(given)

    async def work(client: Client) -> tuple[GitSourceResponse, Reply[GitSourceResponse]]:
        before = await client.call(ShowSource(name))
        return before, await send_call_with(client, ChangeSource(name, body))

    before, (after, raw) = run_with_client(settings, work)
    if settings.json:
        print_json(raw)
    elif not settings.quiet:
        for variable in _as_strings(given.get("unset_var")):
            if variable not in before.variables:
                print_lines([f"  {sanitize_line(name)} had no variable {sanitize_line(variable)}"])
        print_lines([_format_result(after), *_format_password_change(before, after)])
        print_repository_setup(
            settings,
            after,
            shows_deploy_key=(before.url, before.deploy_key) != (after.url, after.deploy_key),
        )


def copy_source_options(add_command: click.Command) -> None:
    """Give `mill git set` every option of `mill git add`, without its default."""
    # `mill git suspend` and `mill git resume` take the place of --suspended.
    omitted = {"suspended", *(param.name for param in change_source.params)}
    options = [
        copy.copy(param)
        for param in add_command.params
        if isinstance(param, click.Option) and param.expose_value and param.name not in omitted
    ]
    for option in options:
        option.show_default = False
        option.hidden = option.name in _UNCHANGEABLE_OPTIONS
        option.help = re.sub(r"^With --environment: | \(default: .*\)$", "", option.help or "")
        option.help = option.help[:1].upper() + option.help[1:]
    change_source.params[2:2] = options  # after NAME and --url


def _build_change_body(given: dict[str, OptionValue]) -> UpdateSourceRequest:
    """Convert the options that were given on the command line to the request body."""

    fields: dict[str, object] = {
        _RENAMED_FIELDS.get(option, option): value for option, value in given.items()
    }
    for flag, field in _OPPOSITE_FLAGS.items():
        if fields.pop(flag, False):
            if field in fields:
                names = {p.name: p.opts[0] for p in click.get_current_context().command.params}
                raise click.UsageError(f"{names[flag]} cannot be combined with {names[field]}")
            fields[field] = False
    variables = parse_manifest_variables(_as_strings(fields.pop("pairs", None)))
    removed = dict.fromkeys(_as_strings(fields.pop("unset_var", None)))
    if both := sorted(variables.keys() & removed):
        raise click.UsageError(f"variable {both[0]} is given to both --var and --unset-var")
    if variables or removed:
        fields["variables"] = {**variables, **removed}
    forge = {
        field: fields.pop(option) for option, field in _FORGE_FIELDS.items() if option in fields
    }
    if forge:
        fields["forge"] = forge
    for field in fields.keys() & _VALUE_PARSERS:
        fields[field] = _VALUE_PARSERS[field](str(fields[field]))
    return msgspec.convert(fields, UpdateSourceRequest)


def _as_strings(value: object) -> tuple[str, ...]:
    """Return the values of a repeatable option, which may be absent."""
    return value if isinstance(value, tuple) else ()


def _format_password_change(before: GitSourceResponse, after: GitSourceResponse) -> list[str]:
    if (before.auth, before.auth_except) == (after.auth, after.auth_except):
        return []
    name = sanitize_line(after.name)
    if after.auth:
        password = describe_password(after.auth, after.auth_except or ())
        return [f"  {name} needs the password {password}"]
    previews = " and its previews" if after.previews and not after.previews.password else ""
    paths = ", so its open paths are removed too" if before.auth_except else ""
    return [f"  the password no longer protects {name}{previews}{paths}"]


def _format_result(source: GitSourceResponse) -> str:
    name = sanitize_line(source.name)
    next_step = sanitize_line(source.outcome or f"check it with: mill git show {name}")
    return (
        f"  {name}: follows {describe_followed_refs(source)} of {sanitize_line(source.url)}, path "
        f"{sanitize_line(source.path)}; {next_step}"
    )
