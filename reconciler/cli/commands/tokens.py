"""`mill token` manages API tokens and join tokens."""

from __future__ import annotations

import re
import shlex
import sys
from typing import Literal

import click
from msgspec import UNSET

from reconciler.api.calls.tokens import (
    CreateToken,
    ListTokens,
    PlanUserRevocation,
    RevokeToken,
    RevokeUser,
    ShowCallerToken,
)
from reconciler.api.types.tokens import CreateTokenRequest
from reconciler.cli.api_requests import send_call
from reconciler.cli.confirmation import confirm_plan
from reconciler.cli.contexts import resolve_cluster_context
from reconciler.cli.options import (
    MillGroup,
    check_limit_names,
    pass_settings,
    reject_options,
    warn_of_unused_options,
)
from reconciler.cli.output import (
    format_age,
    print_notice,
    print_result,
    print_success,
    print_table,
    sanitize_line,
)
from reconciler.cli.settings import CliSettings
from reconciler.cli.sign_on_expiry import has_sign_in_expired, warn_if_sign_in_ends_soon
from reconciler.errors import Conflict, NotFound
lazy from reconciler.api.token_formats import parse_join_token
lazy from reconciler.api.types.tokens import (
    CallerTokenResponse,
    CreateTokenResponse,
    TokenList,
    TokenRow,
    UserRevocationResponse,
)
lazy from reconciler.cli.commands.doctor import warn_if_firewall_blocks_peers

TOKEN_HEADERS = ("ID", "ROLE", "SERVICES", "CREATED", "USED", "EXPIRES")


@click.group("token", cls=MillGroup)
def token_command_group() -> None:
    """Manage API tokens and join tokens.

    Examples:
      mill token create --name alice
      mill token list
    """


@token_command_group.command("create")
@click.option(
    "--name",
    default="",
    metavar="NAME",
    help="User or program that will hold the token; prints a `mill login` line for it",
)
@click.option(
    "--role",
    type=click.Choice(["admin", "deploy", "read"]),
    help="Role: read views, deploy also deploys, scales and restarts, admin may do "
    "everything (default with --name, --project or --environment: deploy)",
)
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="SERVICE",
    help="With --role deploy: restrict the token to this service (repeatable)",
)
@click.option(
    "--project",
    "projects",
    multiple=True,
    metavar="NAME",
    callback=check_limit_names,
    help="With --role deploy: restrict the token's changes, shells and secrets to this project "
    "(repeatable)",
)
@click.option(
    "--environment",
    "environments",
    multiple=True,
    metavar="NAME",
    callback=check_limit_names,
    help="With --role deploy: restrict the token to this environment, or to production or previews "
    "(repeatable)",
)
@click.option(
    "--approve",
    is_flag=True,
    help="With --project or --environment: allow syncing, approving, releasing and ending hotfixes "
    "within these limits",
)
@click.option(
    "--no-exec",
    is_flag=True,
    help="Deny running commands in containers; a deploy can still run code, unless the source is "
    "--protected",
)
@click.option("--no-secrets", is_flag=True, help="Deny reading the values of secrets")
@click.option(
    "--set-secrets",
    is_flag=True,
    help="With --role deploy or read: allow setting secrets, but not reading them; implies "
    "--no-exec",
)
@click.option(
    "--join",
    is_flag=True,
    help="Create a join token for new machines, and print the `mill join` command",
)
@click.option(
    "--uses",
    type=click.IntRange(min=1),
    metavar="N",
    help="With --join: number of machines that may join (default: 1)",
)
@click.option(
    "--expires",
    default="",
    metavar="DURATION",
    help="Lifetime, such as 30d (default: 1h with --join, otherwise unlimited)",
)
@pass_settings
def create_token(
    settings: CliSettings,
    name: str,
    role: Literal["admin", "deploy", "read"] | None,
    services: tuple[str, ...],
    projects: tuple[str, ...],
    environments: tuple[str, ...],
    approve: bool,
    no_exec: bool,
    no_secrets: bool,
    set_secrets: bool,
    join: bool,
    uses: int | None,
    expires: str,
) -> None:
    """Create a token.

    The token is printed once and cannot be retrieved later. Its ID and role go to standard error.

    Examples:
      mill token create --name alice --role admin
      mill token create --role deploy --service web > ci-token
      mill token create --name ci --project photos
      mill token create --name ci --project shop --project cart --environment staging
      mill token create --name bob --set-secrets
      mill token create --join --uses 2

    See also:
      docs/reference/security.md#give-a-teammate-access
    """

    if (name or projects or environments) and role is None and not join:
        role = "deploy"
    if join == (role is not None):
        raise click.UsageError("exactly one of --role and --join is required")
    if join and services:
        raise click.UsageError("--service requires --role deploy")
    if join and name:
        raise click.UsageError("--name cannot be combined with --join")
    if uses is not None and not join:
        raise click.UsageError("--uses requires --join")
    if (no_exec or no_secrets) and role not in ("deploy", "admin"):
        raise click.UsageError("--no-exec and --no-secrets require --role deploy or --role admin")
    denials: tuple[tuple[Literal["exec", "secrets"], bool], ...] = (
        ("exec", no_exec),
        ("secrets", no_secrets),
    )
    body = CreateTokenRequest(
        role=role,
        services=services,
        # An older leader knows only the field for a single project.
        project=projects[0] if len(projects) == 1 else UNSET,
        projects=projects if len(projects) > 1 else UNSET,
        environments=environments or UNSET,
        approve=approve or UNSET,
        join=join,
        uses=uses,
        expires=expires,
        name=name or UNSET,
        without=tuple(right for right, denied in denials if denied) or UNSET,
        set_secrets=set_secrets or UNSET,
    )
    created, raw = send_call(settings, CreateToken(body))
    notice, credential = _format_created_token(created)
    print_notice(settings, notice, err=True)
    print_result(settings, raw, lambda: [created.token if settings.quiet else credential])
    if join:
        warn_if_firewall_blocks_peers(settings)


