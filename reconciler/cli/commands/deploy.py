"""Commands that start, plan or rehearse (simulate) a deploy, and the display of a deploy's
progress.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import sys
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import Any
lazy import asyncio

import click
import msgspec
from msgspec import UNSET
from msgspec.structs import replace
lazy from rich.console import Console
lazy from rich.progress import (
    BarColumn,
    Progress,
    SpinnerColumn,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
)
lazy from rich.text import Text

from reconciler.api.calls.deploys import DANGERS, RestartServices, RollbackServices, ShowDeploy
from reconciler.api.calls.plans import PlanDeploy, PlanServiceRollback, PlanSourceCommit
from reconciler.api.calls.routes import ListRoutes
from reconciler.api.calls.services import ListServices
from reconciler.api.calls.sources import ListSources
from reconciler.api.client import DeployOptions, build_manifest_call, describe_planned_dangers
from reconciler.api.deploy_progress_text import WARNING_PREFIX, DeployProgressFormatter
from reconciler.api.types.rows import RollbackServiceRequest
from reconciler.api.types.upgrades import RollbackWithDataRequest
from reconciler.cli.api_requests import run_with_client, send_call
from reconciler.cli.commands import manifests
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.commands.git_remote import resolve_head
from reconciler.cli.confirmation import can_ask, confirm_plan, confirmation_options, get_shown_lines
from reconciler.cli.data_rollback import confirm_rollback_with_data
from reconciler.cli.hotfix_checkout import compare_checkout, fetch_hotfix_base, list_build_contexts
from reconciler.cli.manifest_files import read_manifest_files
from reconciler.cli.options import (
    EXIT_INTERRUPTED,
    MillCommand,
    allow_unsafe_option,
    pass_settings,
    strategy_option,
    warn_of_unused_options,
)
from reconciler.cli.output import (
    attach_manifest_excerpts_to_errors,
    format_plan,
    print_json_line,
    print_result,
    sanitize_line,
    warn,
)
from reconciler.cli.release_review_formatting import format_release_review
from reconciler.cli.settings import CliSettings
from reconciler.cli.short_names import accept_short_names
from reconciler.cli.terminal_summary import TranscriptSummary, format_warnings
from reconciler.errors import MillError
lazy from reconciler.api.client import Client
lazy from reconciler.api.sse import DeployEvent
lazy from reconciler.api.types.rows import DeployRecord
lazy from reconciler.executor.leader.rehearsal.simulation_report import RehearsalReport

type DeployEventStream = AsyncGenerator[DeployEvent]


CLEAR_LINE = "\r\x1b[K"
"""Terminal escape sequence that erases the current line, so the next text replaces it."""


def _manifest_options[F: Callable[..., Any]](command: F) -> F:
    for option in reversed(
        (
            manifests.add_manifest_path_options,
            click.option(
                "--prune", is_flag=True, help="Remove services that are not in the manifests"
            ),
            strategy_option,
            click.option(
                "--timeout", metavar="DURATION", help="Time limit for image pulls, such as 5m"
            ),
            click.option(
                "--var",
                "pairs",
                multiple=True,
                metavar="NAME=VALUE",
                help="Value for `${var.NAME}` (repeatable)",
            ),
            click.option(
                "--environment",
                metavar="NAME",
                help="Target environment, such as staging (default: production)",
            ),
        )
    ):
        command = option(command)
    return command


@click.command("deploy", cls=MillCommand)
@_manifest_options
@click.option(
    "--allow-empty",
    is_flag=True,
    help="Let --prune remove more services than the manifest declares",
)
@click.option(
    "-y", "--yes", is_flag=True, help="Confirm every question, which a script cannot answer"
)
@click.option("--detach", is_flag=True, help="Return as soon as the deploy has started")
@click.option("--no-wait", is_flag=True, help="Fail instead of waiting for a conflicting deploy")
@click.option("--no-cache", is_flag=True, help="Rebuild every image without the build cache")
@click.option("--hold", is_flag=True, help="Keep this hotfix until a commit has its changes")
@allow_unsafe_option
@pass_settings
def deploy_manifests(
    settings: CliSettings,
    given: tuple[str, ...],
    paths: tuple[str, ...],
    prune: bool,
    strategy: str | None,
    timeout: str | None,
    pairs: tuple[str, ...],
    environment: str | None,
    allow_empty: bool,
    yes: bool,
    detach: bool,
    no_wait: bool,
    no_cache: bool,
    hold: bool,
    allow_unsafe: tuple[str, ...],
) -> int:
    """Deploy manifests to the cluster.

    A deploy is atomic: if one service fails, all are rolled back. A deploy of a git source's
    services is a hotfix.

    Arguments:
      PATH: Manifest file or directory (default: mill.mill, or else every *.mill file here)

    Examples:
      mill deploy
      mill deploy app.mill --var tag=v2
      mill deploy deploy/ --prune
      mill deploy --environment staging
      mill deploy --hold

    See also:
      docs/reference/deploys.md#run-several-deploys-at-once
      docs/reference/refused-deploys.md
      docs/reference/hotfixes.md
      docs/reference/builds.md#see-when-an-image-is-rebuilt
    """
    if not prune:
        warn_of_unused_options("allow_empty", condition="without --prune")
    texts, options = _build_deploy_request(
        settings,
        (*given, *paths),
        prune,
        strategy,
        timeout,
        pairs,
        environment,
        wait=not no_wait,
        no_cache=no_cache,
        hold=hold,
        allow_unsafe=allow_unsafe,
    )
    unconfirmed = set() if yes else set(DANGERS) - ({"prune"} if allow_empty else set())
    with attach_manifest_excerpts_to_errors(texts):
        if unconfirmed and can_ask(settings):
            plan = send_call(settings, build_manifest_call(PlanDeploy, texts, options)).value
            if dangers := describe_planned_dangers(plan, unconfirmed):
                lines = [sanitize_line(line) for lines in dangers.values() for line in lines]
                confirm_plan(format_warnings(lines), "Continue?")
                unconfirmed -= dangers.keys()
        options = dataclasses.replace(options, refuse=tuple(sorted(unconfirmed)))
        manifests.upload_build_contexts(settings, texts)
        if detach:
            return _deploy_detached(settings, texts, options)
        return follow_deploy_stream(settings, lambda client: client.deploy(texts, options))


@click.command("plan", cls=MillCommand)
@_manifest_options
@click.option(
    "--source",
    default="",
    metavar="NAME",
    help="Plan a commit of this git source instead of local files",
)
@click.option("--branch", default="", metavar="BRANCH", help="With --source: the branch to plan")
@click.option(
    "--commit",
    default="",
    metavar="SHA",
    callback=resolve_head,
    help="With --source: the full ID of the commit to plan, or HEAD",
)
@click.option(
    "--post", is_flag=True, help="With --source: post the plan as a commit status on the git host"
)
@pass_settings
def show_deploy_plan(
    settings: CliSettings,
    given: tuple[str, ...],
    paths: tuple[str, ...],
    prune: bool,
    strategy: str | None,
    timeout: str | None,
    pairs: tuple[str, ...],
    environment: str | None,
    source: str,
    branch: str,
    commit: str,
    post: bool,
) -> None:
    """Show what a deploy would change.

    Changes nothing. With --source, plans a commit of that git source, merged or not, and lists the
    commits that it adds to the running one.

    Arguments:
      PATH: Manifest file or directory (default: mill.mill, or else every *.mill file here)

    Examples:
      mill plan
      mill plan --source shop --branch feature/cart
    """
    if source:
        if given or paths or prune or strategy or timeout or pairs or environment:
            raise click.UsageError(
                "--source cannot be combined with paths, --prune, --strategy, --timeout, "
                "--var or --environment"
            )
        response, raw = send_call(
            settings, PlanSourceCommit(source, branch=branch, commit=commit, post=post)
        )
    elif branch or commit or post:
        raise click.UsageError("--branch, --commit and --post require --source")
    else:
        texts, options = _build_deploy_request(
            settings, (*given, *paths), prune, strategy, timeout, pairs, environment
        )
        with attach_manifest_excerpts_to_errors(texts):
            response, raw = send_call(settings, build_manifest_call(PlanDeploy, texts, options))
    review = format_release_review(response.review) if response.review else []
    print_result(settings, raw, lambda: [*review, *_group_hotfix_lines(format_plan(response))])


def _group_hotfix_lines(lines: list[str]) -> list[str]:
    """Put a plan's lines about its hotfix under one heading, because most users will push instead.

    How the hotfix would end is left to `mill deploy`.
    """
    own = [line for line in lines if re.match("  (warning: )?this hotfix ", line)]
    if not own:
        return lines
    facts = [line for line in own if not line.startswith("  this hotfix ends ")]
    *others, total = (line for line in lines if line not in own)
    return [
        *others,
        "  with mill deploy instead of a push, this is a hotfix" + ":" * bool(facts),
        *("  " + line.replace("this hotfix", "the change", 1) for line in facts),
        total,
    ]


@click.command("rehearse", cls=MillCommand)
@_manifest_options
@pass_settings
def rehearse_deploy(
    settings: CliSettings,
    given: tuple[str, ...],
    paths: tuple[str, ...],
    prune: bool,
    strategy: str | None,
    timeout: str | None,
    pairs: tuple[str, ...],
    environment: str | None,
) -> int:
    """Simulate a deploy and the failures that could hit it.

    Changes nothing. Exits with 1 if the deploy would fail or requests would go unanswered.

    Arguments:
      PATH: Manifest file or directory (default: mill.mill, or else every *.mill file here)

    Examples:
      mill rehearse
      mill rehearse app.mill --strategy rolling

    See also:
      docs/reference/deploys.md#dry-run-rehearse-a-deploy
    """
    texts, options = _build_deploy_request(
        settings, (*given, *paths), prune, strategy, timeout, pairs, environment
    )

    def on_progress(partial_result: RehearsalReport) -> None:
        if settings.is_interactive:
            click.echo(
                f"{CLEAR_LINE}  {partial_result.verdict}, after {partial_result.played} of "
                f"{partial_result.of} scenarios",
                nl=False,
            )

    try:
        with attach_manifest_excerpts_to_errors(texts):
            response = run_with_client(
                settings, lambda client: client.rehearse(texts, options, on_progress)
            )
    finally:
        if settings.is_interactive:
            click.echo(CLEAR_LINE, nl=False)
    print_result(
        settings,
        response,
        lambda: [
            f"  {response.verdict}: {sanitize_line(response.lines[0])}",
            *(f"  {sanitize_line(line)}" for line in response.lines[1:]),
        ],
    )
    return int(response.verdict in ("fails", "gap"))


class _RevisionOrDeploy(click.IntRange):
    """A revision's number, or the id of a deploy."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if re.fullmatch(r"d-[0-9]{1,20}", str(value)):
            return value
        return super().convert(value, param, ctx)


