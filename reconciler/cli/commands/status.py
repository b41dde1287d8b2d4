"""Commands that inspect the cluster: status, nodes, events, audit, services, ps and routes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

import click

from reconciler.api.deploy_progress_text import format_port_address, format_route_address
from reconciler.cli.api_requests import (
    fetch_api_resource,
    fetch_api_resource_or_stale,
    run_with_client,
)
from reconciler.cli.branch_and_tag_formatting import format_commit_with_tag
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.commands.deploy_history import describe_deploy_state, format_deploy_origin
from reconciler.cli.commands.logs import since_option
from reconciler.cli.options import (
    CliSettings,
    MillCommand,
    RenamedOption,
    pass_settings,
    warn_of_unused_options,
)
from reconciler.cli.output import (
    SHORT_COMMIT_CHARS,
    format_age,
    format_bytes,
    format_cores,
    format_count,
    format_seconds,
    format_table,
    format_workload_owner,
    print_json,
    print_json_line,
    print_lines,
    print_result,
    print_table,
    sanitize_line,
    warn,
)
from reconciler.cli.source_sync_status import describe_out_of_sync_services, format_sync_status
from reconciler.errors import NotFound

if TYPE_CHECKING:
    from msgspec import UnsetType

    from reconciler.api.client import Client
    from reconciler.api.types.alarms import AlarmRow
    from reconciler.api.types.rows import (
        AllocationRow,
        ClusterStatusResponse,
        DeployList,
        DeployRecord,
        EventList,
        EventRow,
        NodeList,
        NodeRow,
        NodeTrafficEncryptionStatus,
        RevisionRow,
        RouteList,
        RouteRow,
        ServiceList,
        ServiceResponse,
        ServiceRow,
    )
    from reconciler.api.types.sources import SourceRow
    from reconciler.api.types.tokens import AuditList, AuditRow

NO_SERVICES_MESSAGE = "no services yet: deploy one with mill deploy FILE"
SERVICE_HEADERS = ("SERVICE", "IMAGE", "REVISION", "HEALTHY", "OWNER")
ALLOC_HEADERS = (
    "ALLOCATION",
    "SERVICE",
    "NODE",
    "STATUS",
    "ADDRESS",
    "CPU",
    "MEMORY",
    "REVISION",
    "RESTARTS",
    "AGE",
    "REASON",
)
ROUTE_HEADERS = ("HOST", "PATH", "SERVICE", "ADDRESS")
PORT_HEADERS = ("PORT", "SERVICE", "ADDRESS")
REVISION_HEADERS = ("REVISION", "IMAGE", "DIGEST", "AGE", "DEPLOY")
DIGEST_CHARS = 12
COMMIT_CHARS = 48
MAX_DEPLOYS = 1_000
NODE_HEADERS = (
    "NODE",
    "STATUS",
    "ROLE",
    "CPU",
    "MEMORY",
    "ALLOCATIONS",
    "SEEN",
    "ADDRESS",
    "VERSION",
)
SOURCE_HEADERS = ("SOURCE", "STATUS", "SINCE", "APPLIED", "HEAD", "REASON")
_limit_option = click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, 10_000),
    default=1_000,
    show_default=True,
    metavar="N",
    help="Maximum number of entries",
)


@click.command("status", cls=MillCommand)
@click.option(
    "--at",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="Show the cluster's past state at this Raft log index, if the log still contains it",
)
@click.option(
    "--check",
    is_flag=True,
    help="Exit with 1 if a critical or error alarm is active, or quorum is lost",
)
@pass_settings
def show_cluster_status(settings: CliSettings, at: int | None, check: bool) -> None:
    """Show an overview of the cluster.

    Examples:
      mill status
      mill status --check
      mill status -o json
    """
    if check and at is not None:
        raise click.UsageError("--check tests the current state and cannot be used with --at")
    params = [("at", str(at))] if at is not None else [("alarms", "true")] if check else []
    response: ClusterStatusResponse
    response, unresponsive = fetch_api_resource_or_stale(settings, "status", params=params)
    print_result(
        settings,
        response,
        lambda: _format_status(
            response, unresponsive if at is None else frozenset(), settings.terminal_width
        ),
    )
    if check and (response.stale or has_critical_or_error_alarm(response.alarms or ())):
        raise click.exceptions.Exit(1)


def has_critical_or_error_alarm(active: Sequence[AlarmRow]) -> bool:
    """Return whether any alarm, silenced or not, is more than a warning."""
    return any(alarm.severity != "soon" for alarm in active)


@click.command("nodes", cls=MillCommand)
@pass_settings
def list_nodes(settings: CliSettings) -> None:
    """List nodes and their reserved resources.

    Examples:
      mill nodes
      mill nodes -o json
    """
    response: NodeList
    response, unresponsive = fetch_api_resource_or_stale(settings, "nodes")
    headers, rows = [*NODE_HEADERS], [[*_node_row(row, unresponsive)] for row in response.nodes]
    if any(node.labels for node in response.nodes):
        headers.append("LABELS")
        for cells, node in zip(rows, response.nodes, strict=True):
            cells.append(",".join(node.labels or ()))
    print_table(settings, response, headers, rows)
    if not settings.json:
        for warning in response.warnings or ():
            warn(warning, settings)


@click.command("events", cls=MillCommand)
@click.option("-f", "--follow", is_flag=True, help="Stream new events")
@_limit_option
@click.option(
    "--after",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="Show only events after this Raft log index (event ID)",
)
@pass_settings
def list_cluster_events(settings: CliSettings, follow: bool, limit: int, after: int | None) -> None:
    """List cluster events, oldest first.

    Examples:
      mill events -n 20
      mill events -f
    """
    if follow:
        warn_of_unused_options("limit", condition="with --follow")
        run_with_client(settings, lambda client: _follow_events(settings, client, after))
        return

    params = [("limit", str(limit)), *([("after", str(after))] if after is not None else [])]
    response: EventList = fetch_api_resource(settings, "events", params=params)
    print_result(settings, response, lambda: [format_cluster_event(row) for row in response.events])


async def _follow_events(settings: CliSettings, client: Client, after: int | None) -> None:
    async for row in client.follow_events(after):
        if settings.json:
            print_json_line(row)
        else:
            click.echo(format_cluster_event(row))


@click.command("audit", cls=MillCommand)
@since_option
@click.option(
    "--user",
    "--by",
    "by",
    cls=RenamedOption,
    default="",
    metavar="NAME",
    help="Show only requests made with the token of this name or ID",
)
@click.option(
    "--resource",
    "--name",
    "name",
    cls=RenamedOption,
    default="",
    metavar="NAME",
    help="Show only entries about this service, secret, node or other resource",
)
@_limit_option
@pass_settings
def show_audit_log(settings: CliSettings, since: str, by: str, name: str, limit: int) -> None:
    """Show the audit log.

    Lists who changed something, read a secret or entered a container, oldest first.

    Examples:
      mill audit --since 24h
      mill audit --user alice --resource web

    See also:
      docs/history.md#audit-log
    """
    filters = {"since": since, "by": by, "name": name, "limit": str(limit)}
    response: AuditList = fetch_api_resource(
        settings, "audit", params=[item for item in filters.items() if item[1]]
    )
    print_result(settings, response, lambda: [format_audit_entry(row) for row in response.calls])
    for node, reason in response.missing.items():
        warn(f"audit entries from {node} are missing: {reason}", settings)


def format_audit_entry(row: AuditRow) -> str:
    """Format an audit entry as one line: time, caller, address, action and result."""
    caller = f"{row.by} ({row.token})" if row.by and row.token else row.token or "-"
    subjects = [row.name, *([", ".join(row.services)] if row.services else []), row.detail]
    summary = ": ".join([row.what, *(item for item in dict.fromkeys(subjects) if item)])
    failure = "" if 0 < row.status < 400 else f"  {row.status or 'client disconnected'}"
    return sanitize_line(
        f"{row.at}  {caller}  {row.address}  {summary}{failure}"
        + (f"  ({row.why})" if row.why else "")
    )


def format_cluster_event(row: EventRow) -> str:
    """Format a cluster event as one line: Raft log index, time, deploy ID and description."""
    data = {key: str(value) for key, value in row.data.items() if value not in ("", None, [])}
    match row.event, data.pop("phase", ""):
        case "progress", "note":
            message = data.get("message", "")
            summary = f"{data.get('kind', '').replace('_', ' ')}: {data.get('subject', '')}" + (
                f" ({message})" if message else ""
            )
        case "progress", phase:
            summary = " ".join([phase, *(f"{key}={value}" for key, value in data.items())])
        case kind, _:
            data.pop("logs", None)
            summary = " ".join([kind, *(f"{key}={value}" for key, value in data.items())])
    return sanitize_line(f"{row.index:>6}  {row.at}  {row.deploy or '-':<6}  {summary}")


def _format_status(
    response: ClusterStatusResponse, unresponsive: frozenset[str], width: int
) -> list[str]:
    leader = f"led by {response.leader}" if response.leader else "no leader"
    if response.leader in unresponsive:
        leader = f"no leader (previously {response.leader})"
    when = (
        f"as of {response.at}"
        if isinstance(response.at, str)
        else f"{leader}, term {response.term}"
    )
    output = [
        f"{sanitize_line(response.cluster)}: {format_count(len(response.nodes), 'node')}, {when}, "
        f"index {response.index}{_format_encryption(response.encryption)}"
    ]
    output += [f"warning: {sanitize_line(warning)}" for warning in response.warnings]
    for running in (*((response.deploy,) if response.deploy else ()), *response.beside):
        output.append(
            f"{running.id} ({sanitize_line(format_deploy_origin(running))}): "
            f"{describe_deploy_state(running)} for {format_seconds(running.elapsed)}"
        )
    for watch in response.watches or ((response.watch,) if response.watch else ()):
        output.append(
            f"{watch.deploy} is watched until {watch.until}: {', '.join(watch.services)} "
            "can roll back instantly"
        )
    output += [
        "",
        *format_table(
            NODE_HEADERS, [_node_row(row, unresponsive) for row in response.nodes], width=width
        ),
    ]
    if response.services:
        output += ["", *format_table(*build_service_table(response.services), width=width)]
    if response.sources:
        output += [
            "",
            *format_table(
                SOURCE_HEADERS, list(map(format_source_table_row, response.sources)), width=width
            ),
        ]
    return output


def _format_encryption(row: NodeTrafficEncryptionStatus | UnsetType) -> str:
    """Describe the encryption between nodes, or return "" if they do not run on
    separate machines.
    """
    if not row:
        return ""
    if not row.encrypted:
        return ", unencrypted" + (" until every node can encrypt" if row.next_generation else "")
    is_rotating = row.next_generation != row.generation
    return ", encrypted" + (", rotating keys" if is_rotating else "")


def _node_row(row: NodeRow, unresponsive: frozenset[str]) -> tuple[str, ...]:
    """Return a node's row for the `mill nodes` table.

    Without quorum the stored state of an unresponsive node is stale: only a leader can mark it
    down, and it cannot be the leader itself.
    """
    is_leader = row.leader and row.name not in unresponsive
    role = "leader" if is_leader else "voter" if row.voter else "learner"
    status = "unresponsive" if row.name in unresponsive and row.status != "down" else row.status
    return (
        row.name,
        status,
        role,
        f"{format_cores(row.cpu.used)}/{format_cores(row.cpu.total)}",
        f"{format_bytes(row.memory.used)}/{format_bytes(row.memory.total)}",
        str(row.allocations),
        format_age(row.last_seen),
        row.address,
        row.version or "-",
    )


def format_source_table_row(row: SourceRow) -> tuple[str, ...]:
    """Return a git source's row for the sources table.

    For a preview without problems, the last column has its URLs; for an environment, also its name.
    """
    message = row.reason or (" ".join(row.preview.urls) if row.preview else "")
    if row.environment and not message:
        message = " ".join((f"environment {row.environment}", *(row.urls or ())))
    message = "; ".join(filter(None, (describe_out_of_sync_services(row), message)))
    return (
        row.name,
        format_sync_status(row),
        format_age(row.since),
        format_commit_with_tag(row.applied[:SHORT_COMMIT_CHARS], row.applied_tag),
        format_commit_with_tag(row.head[:SHORT_COMMIT_CHARS], row.tag),
        message.replace("\n", "; "),
    )


# -- services, their allocations and their routes --------------------------------------------------


@click.command("services", cls=MillCommand)
@click.argument("name", required=False, shell_complete=complete_service_names)
@pass_settings
def list_services(settings: CliSettings, name: str | None) -> None:
    """List services, or show one in detail.

    Arguments:
      NAME: Show this service's routes, revisions and last deploy

    Examples:
      mill services
      mill services web
    """
    if name is not None:
        _show_service(settings, name)
        return

    response: ServiceList = fetch_api_resource(settings, "services")
    print_table(
        settings, response, *build_service_table(response.services), empty=NO_SERVICES_MESSAGE
    )


@click.command("ps", cls=MillCommand)
@click.argument("names", nargs=-1, metavar="[SERVICE]...", shell_complete=complete_service_names)
@pass_settings
def list_allocations(settings: CliSettings, names: tuple[str, ...]) -> None:
    """List allocations (containers).

    Arguments:
      SERVICE: List only the allocations of these services

    Examples:
      mill ps
      mill ps web worker
    """
    response: ServiceList
    response, _ = fetch_api_resource_or_stale(settings, "services")
    unknown = set(names) - {service.name for service in response.services}
    if unknown:
        raise NotFound(
            f"service {', '.join(sorted(unknown))} not found", hint="list them with: mill services"
        )
    pairs = [
        (service, alloc)
        for service in response.services
        for alloc in service.allocations
        if not names or service.name in names
    ]
    if settings.json:
        print_json(
            {
                "index": response.index,
                **({"stale": True} if response.stale is True else {}),
                "allocations": [
                    {"service": service.name, **cast(dict[str, object], alloc)}
                    for service, alloc in pairs
                ],
            }
        )
    else:
        print_lines(
            format_table(
                ALLOC_HEADERS,
                [_alloc_row(service, alloc) for service, alloc in pairs],
                quiet=settings.quiet,
                width=settings.terminal_width,
                optional_columns=("CPU", "MEMORY", "REVISION", "ADDRESS"),
                empty=NO_SERVICES_MESSAGE if not response.services else "no allocations",
            )
        )


@click.command("routes", cls=MillCommand)
@pass_settings
def list_routes(settings: CliSettings) -> None:
    """List HTTP routes and published ports.

    Shows the service and the address of each, and when certificates expire.

    Examples:
      mill routes
    """
    response: RouteList = fetch_api_resource(settings, "routes")
    print_result(settings, response, lambda: _format_routes(response, settings))


def _format_routes(response: RouteList, settings: CliSettings) -> list[str]:
    rows: list[tuple[str, ...]] = [
        (row.host, row.path, row.service, format_route_address(row)) for row in response.routes
    ]
    headers: tuple[str, ...] = ROUTE_HEADERS
    if any(
        row.certificate or row.certificate_by or row.certificate_error for row in response.routes
    ):
        headers = (*headers, "CERTIFICATE")
        rows = [
            (*row, _format_certificate(route))
            for row, route in zip(rows, response.routes, strict=True)
        ]
    if any(map(_describe_diverted_traffic, response.routes)):
        headers = (*headers, "TRAFFIC")
        rows = [
            (*row, _describe_diverted_traffic(route) or "the service")
            for row, route in zip(rows, response.routes, strict=True)
        ]
    output = format_table(
        headers,
        rows,
        quiet=settings.quiet,
        width=settings.terminal_width,
        empty="" if response.ports else 'no routes yet: add route "HOST" { } to a service',
    )
    if response.ports:
        ports = [(f"{row.port}/{row.protocol}", row.service, row.address) for row in response.ports]
        gap = [] if settings.quiet else [""]
        output = [
            *(output + gap if rows else []),
            *format_table(PORT_HEADERS, ports, quiet=settings.quiet, width=settings.terminal_width),
        ]
    return output


def _describe_diverted_traffic(route: RouteRow) -> str:
    """Describe where a route sends requests other than to its service, or return "" if it sends
    none elsewhere.
    """
    if route.redirect:
        return f"redirected to {route.redirect}"
    if route.maintenance:
        return "the maintenance page"
    return ", ".join(f"{percent}% to {name}" for name, percent in (route.split or {}).items())


def _format_certificate(route: RouteRow) -> str:
    """Format the origin and expiry date of a route's certificate."""
    expires_at = route.certificate_ends
    if route.certificate_by:
        return (
            f"{route.certificate_by}, until {expires_at[:10]}"
            if expires_at
            else route.certificate_by
        )
    if not route.certificate:
        return route.certificate_error or "cluster CA"
    return (
        f"{route.certificate}, until {expires_at[:10]}"
        if expires_at
        else f"{route.certificate}: not served"
    )