@token_command_group.command("list")
@pass_settings
def list_tokens(settings: CliSettings) -> None:
    """List tokens, oldest first.

    Shows IDs, names and roles, never the tokens themselves. USED is accurate to an hour.

    Examples:
      mill token list
    """
    response, raw = send_call(settings, ListTokens())
    has_names = any(token.name for token in response.tokens)
    print_table(
        settings,
        raw,
        (*TOKEN_HEADERS, "NAME") if has_names else TOKEN_HEADERS,
        [
            (*_token_row(token), token.name or "-") if has_names else _token_row(token)
            for token in response.tokens
        ],
    )


@token_command_group.command("print")
@pass_settings
def print_token(settings: CliSettings) -> None:
    """Print the token in use, for another program.

    Docker keeps its own copy, so repeat its login after each `mill login --sso`.

    Examples:
      mill token print | docker login 10.0.0.1:4400 -u me --password-stdin

    See also:
      docs/reference/security.md
    """
    cluster = resolve_cluster_context(settings)
    if not cluster.token:
        raise NotFound(
            "cannot print the token: no context has that address", hint="log in with: mill login"
        )
    if has_sign_in_expired(cluster):
        send_call(settings, ShowCallerToken())  # the cluster's clock decides
    warn_if_sign_in_ends_soon(settings, cluster)
    print_result(settings, {"token": cluster.token}, lambda: [cluster.token])


