"""`mill restore`: load a cluster backup into an empty cluster."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from reconciler.api.calls.backups import (
    FinishRestore,
    RestoreClusterFromFile,
    RestoreClusterFromStore,
)
from reconciler.cli.api_requests import Reply, send_call
from reconciler.cli.commands.backup import passphrase_file_option, read_backup_file
from reconciler.cli.options import CliSettings, MillCommand, pass_settings, reject_options
from reconciler.cli.output import format_count, print_notice, print_success, sanitize_line, warn
from reconciler.errors import Malformed

if TYPE_CHECKING:
    from reconciler.api.types.volumes import ClusterRestoreResponse


@click.command("restore", cls=MillCommand)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False), required=False)
@click.option(
    "--store",
    is_flag=True,
    help="Use the newest cluster backup in the location set by `mill volume store`",
)
@click.option(
    "--cluster",
    default="",
    metavar="NAME",
    help="With --store: the cluster to restore, if several share the location",
)
@click.option(
    "--at",
    "snapshot",
    default="",
    metavar="ID",
    help="With --store: the backup to use instead of the newest",
)
@click.option("--no-tokens", is_flag=True, help="Omit the backup's tokens, as after a break-in")
@passphrase_file_option
@click.option(
    "--finish",
    is_flag=True,
    help="Resume the alarms, log exports, certificate renewal and sources of a restored cluster",
)
@pass_settings
def restore_cluster(
    settings: CliSettings,
    file: Path | None,
    store: bool,
    cluster: str,
    snapshot: str,
    no_tokens: bool,
    passphrase_file: Path | None,
    finish: bool,
) -> None:
    """Restore a cluster backup into an empty cluster.

    The restored cluster is paused, because it may be a test copy: it sends no notifications or
    logs, orders no certificates, and its sources are suspended. Restore the data with `mill volume
    restore --all`, then end the pause with --finish.

    Arguments:
      FILE: File written by `mill backup`; omit it with --store

    Examples:
      mill restore cluster.backup
      mill restore --store
      mill restore --finish
    """
    if finish:
        if file is not None:
            raise click.UsageError("FILE cannot be combined with --finish")
        reject_options(
            "store", "cluster", "snapshot", "no_tokens", "passphrase_file", beside="--finish"
        )
        _finish_restore(settings)
    elif store or snapshot or cluster:
        if file is not None or passphrase_file is not None:
            raise Malformed(
                "FILE and --passphrase-file cannot be used when restoring from the backup store",
                hint="restore either from a file or with --store",
            )
        call = RestoreClusterFromStore(at=snapshot, cluster=cluster, no_tokens=no_tokens)
        _print_restore_result(settings, send_call(settings, call))
    elif file is None:
        raise Malformed(
            "cannot restore the cluster: a backup file or --store is required",
            hint="pass --store to restore the newest backup from the backup store",
        )
    else:
        data, passphrase = read_backup_file(settings, file, passphrase_file)
        _print_restore_result(
            settings, send_call(settings, RestoreClusterFromFile(data, passphrase))
        )


def _finish_restore(settings: CliSettings) -> None:
    response, raw = send_call(settings, FinishRestore())
    lines = [
        f"  the restore of {response.cluster} is finished: nothing is paused",
        *(
            f"  source {name} stays suspended until you run: mill git resume {name}"
            for name in response.suspended_sources
        ),
    ]
    print_success(settings, raw, lambda: list(map(sanitize_line, lines)))


def _print_restore_result(settings: CliSettings, reply: Reply[ClusterRestoreResponse]) -> None:
    response, raw = reply
    counts = ", ".join(
        format_count(len(names), noun)
        for names, noun in (
            (response.services, "service"),
            (response.secrets, "secret"),
            (response.sources, "source"),
        )
    )
    lines = [
        f"  {response.cluster} restored as of index {response.backup_index}, "
        f"{response.taken_at}: {counts}",
        *(f"  source {name} is suspended" for name in response.sources),
    ]
    if response.images_of:
        lines.append(
            f"  restoring images from the backup store for {', '.join(response.images_of)}; "
            "check progress with: mill status"
        )
    print_success(settings, raw, lambda: list(map(sanitize_line, lines)))
    print_notice(
        settings,
        sanitize_line(f"  tokens restored: {', '.join(response.tokens or ('none',))}"),
        "  alarms, log exports and certificate renewal are paused",
        "  next: mill volume restore --all; then, unless this is a test: mill restore --finish",
        err=True,
    )
    if not settings.json:
        for warning in response.warnings:
            warn(warning, settings)