def build_service_table(
    services: tuple[ServiceRow, ...],
) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the headings and rows of the `mill services` table. It has a COMMIT column if any
    service was deployed from git.
    """
    if not any(row.commit for row in services):
        return SERVICE_HEADERS, [format_service_table_row(row) for row in services]
    return (*SERVICE_HEADERS, "COMMIT"), [
        (*format_service_table_row(row), _format_commit(row)) for row in services
    ]


def _format_commit(row: ServiceRow | RevisionRow) -> str:
    return f"{row.commit[:SHORT_COMMIT_CHARS]} {row.subject}"[:COMMIT_CHARS] if row.commit else "-"


def format_service_table_row(row: ServiceRow) -> tuple[str, ...]:
    """Return a service's table row."""
    return (
        row.name,
        row.image,
        str(row.revision or "-"),
        f"{row.replicas.healthy}/{row.replicas.desired}",
        format_workload_owner(row),
    )


def _show_service(settings: CliSettings, name: str) -> None:
    response: ServiceResponse = fetch_api_resource(settings, "services", name)
    if settings.json:
        print_json(response)
    elif settings.quiet:
        click.echo(sanitize_line(response.name))
    else:
        deploys: DeployList = fetch_api_resource(
            settings, "deploys", params=[("limit", str(MAX_DEPLOYS))]
        )
        print_lines(
            _format_service_details(
                response,
                next(
                    (
                        deploy
                        for deploy in deploys.deploys
                        if any(s.name == name for s in deploy.services)
                    ),
                    None,
                ),
            )
        )