@click.command("rollback", cls=MillCommand)
@click.argument("service", metavar="SERVICE...", shell_complete=complete_service_names)
@click.argument("also", nargs=-1, metavar="", shell_complete=complete_service_names)
@click.option(
    "--to",
    type=_RevisionOrDeploy(min=1),
    metavar="REVISION",
    help="Revision to roll back to, from `mill services NAME` (default: the previous revision, "
    "skipping those that only changed the number of replicas). With --with-data, you can instead "
    "name a deploy, such as d-12, to restore its backups",
)
@click.option(
    "--hold/--no-hold",
    default=None,
    help="Pause automatic deploys of the services' git source until `mill git release`, or until "
    "the branch is reverted (default: ask on a terminal, otherwise do not hold)",
)
@click.option(
    "--reason",
    default="",
    metavar="TEXT",
    help="With --hold: the reason for pausing the git source, shown in its status",
)
@click.option(
    "--keep-routes",
    is_flag=True,
    help="Keep the current routes, and return to the newest good revision whose containers differ "
    "from the current ones",
)
@click.option(
    "--restore-access",
    is_flag=True,
    help="Restore the earlier passwords, logins and allow lists too, even if that opens a route or "
    "a port",
)
@click.option(
    "--with-data",
    is_flag=True,
    help="Undo the service's last upgrade, and restore the backups that preceded it",
)
@click.option(
    "--volume",
    "volumes",
    multiple=True,
    metavar="NAME",
    help="With --with-data: a volume of another service that may be restored too (repeatable)",
)
@strategy_option
@confirmation_options
@pass_settings
@accept_short_names("workload", "changes", "service", "also")
@accept_short_names("volume", "changes", "volumes")
def roll_back_services(
    settings: CliSettings,
    service: str,
    also: tuple[str, ...],
    to: int | str | None,
    hold: bool | None,
    reason: str,
    keep_routes: bool,
    restore_access: bool,
    with_data: bool,
    volumes: tuple[str, ...],
    strategy: str | None,
    dry_run: bool,
    yes: bool,
) -> int:
    """Roll services back to an earlier revision.

    A revision is a deployed version of a service. The service keeps its current number of replicas,
    unless you pass --to. The service gets the newest values of its secrets. If only a secret has
    changed since the revision, the service gets the secret's earlier value instead. It keeps
    its live access rules, unless you pass --restore-access.

    If a service comes from git, the next commit that changes the service replaces the rollback. To
    prevent that, add --hold. On a terminal, the command shows the plan and asks first.

    With --with-data, all writes since the upgrade are lost. mill also rolls back the other services
    and tasks that use the service's image, and holds the git source. This option needs an admin
    token. In a script, it also needs --yes.

    Arguments:
      SERVICE: Services to roll back in one deploy

    Examples:
      mill rollback web
      mill rollback web --to 3 --dry-run
      mill rollback web worker --hold
      mill rollback web --keep-routes
      mill rollback gitea --with-data --volume db-data
    """
    if with_data:
        if keep_routes or restore_access:
            option = "--keep-routes" if keep_routes else "--restore-access"
            raise click.UsageError(f"{option} cannot be used with --with-data")
        if also or strategy or hold is False:
            raise click.UsageError(
                "--with-data takes one service, and neither --strategy nor --no-hold; name the "
                "volumes of other services with --volume"
            )
        warn_of_unused_options("hold", condition="with --with-data, which always holds the source")
        request = RollbackWithDataRequest(volumes=volumes, reason=reason)
        request = replace(request, upgrade=to) if isinstance(to, str) else replace(request, to=to)
        confirmed = confirm_rollback_with_data(settings, service, request, dry_run=dry_run, yes=yes)
        if confirmed is None:
            return 0
        return follow_deploy_stream(settings, lambda client: client.start_deploy(confirmed))
    if volumes:
        raise click.UsageError("--volume requires --with-data")
    if isinstance(to, str):
        raise click.UsageError(
            f"--to {to} requires --with-data; list the revisions with: mill services {service}"
        )
    if reason and not hold:
        raise click.UsageError("--reason requires --hold")
    asks = can_ask(settings) and not (yes or dry_run)
    if hold is None and asks:
        hold = _offer_hold(settings, (service, *also))
    body = RollbackServiceRequest(
        to,
        hold or UNSET,
        reason or UNSET,
        keep_routes=keep_routes or UNSET,
        restore_access=restore_access or UNSET,
    )
    if dry_run or asks:
        plan, raw = send_call(
            settings,
            PlanServiceRollback(
                service, also, to, bool(hold), strategy or "", keep_routes, restore_access
            ),
        )
        lines = [f"  {sanitize_line(plan.summary)}", *format_plan(plan)]
        if dry_run:
            print_result(settings, raw, lambda: lines)
            return 0
        confirm_plan(lines, sanitize_line(f"Roll back {', '.join((service, *also))}?"))
        body = replace(body, expected_to=plan.revision)
    call = RollbackServices(service, body, also=also, strategy=strategy or "", wait=True)
    return follow_deploy_stream(settings, lambda client: client.start_deploy(call))