# Extra arguments are rejected here because click's error would repeat a pasted login line.
@token_command_group.command("revoke", context_settings={"allow_extra_args": True})
@click.argument("token_id", metavar="[ID|NAME]", required=False)
@click.option(
    "--id", "is_id", is_flag=True, help="Match only IDs, if another token has this as its name"
)
@click.option(
    "--user",
    "users",
    multiple=True,
    metavar="NAME",
    help="End all access of the person with this name or address (repeat for each of their names)",
)
@click.option(
    "--created", is_flag=True, help="With --user: also end the tokens that the person created"
)
@click.option(
    "--keep",
    multiple=True,
    metavar="ID",
    help="With --created: token that stays valid (repeatable)",
)
@click.option("--yes", is_flag=True, help="With --user: do not ask for confirmation")
@pass_settings
def revoke_token(
    settings: CliSettings,
    token_id: str | None,
    is_id: bool,
    users: tuple[str, ...],
    created: bool,
    keep: tuple[str, ...],
    yes: bool,
) -> None:
    """Revoke a token, or all access of a person, immediately.

    With ID or NAME, revokes one token, and lists its owner's other tokens and sessions.

    With --user, lists the person's tokens, sessions and unused approvals, and ends them once you
    confirm. The tokens that the person created end only with --created, which also works later. It
    spares your own token, and the tokens that you created with it.

    Arguments:
      ID|NAME: ID or name from `mill token list`. If several tokens share a name, use the ID

    Examples:
      mill token revoke t-bjlofsfc
      mill token revoke --user alice --user alice@example.com
      mill token revoke --user alice --user alice@example.com --created --keep t-bjlofsfc

    See also:
      docs/guides/lost-access.md
    """
    context = click.get_current_context()
    if context.args or bool(users) == (token_id is not None):
        raise click.UsageError(
            "expected one token ID or name, or --user for each of a person's names", context
        )
    if keep and not created:
        raise click.UsageError("--keep requires --created", context)
    if token_id is None:
        reject_options("is_id", beside="--user")
        _revoke_user(settings, RevokeUser(users, created, keep), yes)
        return
    if created:
        raise click.UsageError("--created requires --user", context)
    warn_of_unused_options("yes", condition="without --user")
    token_id = _find_token_id(send_call(settings, ListTokens()).value, token_id, only_ids=is_id)
    response, raw = send_call(settings, RevokeToken(token_id))
    lines = (f"{response.name}: revoked", *(response.warnings or ()))
    print_success(settings, raw, lambda: [f"  {sanitize_line(line)}" for line in lines])


def _revoke_user(settings: CliSettings, call: RevokeUser, yes: bool) -> None:
    if not yes:
        plan, raw = send_call(settings, PlanUserRevocation(call.user, call.created, call.keep))
        if not plan.tokens and not plan.approvals:
            print_result(settings, raw, lambda: _format_revocation(plan, call, "will end"))
            return
        try:
            confirm_plan(_format_revocation(plan, call, "will end"), "End this access?")
        except click.Abort as error:
            if not isinstance(error.__context__, EOFError) or sys.stdin.isatty():
                raise
            click.echo(err=True)  # ends the line of the question
            raise Conflict(
                "ending a user's access needs a confirmation: nothing was changed",
                hint="to go ahead without a terminal, add --yes",
            ) from error
    response, raw = send_call(settings, call)
    print_success(settings, raw, lambda: _format_revocation(response, call, "has ended"))


def _format_revocation(
    response: UserRevocationResponse, call: RevokeUser, outcome: str
) -> list[str]:
    lines = [f"  {_describe_token_row(row)}" for row in response.tokens]
    lines += [
        f"  approval of {item.commit[:7]} for {item.source} by {item.by}"
        for item in response.approvals
    ]
    lines.insert(0, f"this access {outcome}:" if lines else "the user has no access left to end")
    if response.created:
        lines.append("these tokens, which the user created, stay valid:")
    for row in response.created:
        lines.append(f"  {_describe_token_row(row)}")
        if command := response.replacements.get(row.id):
            lines.append(f"    to replace it: {command}")
    if response.created and not call.created:
        users = " ".join(f"--user {shlex.quote(name)}" for name in call.user)
        lines += [
            "revoke each admin token and each person's token now, by its ID",
            "add --quiet to a command above to get a token for MILL_TOKEN, and not a login line",
            f"replace those in use, and then run: mill token revoke {users} --created",
        ]
    return [f"  {sanitize_line(line)}" for line in (*lines, *response.warnings)]