def _format_service_details(service: ServiceResponse, last: DeployRecord | None) -> list[str]:
    commit = (
        f'{service.commit[:SHORT_COMMIT_CHARS]} "{service.subject}", ' if service.commit else ""
    )
    output = [
        f"{sanitize_line(service.name)}: {sanitize_line(commit + service.image)}, "
        f"{service.replicas.healthy} of {service.replicas.desired} healthy",
        f"  owner        {sanitize_line(format_workload_owner(service))}",
    ]
    output += [f"  waiting      {sanitize_line(service.waiting)}"] if service.waiting else []
    output += [
        f"  address      {sanitize_line(format_route_address(route))}"
        for route in service.routes or ()
    ]
    output += [
        f"  address      {sanitize_line(format_port_address(port))}" for port in service.ports or ()
    ]
    if last is not None:
        reason = f": {sanitize_line(last.reason)}" if last.reason else ""
        output.append(
            f"  last deploy  {last.id} ({sanitize_line(format_deploy_origin(last))}), "
            f"{format_age(last.started_at)} "
            f"ago: {last.outcome.replace('_', ' ')}{reason}"
        )
    from_git = any(row.commit for row in service.revisions)
    headers = (*REVISION_HEADERS, "COMMIT") if from_git else REVISION_HEADERS
    rows = [
        (
            f"{row.number} (live)" if row.number == service.revision else str(row.number),
            row.image,
            row.digest.partition(":")[2][:DIGEST_CHARS],
            format_age(row.at),
            row.deploy,
            *([_format_commit(row)] if from_git else []),
        )
        for row in reversed(service.revisions)
    ]
    return [*output, "", *format_table(headers, rows)]


def _alloc_row(service: ServiceRow, row: AllocationRow) -> tuple[str, ...]:
    return (
        row.id,
        service.name,
        row.node,
        row.status,
        row.address,
        format_cores(row.cpu),
        format_bytes(row.memory),
        str(row.revision),
        str(row.restarts),
        format_age(row.started_at),
        row.reason,
    )
