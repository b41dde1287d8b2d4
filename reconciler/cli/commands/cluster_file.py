"""`mill cluster`: export, plan and apply the cluster's own settings as a file."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from reconciler.api.calls.cluster_file import ApplyClusterFile, ExportClusterFile, PlanClusterFile
from reconciler.api.types.cluster_file import ClusterFileRequest
from reconciler.cli.api_requests import send_call
from reconciler.cli.git_source_setup import print_repository_keys
from reconciler.cli.options import MillGroup, pass_settings
from reconciler.cli.output import (
    ManifestRejectedError,
    attach_manifest_excerpts_to_errors,
    format_count,
    print_json,
    print_lines,
    print_notice,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, Malformed
from reconciler.language.source_text_and_errors import (
    MAX_FILE_BYTES,
    UnreadableFileError,
    decode_source,
    find_size_limit_problem,
)
from reconciler.util.text import transcode_to_utf8

if TYPE_CHECKING:
    from reconciler.api.types.cluster_file import ClusterPlanResponse, SettingChangeRow

DEFAULT_CLUSTER_FILE = "cluster.mill"
_SIGNS = {"add": "+", "change": "~", "remove": "-"}
_file_argument = click.argument("file", default=DEFAULT_CLUSTER_FILE, metavar="[FILE]")


@click.group("cluster", cls=MillGroup)
def cluster_command_group() -> None:
    """Manage the cluster's own settings with a file.

    The file declares sources, gates, previews, single sign-on, certificates, labels, folders and
    the backup store. It holds no secret, and no commit applies it.

    Examples:
      mill cluster export
      mill cluster apply

    See also:
      docs/reference/cluster-file.md
    """


@cluster_command_group.command("export")
@pass_settings
def export_cluster_file(settings: CliSettings) -> None:
    """Print the cluster's settings as a cluster file.

    Examples:
      mill cluster export
    """
    response, raw = send_call(settings, ExportClusterFile())
    if settings.json:
        print_json(raw)
    else:
        click.echo(response.text.encode(), nl=False)


@cluster_command_group.command("plan")
@_file_argument
@click.option("--check", is_flag=True, help="Exit with 1 if there are changes")
@pass_settings
def plan_cluster_file(settings: CliSettings, file: str, check: bool) -> int:
    """Show what applying a cluster file would change.

    Arguments:
      FILE: Cluster file, or - for standard input (default: cluster.mill)

    Examples:
      mill cluster plan
      mill cluster plan --check
    """
    body = ClusterFileRequest(name=file, text=_read_text(file))
    with attach_manifest_excerpts_to_errors({file: body.text}):
        plan, raw = send_call(settings, PlanClusterFile(body))
    if settings.json:
        print_json(raw)
    else:
        _print_plan(settings, plan)
        if plan.refusal:
            warn(f"apply would be refused: {plan.refusal}", settings)
    return int(check and bool(plan.changes))


@cluster_command_group.command("apply")
@_file_argument
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation")
@click.option(
    "--prune", is_flag=True, help="Remove settings that the file lacks, and turn off such gates"
)
@click.option(
    "--overwrite",
    is_flag=True,
    help="Undo manual changes since the last apply, and remove held or suspended sources",
)
@pass_settings
def apply_cluster_file(
    settings: CliSettings, file: str, yes: bool, prune: bool, overwrite: bool
) -> None:
    """Apply a cluster file, completely or not at all.

    Shows the plan and asks first. It never approves a commit, resumes a source or bypasses a gate.

    Arguments:
      FILE: Cluster file, or - for standard input (default: cluster.mill)

    Examples:
      mill cluster apply
      mill cluster apply production.mill --yes --prune
    """
    body = ClusterFileRequest(name=file, text=_read_text(file), prune=prune, overwrite=overwrite)
    with attach_manifest_excerpts_to_errors({file: body.text}):
        plan = send_call(settings, PlanClusterFile(body)).value
        if not settings.json:
            _print_plan(settings, plan)
        if plan.changes and not plan.refusal and not yes:
            _confirm_apply()
        result, raw = send_call(settings, ApplyClusterFile(replace(body, plan=plan.plan)))
    if settings.json:
        print_json(raw)
        return
    if plan.changes:
        print_notice(settings, f"  applied {format_count(len(plan.changes), 'change')}")
    for source in result.sources:
        print_repository_keys(settings, source)
    if result.backup_password:
        click.echo(f"  backup password: {result.backup_password}")
        warn("keep this password outside the cluster: no backup can be read without it", settings)
    for warning in result.warnings:
        if warning not in plan.warnings:
            warn(warning, settings)


def _confirm_apply() -> None:
    click.echo("  Apply these changes? [y/N]: ", err=True, nl=False)
    answer = sys.stdin.readline()
    if not sys.stdin.isatty():
        click.echo(err=True)
    if answer.strip().lower() not in ("y", "yes"):
        raise Conflict(
            "the changes were not confirmed: nothing was changed", hint="answer y, or pass --yes"
        )


def _read_text(file: str) -> str:
    """Read a cluster file in any encoding that a manifest may have."""
    try:
        with sys.stdin.buffer if file == "-" else Path(file).open("rb") as stream:
            data = transcode_to_utf8(stream.read(4 * MAX_FILE_BYTES + 8))  # UTF-32 takes 4 bytes
    except OSError as error:
        raise Malformed(
            f"cannot read {file}: {error.strerror}",
            hint="name a cluster file, or create one with: mill cluster export > cluster.mill",
        ) from error
    if excess := find_size_limit_problem({file: data}):
        raise ManifestRejectedError((replace(excess, hint="remove unused blocks"),), {})
    try:
        decode_source(file, data)
    except UnreadableFileError as error:
        raise ManifestRejectedError((error.source.to_problem(error.diagnostic),), {}) from None
    return data.decode()


def _print_plan(settings: CliSettings, plan: ClusterPlanResponse) -> None:
    if not plan.changes:
        print_notice(settings, "  no changes")
    elif not settings.quiet:
        lines = [*map(_format_change, plan.changes), *plan.effects]
        print_lines([f"  {sanitize_line(line)}" for line in lines])
    for warning in plan.warnings:
        warn(warning, settings)


def _format_change(change: SettingChangeRow) -> str:
    values = " → ".join(filter(None, (change.before, change.after)))
    needs = " ".join(f"--{option}" for option in change.needs)
    return (
        f"{_SIGNS[change.action]} {change.setting}"
        + (f" = {values}" if values else "")
        + (f"  (needs {needs})" if needs else "")
    )