def _offer_hold(settings: CliSettings, services: tuple[str, ...]) -> bool:
    rows = send_call(settings, ListServices()).value.services
    sources = {row.owner for row in rows if row.name in services} - {"manual"}
    return len(sources) == 1 and click.confirm(
        f"  Hold source {sanitize_line(sources.pop())}, so that its next commit does not replace "
        "this rollback?",
        default=True,
    )


@click.command("restart", cls=MillCommand)
@click.argument("service", metavar="SERVICE...", shell_complete=complete_service_names)
@click.argument("also", nargs=-1, metavar="", shell_complete=complete_service_names)
@strategy_option
@allow_unsafe_option
@pass_settings
@accept_short_names("workload", "changes", "service", "also")
def restart_services(
    settings: CliSettings,
    service: str,
    also: tuple[str, ...],
    strategy: str | None,
    allow_unsafe: tuple[str, ...],
) -> int:
    """Replace the containers of services.

    Restarts all named services in one deploy, for example to pick up a changed secret. Each follows
    its rollout strategy. A service with a volume, a singleton, or one with the recreate strategy
    stops first, and is unavailable until its new container is healthy.

    Arguments:
      SERVICE: Services to restart

    Examples:
      mill restart web
      mill restart web worker
    """
    call = RestartServices(
        service, also=also, strategy=strategy or "", allow_unsafe=allow_unsafe, wait=True
    )
    return follow_deploy_stream(settings, lambda client: client.start_deploy(call))


