"""`mill status`, and the tables of nodes and services that it shares with other commands."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from reconciler.api.calls.cluster import ShowStatus
from reconciler.cli.api_requests import send_read_or_stale
from reconciler.cli.deploy_formatting import describe_deploy_state, format_deploy_origin
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import (
    SHORT_COMMIT_CHARS,
    format_age,
    format_cores,
    format_count,
    format_seconds,
    format_table,
    format_workload_owner,
    print_result,
    sanitize_line,
)
from reconciler.cli.settings import CliSettings
from reconciler.cli.source_formatting import SOURCE_HEADERS, format_source_table_row
from reconciler.util.sizes import format_approximate_size

if TYPE_CHECKING:
    from msgspec import UnsetType

    from reconciler.api.types.alarms import AlarmRow
    from reconciler.api.types.rows import (
        ClusterStatusResponse,
        NodeRow,
        NodeTrafficEncryptionStatus,
        RevisionRow,
        ServiceRow,
        UnprotectedVolumeRow,
    )

LOG_EXPORT_HEADERS = ("LOG EXPORT", "URL", "STATUS", "LINES", "LAST SENT")
SERVICE_HEADERS = ("SERVICE", "IMAGE", "REVISION", "HEALTHY", "OWNER")
COMMIT_CHARS = 48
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
    (response, raw), unresponsive = send_read_or_stale(settings, ShowStatus(at=at, alarms=check))
    print_result(
        settings,
        raw,
        lambda: _format_status(
            response, unresponsive if at is None else frozenset(), settings.terminal_width
        ),
    )
    if check and (response.stale or has_critical_or_error_alarm(response.alarms or ())):
        raise click.exceptions.Exit(1)


def has_critical_or_error_alarm(active: Sequence[AlarmRow]) -> bool:
    """Return whether any alarm, silenced or not, is more than a warning."""
    return any(alarm.severity != "soon" for alarm in active)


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
    if response.drill:
        output.insert(0, "drill: this cluster only tests backups, and affects nothing outside")
    warnings = (*response.warnings, *(response.spread_warnings or ()))
    output += [f"warning: {sanitize_line(warning)}" for warning in warnings]
    output += _format_unprotected_volumes(response.unprotected_volumes or ())
    for running in (*((response.deploy,) if response.deploy else ()), *response.beside):
        wait = f"; {sanitize_line(running.build_wait)}" if running.build_wait else ""
        output.append(
            f"{running.id} ({sanitize_line(format_deploy_origin(running))}): "
            f"{describe_deploy_state(running)} for {format_seconds(running.elapsed)}{wait}"
        )
    for work in response.volume_work or ():
        age = f" for {format_age(work.since)}" if work.since else ""
        hint = f"; end it with: {work.cancel_command}" if work.cancel_command else ""
        output.append(
            sanitize_line(f"volume {work.volume}: {work.kind}{age}: {work.progress}{hint}")
        )
    for watch in response.watches or ((response.watch,) if response.watch else ()):
        if watch.failure:
            output.append(
                f"{watch.deploy} is about to be rolled back, once its old version has started: "
                f"{sanitize_line(watch.failure)}"
            )
            continue
        output.append(
            f"{watch.deploy} is watched until {watch.until}: {', '.join(watch.services)} "
            "can roll back automatically"
        )
    output += [
        "",
        *format_table(
            NODE_HEADERS,
            [format_node_table_row(row, unresponsive) for row in response.nodes],
            width=width,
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
    if response.log_exports:
        rows = [
            (row.name, row.url, row.status, f"{row.sent_lines:,}", format_age(row.last_sent))
            for row in response.log_exports
        ]
        output += ["", *format_table(LOG_EXPORT_HEADERS, rows, width=width)]
    return output


def _format_unprotected_volumes(rows: Sequence[UnprotectedVolumeRow]) -> list[str]:
    """Return one warning for all volumes that have the same hint."""
    names_by_hint: dict[str, list[str]] = {}
    for row in rows:
        if not row.has_alarm:
            names_by_hint.setdefault(row.hint, []).append(row.name)
    return [
        sanitize_line(
            f"warning: volume {names[0]} has no backup: {hint}"
            if len(names) == 1
            else f"warning: volumes {', '.join(names)} have no backup: {hint}"
        )
        for hint, names in names_by_hint.items()
    ]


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


def format_node_table_row(row: NodeRow, unresponsive: frozenset[str]) -> tuple[str, ...]:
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
        f"{format_approximate_size(row.memory.used)}/{format_approximate_size(row.memory.total)}",
        str(row.allocations),
        format_age(row.last_seen) if row.last_seen or row.status != "down" else "unknown",
        row.address,
        row.version or "-",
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
        (*format_service_table_row(row), format_commit_and_subject(row)) for row in services
    ]


def format_commit_and_subject(row: ServiceRow | RevisionRow) -> str:
    """Format the commit that a revision was deployed from, or return `-` if there is none."""
    return f"{row.commit[:SHORT_COMMIT_CHARS]} {row.subject}"[:COMMIT_CHARS] if row.commit else "-"


def format_service_table_row(row: ServiceRow) -> tuple[str, ...]:
    """Return a service's table row."""
    return (
        row.name,
        row.image,
        str(row.revision or "-"),
        "stopped" if row.is_stopped else f"{row.replicas.healthy}/{row.replicas.desired}",
        format_workload_owner(row),
    )