def _describe_token_row(row: TokenRow) -> str:
    parts = [f"{row.role} {'session' if row.issuer else 'token'} {row.id}"]
    if row.name:
        parts[0] += f" of {row.name}"
    if row.created_by:
        parts.append(f"created by {row.created_by}")
    if row.role == "join":
        parts.append(f"used {row.used} of {row.uses} times")
    else:
        parts.append(
            f"last used {format_age(row.last_used)} ago" if row.last_used else "no use recorded"
        )
    return ", ".join(parts)


def _find_token_id(listing: TokenList, id_or_name: str, *, only_ids: bool) -> str:
    """Return the ID of the API token that has the given ID or name.

    Text that matches no token may be a pasted secret, so it is neither sent nor printed.
    """
    with_id = [row for row in listing.tokens if row.id == id_or_name]
    named = [row for row in listing.tokens if row.name == id_or_name != row.id and not only_ids]
    if with_id and named:
        raise Conflict(
            f"{id_or_name} is ambiguous: it is the ID of a token of role {with_id[0].role}, and "
            "the name of " + ", ".join(f"{row.id} ({row.role})" for row in named),
            hint=f"run: mill token revoke {named[0].id}; or: mill token revoke --id {id_or_name}",
        )
    matches = with_id or named
    if len(matches) > 1:
        raise Conflict(
            f"{len(matches)} tokens are named {id_or_name}: "
            + ", ".join(f"{row.id} ({row.role})" for row in matches),
            hint=f"revoke each by its ID: mill token revoke {matches[0].id}; or all of them: "
            f"mill token revoke --user {shlex.quote(id_or_name)}",
        )
    if not matches:
        is_id = re.fullmatch(r"t-[a-z2-7]{8}", id_or_name)
        raise NotFound(
            f"token {id_or_name} not found" if is_id else "no token has that ID or name",
            hint="list IDs and names with: mill token list",
        )
    return matches[0].id


def _format_created_token(created: CreateTokenResponse) -> list[str]:
    """Format a newly created token as two lines: a description, and the token or the command that
    uses it.

    The credential gets its own line, so it is easy to copy.
    """
    expiry = f" until {created.expires_at}" if created.expires_at else ""
    if created.role != "join":
        restrictions = format_token_options(created) + (
            f" for {format_token_scope(created, ', ')}" if created.services else ""
        )
        if created.login:
            return [
                f"  {created.id}: {sanitize_line(str(created.name))}, role "
                f"{created.role}{restrictions}{expiry}; shown "
                "only once; run this on the user's computer:",
                f"mill login {created.login}",
            ]
        return [
            f"  {created.id}: role {created.role}{restrictions}{expiry}, shown only once",
            created.token,
        ]
    uses = created.uses if isinstance(created.uses, int) else 1
    machines = "one machine" if uses == 1 else f"{uses} machines"
    address = parse_join_token(created.token).address
    return [
        f"  {created.id}: allows {machines} to join{expiry}, shown only once",
        f"mill join {sanitize_line(address)} --token {sanitize_line(created.token)}",
    ]


def format_token_options(token: CreateTokenResponse | TokenRow | CallerTokenResponse) -> str:
    """Format how a token differs from its role as options, such as ` --no-exec`."""
    granted = " --set-secrets" if token.set_secrets else ""
    # Each grant has its own --no-exec.
    without = [right for right in token.without or () if right != "exec" or not token.grants]
    return granted + "".join(f" --no-{right}" for right in without)


def format_token_scope(
    token: CreateTokenResponse | TokenRow | CallerTokenResponse, separator: str
) -> str:
    """Format a token's grants, or else its services. Return "" if it is not limited."""
    grants = "; ".join(grant.description for grant in token.grants or ())
    if not isinstance(token, CreateTokenResponse) and token.reads_everything:
        grants += "; role read for all projects"
    return grants or separator.join(token.services)


def _token_row(row: TokenRow) -> tuple[str, ...]:
    used = f"{row.used}/{row.uses}" if row.role == "join" else format_age(row.last_used)
    return (
        row.id,
        row.role + format_token_options(row),
        format_token_scope(row, ",") or "-",
        format_age(row.created_at),
        used,
        row.expires_at or "-",
    )