@click.command("scale", cls=MillCommand)
@click.argument("target", metavar="SERVICE=N")
@click.option("--reason", default="", metavar="TEXT", help="Reason for the audit log, like --why")
@pass_settings
@accept_short_names("workload", "changes", "target", pattern="([^=]+)=")
def scale_service(settings: CliSettings, target: str, reason: str) -> int:
    """Set the number of replicas of a service.

    If you stop a production service without a reason, mill sends a reminder after an hour.

    Arguments:
      SERVICE=N: Service and number of replicas; 0 stops the service

    Examples:
      mill scale web=3
      mill scale worker=0 --reason 'not needed until May'
    """
    service, equals, count = target.partition("=")
    if not service or not equals or not (count.isascii() and count.isdigit()):
        raise click.UsageError(f"invalid argument {target}: expected SERVICE=N")
    settings.why = reason or settings.why
    return follow_deploy_stream(settings, lambda client: client.scale(service, int(count)))


@click.command("delete", cls=MillCommand)
@click.argument(
    "services", nargs=-1, required=True, metavar="NAME...", shell_complete=complete_service_names
)
@pass_settings
@accept_short_names("workload", "destroys", "services")
def delete_services(settings: CliSettings, services: tuple[str, ...]) -> int:
    """Delete services, tasks and alarms.

    Their secrets and volumes are kept. A service that another one depends on can only be deleted
    together with it. To delete a service of a git source, remove it from the repository.

    Arguments:
      NAME: Services, tasks or alarms to delete in one deploy; log_export.NAME for a log export

    Examples:
      mill delete web
      mill delete web db
    """
    return follow_deploy_stream(settings, lambda client: client.remove_services(services))


