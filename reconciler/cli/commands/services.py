"""`mill services`, `mill ps` and `mill routes`: services, their allocations and their routes."""

from __future__ import annotations

import json

import click

from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.calls.routes import ListRoutes
from reconciler.api.calls.services import ListServices, ShowService
from reconciler.api.deploy_progress_text import format_port_address, format_route_address
from reconciler.cli.api_requests import send_call, send_read_or_stale
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.commands.status import build_service_table, format_commit_and_subject
from reconciler.cli.deploy_formatting import format_deploy_origin
from reconciler.cli.options import MillCommand, pass_settings, project_filter_option, reject_options
from reconciler.cli.output import (
    SHORT_COMMIT_CHARS,
    format_age,
    format_cores,
    format_table,
    format_workload_owner,
    print_json,
    print_lines,
    print_result,
    print_table,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.cli.short_names import accept_short_names
from reconciler.errors import NotFound
from reconciler.util.sizes import format_approximate_size
lazy from reconciler.api.status_display import (
    describe_certificate,
    describe_diverted_traffic,
    describe_protection,
)
lazy from reconciler.api.types.rows import (
    AllocationRow,
    DeployRecord,
    RouteList,
    ServiceResponse,
    ServiceRow,
)

NO_SERVICES_MESSAGE = "no services yet: deploy one with mill deploy FILE"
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
STOPPED_HEADERS = ("STOPPED", "AGO", "VERDICT")
ROUTE_HEADERS = ("HOST", "PATH", "SERVICE", "ADDRESS")
PORT_HEADERS = ("PORT", "SERVICE", "ADDRESS")
REVISION_HEADERS = ("REVISION", "IMAGE", "DIGEST", "AGE", "DEPLOY")
DIGEST_CHARS = 12
MAX_DEPLOYS = 1_000


@click.command("services", cls=MillCommand)
@click.argument("name", required=False, shell_complete=complete_service_names)
@project_filter_option
@pass_settings
@accept_short_names("workload", "reads", "name")
def list_services(settings: CliSettings, name: str | None, project: str | None) -> None:
    """List services, or show one in detail.

    Arguments:
      NAME: Show this service's routes, revisions and last deploy

    Examples:
      mill services
      mill services web
    """
    if name is not None:
        reject_options("project", beside="a service's name")
        _show_service(settings, name)
        return

    response, raw = send_call(settings, ListServices(project=project or ""))
    empty = f"no services in project {project}" if project else NO_SERVICES_MESSAGE
    print_table(settings, raw, *build_service_table(response.services), empty=empty)


@click.command("ps", cls=MillCommand)
@click.argument("names", nargs=-1, metavar="[SERVICE]...", shell_complete=complete_service_names)
@project_filter_option
@pass_settings
@accept_short_names("workload", "reads", "names")
def list_allocations(settings: CliSettings, names: tuple[str, ...], project: str | None) -> None:
    """List allocations (containers).

    Arguments:
      SERVICE: List only the allocations of these services

    Examples:
      mill ps
      mill ps web worker
    """
    (response, raw), _ = send_read_or_stale(settings, ListServices(project=project or ""))
    unknown = set(names) - {service.name for service in response.services}
    if unknown:
        raise NotFound(
            f"service {', '.join(sorted(unknown))} not found", hint="list them with: mill services"
        )
    if settings.json:
        raw_services = [s for s in json.loads(raw)["services"] if not names or s["name"] in names]
        lists = {
            key: [{"service": s["name"], **alloc} for s in raw_services for alloc in s.get(key, ())]
            for key in ("allocations", "stopped")
        }
        if not lists["stopped"]:
            del lists["stopped"]
        stale = {"stale": True} if response.stale is True else {}
        print_json({"index": response.index, **stale, **lists})
        return
    services = [service for service in response.services if not names or service.name in names]
    lines = format_table(
        ALLOC_HEADERS,
        [_alloc_row(service, alloc) for service in services for alloc in service.allocations],
        quiet=settings.quiet,
        width=settings.terminal_width,
        optional_columns=("CPU", "MEMORY", "REVISION", "ADDRESS"),
        empty=NO_SERVICES_MESSAGE if not response.services else "no allocations",
    )
    stopped = [
        (alloc.id, format_age(alloc.ended_at or None), alloc.reason)
        for service in services
        for alloc in service.stopped or ()
    ]
    print_lines(lines)
    if stopped and not settings.quiet:  # a script that reads standard output expects one table
        table = format_table(STOPPED_HEADERS, stopped, width=settings.terminal_width)
        click.echo("\n".join(["", *table]), err=True)


@click.command("routes", cls=MillCommand)
@project_filter_option
@pass_settings
def list_routes(settings: CliSettings, project: str | None) -> None:
    """List HTTP routes and published ports.

    Shows the service and the address of each, and when certificates expire.

    Examples:
      mill routes
    """
    response, raw = send_call(settings, ListRoutes(project=project or ""))
    print_result(settings, raw, lambda: _format_routes(response, settings))
    for text in dict.fromkeys(text for row in response.routes for text in row.warnings or ()):
        warn(text, settings)


def _format_routes(response: RouteList, settings: CliSettings) -> list[str]:
    routes = response.routes
    ports = response.ports or ()
    headers: tuple[str, ...] = ROUTE_HEADERS
    rows: list[tuple[str, ...]] = [
        (row.host, row.path, row.service, format_route_address(row)) for row in routes
    ]
    has_certificates = any(r.certificate or r.certificate_by or r.certificate_error for r in routes)
    for header, cells, default in (
        ("CERTIFICATE", [*map(describe_certificate, routes)] if has_certificates else [], ""),
        ("TRAFFIC", [*map(describe_diverted_traffic, routes)], "the service"),
        ("ACCESS", [*map(describe_protection, routes)], "public"),
    ):
        if any(cells):
            headers = (*headers, header)
            rows = [(*row, cell or default) for row, cell in zip(rows, cells, strict=True)]
    output = format_table(
        headers,
        rows,
        quiet=settings.quiet,
        width=settings.terminal_width,
        empty="" if ports else 'no routes yet: add route "HOST" { } to a service',
    )
    if ports:
        headers = PORT_HEADERS
        rows = [(f"{row.port}/{row.protocol}", row.service, row.address) for row in ports]
        if any(row.protection for row in ports):
            headers = (*headers, "ACCESS")
            cells = [describe_protection(row) or "public" for row in ports]
            rows = [(*row, cell) for row, cell in zip(rows, cells, strict=True)]
        gap = [] if settings.quiet else [""]
        output = [
            *(output + gap if routes else []),
            *format_table(headers, rows, quiet=settings.quiet, width=settings.terminal_width),
        ]
    return output


def _show_service(settings: CliSettings, name: str) -> None:
    response, raw = send_call(settings, ShowService(name))
    if settings.json:
        print_json(raw)
    elif settings.quiet:
        click.echo(sanitize_line(response.name))
    else:
        deploys = send_call(settings, ListDeploys(limit=MAX_DEPLOYS)).value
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
    health = f"{service.replicas.healthy} of {service.replicas.desired} healthy"
    output = [
        f"{sanitize_line(service.name)}: {sanitize_line(commit + service.image)}, "
        + ("stopped" if service.is_stopped else health),
        f"  owner        {sanitize_line(format_workload_owner(service))}",
    ]
    if service.stop_reason:
        output.append(f"  stopped for  {sanitize_line(service.stop_reason)}")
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
            f"{format_age(last.started_at)} ago: {last.outcome.replace('_', ' ')}{reason}"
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
            *([format_commit_and_subject(row)] if from_git else []),
        )
        for row in reversed(service.revisions)
    ]
    return [*output, "", *format_table(headers, rows)]


def _alloc_row(service: ServiceRow, row: AllocationRow) -> tuple[str, ...]:
    return (
        row.id,
        service.name,
        row.node,
        "paused" if row.paused else row.status,
        row.address,
        format_cores(row.cpu),
        format_approximate_size(row.memory),
        str(row.revision),
        str(row.restarts),
        format_age(row.started_at),
        row.reason,
    )
