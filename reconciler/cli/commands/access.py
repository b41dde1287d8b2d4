"""`mill access`: limit the groups of the sign-on provider to projects and environments."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
from msgspec import UNSET

from reconciler.api.calls.web_ui import RemoveAccessRule, SetAccessRule, ShowUiSettings
from reconciler.api.types.tokens import SetAccessRuleRequest
from reconciler.cli.api_requests import send_call
from reconciler.cli.options import MillGroup, check_limit_names, pass_settings
from reconciler.cli.output import print_success, print_table, sanitize_line, warn
from reconciler.cli.settings import CliSettings

if TYPE_CHECKING:
    from reconciler.api.types.tokens import AccessRuleRow, WebUiSettingsResponse


@click.group("access", cls=MillGroup, invoke_without_command=True)
@click.pass_context
def access_command_group(context: click.Context) -> None:
    """Manage the access rules that limit sign-on groups.

    A user gets the grant of each rule that has one of their groups. One grant must cover a whole
    action. A user reads only the logs that the grants cover, unless the user has the role read.

    Without a command, lists the rules.

    Examples:
      mill access set shop --group shop-team --project shop
      mill access list

    See also:
      docs/reference/access.md
    """
    if context.invoked_subcommand is None:
        context.invoke(list_access_rules)


@access_command_group.command("set")
@click.argument("name")
@click.option(
    "--group",
    "groups",
    multiple=True,
    metavar="VALUE",
    callback=check_limit_names,
    help="Claim value whose users get this access; '*' for everyone (repeatable)",
)
@click.option(
    "--project",
    "projects",
    multiple=True,
    metavar="NAME",
    callback=check_limit_names,
    help="Project that they may change (repeatable; default: all)",
)
@click.option(
    "--environment",
    "environments",
    multiple=True,
    metavar="NAME",
    callback=check_limit_names,
    help="Environment that they may change, or production or previews (repeatable; default: all)",
)
@click.option(
    "--no-exec",
    is_flag=True,
    help="Deny running commands in containers; a deploy can still run code, unless the source is "
    "--protected",
)
@click.option(
    "--approve/--no-approve",
    default=None,
    help="Allow syncing, approving, releasing and ending hotfixes within these limits",
)
@pass_settings
def set_access_rule(
    settings: CliSettings,
    name: str,
    groups: tuple[str, ...],
    projects: tuple[str, ...],
    environments: tuple[str, ...],
    no_exec: bool,
    approve: bool | None,
) -> None:
    """Add or change an access rule.

    A new rule needs --group, and at least one of --project, --environment and --no-exec. Options
    that are not given stay unchanged, and the values of a given option replace its previous ones.
    To lift a limit, remove the rule and add it again.

    If the rule loses a group or its limits change, its users must sign in again.

    Arguments:
      NAME: Name of the rule

    Examples:
      mill access set shop --group shop-team --project shop --project cart --no-exec --approve
      mill access set testing --group developers --environment staging --environment previews
    """
    body = SetAccessRuleRequest(
        groups=groups or UNSET,
        projects=projects or UNSET,
        environments=environments or UNSET,
        no_exec=no_exec or UNSET,
        approve=UNSET if approve is None else approve,
    )
    if body == SetAccessRuleRequest():
        raise click.UsageError("nothing to set: pass --group and a limit, such as --project")
    response, raw = send_call(settings, SetAccessRule(name, body))
    lines = [format_access_rule(rule) for rule in response.access if rule.rule == name]
    _print_change(settings, response, raw, lines)


@access_command_group.command("list")
@pass_settings
def list_access_rules(settings: CliSettings) -> None:
    """List the access rules.

    Examples:
      mill access list
    """
    response, raw = send_call(settings, ShowUiSettings())
    print_table(
        settings,
        raw,
        ("RULE", "GROUPS", "PROJECTS", "ENVIRONMENTS", "EXEC", "APPROVE"),
        [
            (
                rule.rule,
                ",".join(rule.groups),
                ",".join(rule.projects) or "*",
                ",".join(rule.environments) or "*",
                "no" if rule.no_exec else "yes",
                "yes" if rule.approve else "no",
            )
            for rule in response.access
        ],
        empty="no access rules; add one with: mill access set",
    )


@access_command_group.command("remove")
@click.argument("name")
@pass_settings
def remove_access_rule(settings: CliSettings, name: str) -> None:
    """Remove an access rule, and end its sessions.

    Arguments:
      NAME: Name of the rule

    Examples:
      mill access remove shop
    """
    response, raw = send_call(settings, RemoveAccessRule(name))
    _print_change(settings, response, raw, [f"{name}: removed"])


def format_access_rule(rule: AccessRuleRow) -> str:
    return f"{rule.description} for {', '.join(rule.groups)}"


def _print_change(
    settings: CliSettings, response: WebUiSettingsResponse, raw: object, lines: list[str]
) -> None:
    print_success(settings, raw, lambda: [f"  {sanitize_line(line)}" for line in lines])
    for warning in response.warnings or ():
        warn(warning, settings)