def _build_deploy_request(
    settings: CliSettings,
    paths: Sequence[str],
    prune: bool,
    strategy: str | None,
    timeout: str | None,
    pairs: Sequence[str],
    environment: str | None,
    *,
    wait: bool = False,
    no_cache: bool = False,
    hold: bool = False,
    allow_unsafe: tuple[str, ...] = (),
) -> tuple[dict[str, str | bytes], DeployOptions]:
    variables = manifests.parse_manifest_variables(pairs)
    texts = read_manifest_files(paths)
    # The cluster adds the source's variables, and they may select files: `${var.env}.yaml`.
    base = fetch_hotfix_base(settings, texts, variables, environment)
    defaults = base.variables if base else {}
    if base is None and environment:
        defaults = _fetch_environment_variables(settings, environment)
    files = manifests.load_files_for_deploy_request(
        paths, defaults | variables, texts, is_hotfix=bool(base and base.commits)
    )
    manifests.warn_of_omitted_manifests(settings, paths, files, base.commits if base else ())
    directory = os.path.dirname(os.path.abspath(next(iter(texts))))
    checkouts = list(compare_checkout(directory, base.commits, base.hotfixes)) if base else []
    listings = None
    contexts = manifests.get_build_contexts(files) if base and base.accepts_listings else {}
    if contexts or (base and base.commits):
        listings = list_build_contexts(contexts, files)
    return files, DeployOptions(
        listings=listings,
        hold=hold,
        allow_unsafe=allow_unsafe,
        directory=os.path.basename(directory).encode(errors="replace").decode(),
        checkout=msgspec.json.encode(checkouts).decode() if checkouts else "",
        prune=prune,
        strategy=strategy or "",
        timeout=timeout or "",
        variables=variables,
        wait=wait,
        no_cache=no_cache,
        environment=environment,
    )


