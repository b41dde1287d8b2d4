"""`mill restore`: load a cluster backup into an empty cluster."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from reconciler.api.calls.backups import (
    FinishRestore,
    RestoreClusterFromFile,
    RestoreClusterFromStore,
)
from reconciler.cli.api_requests import Reply, send_call
from reconciler.cli.cluster_rebuild import (
    STORE_OPTIONS,
    build_rebuild_request,
    rebuild_options,
    run_rebuild,
)
from reconciler.cli.commands.backup import passphrase_file_option, read_backup_file
from reconciler.cli.options import MillCommand, list_given_options, pass_settings, reject_options
from reconciler.cli.output import (
    format_count,
    print_json,
    print_notice,
    print_success,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.errors import Malformed, MillError, Unprocessable

if TYPE_CHECKING:
    from reconciler.api.types.volumes import ClusterRestoreResponse


@click.command("restore", cls=MillCommand)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False), required=False)
@click.option(
    "--from",
    "location",
    metavar="LOCATION",
    help="Rebuild everything from this backup store: settings, images, data and services",
)
@rebuild_options
@click.option(
    "--store",
    is_flag=True,
    help="Load only the settings, from the location set by `mill volume store`",
)
@passphrase_file_option
@click.option(
    "--finish",
    is_flag=True,
    help="End the pause that follows a restore from FILE or with --store",
)
@pass_settings
def restore_cluster(
    settings: CliSettings,
    /,
    file: Path | None,
    location: str | None,
    store: bool,
    passphrase_file: Path | None,
    finish: bool,
    **options: Any,
) -> int:
    """Restore a cluster backup into an empty cluster.

    With --from, mill rebuilds the whole cluster, and exits with 0 if every volume is restored and
    every service is healthy. If the command is interrupted, repeat it.

    FILE and --store load only the settings, and pause the cluster, because it may be a test copy:
    it sends no notifications or logs, orders no certificates, and its sources are suspended.
    Restore the data with `mill volume restore --all`, then end the pause with --finish.

    Arguments:
      FILE: File written by `mill backup`

    Examples:
      mill restore --from /mnt/backups --password-file password.txt
      mill restore --from /mnt/backups --password-file password.txt --drill
      mill restore cluster.backup
      mill restore --store
      mill restore --finish

    See also:
      docs/troubleshooting/disaster-recovery.md
    """
    if file is not None and (finish or location is not None):
        raise click.UsageError(f"FILE cannot be combined with {'--finish' if finish else '--from'}")
    if location is not None:
        reject_options("store", "passphrase_file", "finish", beside="--from")
        result, raw = run_rebuild(settings, build_rebuild_request(location, **options))
        if settings.json:
            print_json(raw)
        return 0 if result.success else 1
    if given := list_given_options(click.get_current_context(), *STORE_OPTIONS):
        raise click.UsageError(f"{given[0]} requires --from LOCATION")
    if finish:
        reject_options("store", "passphrase_file", *options, beside="--finish")
        _finish_restore(settings)
    elif store or options["snapshot"] or options["cluster"]:
        if file is not None or passphrase_file is not None:
            raise Malformed(
                "FILE and --passphrase-file cannot be used when restoring from the backup store",
                hint="restore either from a file or with --store",
            )
        call = RestoreClusterFromStore(
            at=options["snapshot"], cluster=options["cluster"], no_tokens=options["no_tokens"]
        )
        _print_restore_result(settings, send_call(settings, call))
    elif file is None:
        raise Malformed(
            "cannot restore the cluster: --from, a backup file or --store is required",
            hint="rebuild a lost cluster with: mill restore --from LOCATION --password-file FILE",
        )
    else:
        data, passphrases = read_backup_file(settings, file, passphrase_file)
        _print_restore_result(settings, _restore_from_file(settings, data, passphrases))
    return 0


def _restore_from_file(
    settings: CliSettings, data: bytes, passphrases: list[str]
) -> Reply[ClusterRestoreResponse]:
    """Restore a backup with the first passphrase that opens it.

    The cluster answers a wrong passphrase and an unreadable backup alike, and changes nothing. So
    the error gives each different cause.
    """
    refusals: dict[str, MillError] = {}
    for passphrase in passphrases:
        try:
            return send_call(settings, RestoreClusterFromFile(data, passphrase))
        except MillError as error:
            if error.status != Unprocessable.status:
                raise
            refusals.setdefault(error.what, error)
    first, *others = refusals.values()
    for other in others:
        warn(f"with the exact bytes of the passphrase file: {other.what}; {other.hint}", settings)
    raise first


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