def _fetch_environment_variables(settings: CliSettings, environment: str) -> dict[str, str]:
    """Return the variables of the source that `--environment` selects.

    The result is empty for an unknown or ambiguous name, which the cluster then rejects.
    """
    response = send_call(settings, ListSources()).value
    sources = [row for row in response.sources if row.environment and not row.preview]
    matches = [row for row in sources if row.environment == environment]
    if len(matches) != 1:
        matches = [row for row in sources if row.name == environment]
    return matches[0].variables if matches else {}


def _deploy_detached(
    settings: CliSettings, texts: dict[str, str | bytes], options: DeployOptions
) -> int:
    transcript = DeployProgressFormatter()

    def on_event(event: DeployEvent) -> None:
        for line in () if settings.quiet else transcript.format_event(event):
            click.echo(line, err=True)

    response = run_with_client(
        settings, lambda client: client.deploy_detached(texts, options, told=on_event)
    )
    # Nobody follows the stream that has the warnings about a hotfix or a kept image.
    if options.listings is not None or options.hold:
        with contextlib.suppress(MillError):  # the deploy has started all the same
            warnings = send_call(settings, ShowDeploy(response.id)).value.warnings or ()
            for line in format_warnings(map(sanitize_line, warnings)):
                if line.startswith(WARNING_PREFIX):
                    warn(line.removeprefix(WARNING_PREFIX), settings)
                else:
                    click.echo(line, err=not (settings.shows_progress and sys.stdout.isatty()))
    started_message = f"  {response.id} started; follow it with: mill deploy-show {response.id} -f"
    print_result(settings, response, lambda: [response.id if settings.quiet else started_message])
    return 0


# -- following a deploy's event stream -------------------------------------------------------------


MAX_RECORD_ATTEMPTS = 3
"""Retries cover a leader election. Without the deploy record, the transcript only loses its
`removed` labels.
"""


def follow_deploy_stream(
    settings: CliSettings, start: Callable[[Client], DeployEventStream]
) -> int:
    """Start a deploy with `start`, print its progress, and return the exit code: 0 if deployed, 1
    if failed, or 130 after Ctrl-C, in which case the deploy continues.
    """
    transcript = DeployProgressFormatter()
    try:
        return run_with_client(
            settings,
            lambda client: _print_deploy_events(settings, client, start(client), transcript),
        )
    except KeyboardInterrupt:
        if transcript.deploy_id:
            name = transcript.deploy_id
            warn(
                f"the deploy {name} continues; follow it with: mill deploy-show {name} -f, "
                f"or cancel it with: mill cancel {name}",
                settings,
            )
        elif transcript.interrupt_message:
            warn(
                f"{transcript.interrupt_message}; to check whether it started, run: mill deploys",
                settings,
            )
        else:
            warn("the deploy may have started; check with: mill deploys", settings)
        return EXIT_INTERRUPTED


async def _print_deploy_events(
    settings: CliSettings,
    client: Client,
    stream: DeployEventStream,
    transcript: DeployProgressFormatter,
) -> int:
    code = 1
    with open_deploy_progress_display(settings, transcript) as draw:
        async with contextlib.aclosing(
            iter_deploy_events_with_formatted_text(client, stream, transcript)
        ) as events:
            async for event, event_lines in events:
                lines = event_lines
                if event.step.phase == "warning":
                    lines = format_warnings([sanitize_line(event.step.message)])
                    lines = [line for line in lines if line not in get_shown_lines()]
                if settings.is_interactive and event.step.phase == "started":
                    with contextlib.suppress(MillError):  # the stream reports any error
                        record = await client.call(ShowDeploy(event.step.deploy))
                        transcript.actions = _list_actions(record)
                        lines += _describe_rollback(record)
                if settings.is_interactive and event.event == "done":
                    lines += await _fetch_address_lines(client, transcript)
                if settings.json:
                    print_json_line(_event_to_dict(event))
                elif not settings.quiet or event.event == "failed":
                    draw(event, lines)
                if event.is_final_event:
                    code = 0 if event.event == "done" else 1
    return code


async def iter_deploy_events_with_formatted_text(
    client: Client, stream: DeployEventStream, transcript: DeployProgressFormatter
) -> AsyncGenerator[tuple[DeployEvent, list[str]]]:
    """Yield each deploy event together with the lines of text that describe it to the user."""
    async with contextlib.aclosing(stream) as events:
        async for event in events:
            if _needs_record(event) and not transcript.actions:
                transcript.actions = await _fetch_deploy_actions(client, transcript.deploy_id)
            yield event, transcript.format_event(event)


def _describe_rollback(record: DeployRecord) -> list[str]:
    """Return lines that name a rollback's versions, unless its plan or its warnings do."""
    if get_shown_lines() or f"rolling {record.origin.subject}" in (record.warnings or ()):
        return []
    if record.origin.kind != "rollback" or not record.origin.subject:
        return []
    if len(record.services) > 1:
        return [f"  {sanitize_line(record.origin.subject)}"]
    return [
        f"  {sanitize_line(service.name)}: {sanitize_line(record.origin.subject)}"
        for service in record.services
    ]


async def _fetch_address_lines(client: Client, transcript: DeployProgressFormatter) -> list[str]:
    """Return lines with the addresses of the services that the deploy created or changed."""
    if not transcript.changed_services:
        return []
    try:
        response = await client.call(ListRoutes())
    except MillError:
        return []  # the deploy still succeeded
    return transcript.format_changed_service_addresses(response.routes, response.ports or ())


def _needs_record(event: DeployEvent) -> bool:
    return event.step.phase == "stopped" or (event.event == "done" and event.step.changed != 0)


async def _fetch_deploy_actions(client: Client, deploy_id: str) -> dict[str, str]:
    for _ in range(MAX_RECORD_ATTEMPTS):
        try:
            record = await client.call(ShowDeploy(deploy_id))
        except MillError:
            await asyncio.sleep(1.0)
        else:
            return _list_actions(record)
    return {}


def _list_actions(record: DeployRecord) -> dict[str, str]:
    return {workload.name: workload.action for workload in (*record.services, *record.tasks)}


def _event_to_dict(event: DeployEvent) -> dict[str, object]:
    """Convert a deploy event to a flat dictionary for JSON output, with its ID, kind and data.

    The ID is null for events that only report transferred bytes.
    """
    data = msgspec.json.decode(event.data, type=dict[str, object])
    return {"id": event.id, "event": event.event, **data}


# -- terminal display: transcript lines above, live progress bars below ----------------------------


DrawEvent = Callable[["DeployEvent", list[str]], None]
CONTAINER_LOG_PREFIX = "    "
"""The prefix that marks a container's log line in a transcript."""

REDRAWS_PER_S = 10
BAR_COLUMNS_CHARS = 25
"""The width that a build's last line leaves for its spinner, bar and time."""


def print_plain_deploy_lines(_event: DeployEvent, lines: list[str]) -> None:
    """Print a deploy's progress messages as plain text, without progress bars.

    A container's last log lines are not part of the deploy transcript, so they go to standard
    error.
    """
    for line in lines:
        click.echo(line, err=line.startswith(CONTAINER_LOG_PREFIX))


@contextlib.contextmanager
def open_deploy_progress_display(
    settings: CliSettings, transcript: DeployProgressFormatter
) -> Iterator[DrawEvent]:
    """Yield a function that displays deploy events: as plain lines, or on a terminal with progress
    bars that disappear at the end.
    """
    if not settings.is_interactive:
        yield print_plain_deploy_lines
        return
    console = Console(no_color=not settings.use_color, highlight=False, soft_wrap=True)
    progress = Progress(
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=30),
        TextColumn("{task.fields[figure]}", markup=False),
        TimeElapsedColumn(),
        console=console,
        transient=True,
        refresh_per_second=REDRAWS_PER_S,
    )
    view = DeployProgressView(console, progress)
    summary = TranscriptSummary()

    def draw(event: DeployEvent, lines: list[str]) -> None:
        creates = "create" in transcript.actions.values()
        view.render_event(event, summary.select_lines(event, lines, creates=creates))

    try:
        with progress:
            yield draw
    finally:  # a build that precedes its deploy fails without an event
        for line in summary.take_unfinished_build_lines():
            click.echo(line)


class DeployProgressView:
    """Progress bars for builds, image pulls and allocations that are not healthy yet."""

    def __init__(self, console: Console, progress: Progress) -> None:
        self._console = console
        self._progress = progress
        self._bars: dict[str, TaskID] = {}

    def render_event(self, event: DeployEvent, lines: list[str]) -> None:
        """Print the lines that describe a deploy event, and update the progress bars."""
        for line in lines:
            self._console.print(Text(line, _line_style(line)))
        step = event.step
        match step.phase:
            case "waiting":
                self._remove_all_bars()
                self._ensure_bar(f"waiting for {step.waits_for}", "line")
            case "started":
                self._remove_all_bars()
            case "building" | "build_output":
                bar = self._ensure_bar(f"{step.service}: building", f"build {step.service}")
                text = f"  {step.service}: {step.message or 'building'}"
                width = max(20, self._console.width - BAR_COLUMNS_CHARS)
                self._progress.update(bar, description=sanitize_line(text)[:width].ljust(width))
            case "built":
                self._remove_bar(f"build {step.service}")
            case "pulling" if step.image:
                self._update_pull_bar(f"{step.image} on {step.node}", step.bytes, step.total)
            case "pulled" if step.image:
                self._remove_bar(f"{step.image} on {step.node}")
            case "pulled":
                self._remove_all_bars()
            case "starting":
                self._ensure_bar(f"{step.service} on {step.node}: starting", step.alloc)
            case "healthy" if step.alloc:
                self._remove_bar(step.alloc)
            case "task" if step.elapsed is None:
                self._ensure_bar(f"{step.task} on {step.node}: running", step.run)
            case "task":
                self._remove_bar(step.run)
            case "rolling_back":
                self._remove_all_bars()
                self._ensure_bar(f"rolling back: {step.reason}", "rollback")
            case _:
                if event.is_final_event:
                    self._remove_all_bars()

    def _update_pull_bar(self, label: str, done: int | None, total: int | None) -> None:
        figure = f"{(done or 0) / 1e6:.1f}/{(total or 0) / 1e6:.1f} MB" if total else ""
        self._progress.update(
            self._ensure_bar(f"pulling {label}", label),
            completed=done or 0,
            total=total or None,
            figure=figure,
        )

    def _ensure_bar(self, text: str, key: str) -> TaskID:
        if key not in self._bars:
            self._bars[key] = self._progress.add_task(
                f"  {sanitize_line(text)}", total=None, figure=""
            )
        return self._bars[key]

    def _remove_bar(self, key: str) -> None:
        if key in self._bars:
            self._progress.remove_task(self._bars.pop(key))

    def _remove_all_bars(self) -> None:
        for key in list(self._bars):
            self._remove_bar(key)


def _line_style(line: str) -> str:
    if " failed: " in line or line.startswith("  rollback failed"):
        return "red"
    if line.startswith(("  warning:", "  rolling back", "  rolled back", "  cancelled")):
        return "yellow"
    return "green" if line.startswith("  deployed") else ""
