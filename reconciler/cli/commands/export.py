"""`mill export`: write what was deployed by hand into a directory, as manifests."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

import click

from reconciler.api.calls.services import ExportManifests
from reconciler.cli.api_requests import send_call
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import print_success, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, Malformed
from reconciler.util.files import owner_only_file_opener

INCOMPLETE_FILE = "_incomplete.mill"
"""An invalid manifest that marks each directory until all is written. If the command is killed, a
deploy with `--prune` must not take the files so far for the whole.
"""
_INCOMPLETE_TEXT = b"This export is incomplete. Delete the directory, and run mill export again.\n"


@click.command("export", cls=MillCommand)
@click.argument("directory", type=click.Path(path_type=Path), metavar="DIR")
@pass_settings
def export_manifests(settings: CliSettings, directory: Path) -> None:
    """Save everything that was deployed by hand as manifests.

    Writes the services, tasks, alarms and log exports into DIR, and each project into DIR/PROJECT.
    Secrets appear only by name. Sources, environments and previews are left out, because their
    manifests are in their repositories. It needs an admin token.

    Arguments:
      DIR: New or empty directory

    Examples:
      mill export manifests

    See also:
      docs/guides/leave-mill.md
    """
    try:
        if directory.exists() and any(directory.iterdir()):
            raise Conflict(
                f"cannot export to {directory}: the directory is not empty",
                hint="name a new or an empty directory",
            )
        export = send_call(settings, ExportManifests()).value
        _write_files(directory, export.files)
    except OSError as error:
        raise Malformed(
            f"cannot export to {directory}: {error.strerror}",
            hint="name a new or an empty directory that you can write to, on a disk with room",
        ) from error
    paths = [str(directory / name) for name in export.files]
    lines = [f"wrote {path}" for path in paths] or ["nothing was deployed by hand"]
    lines += (
        f"left out {item.kind} {item.name}" + (item.url and f", whose manifests are in {item.url}")
        for item in export.omitted
    )
    print_success(
        settings,
        {"files": paths, "omitted": export.omitted, "warnings": export.warnings},
        lambda: [sanitize_line(f"  {line}") for line in lines],
    )
    for warning in export.warnings:
        warn(warning, settings)


def _write_files(root: Path, files: Mapping[str, bytes]) -> None:
    """Create the files, which only their owner may read. After a failure, remove them again."""
    for name in files:
        if name.startswith("/") or ".." in PurePosixPath(name).parts:
            raise Malformed(
                f"cannot export to {root}: the cluster sent the invalid path {name!r}",
                hint="check the cluster's address with: mill context",
            )
    directories = sorted({root, *((root / name).parent for name in files)})
    markers = [directory / INCOMPLETE_FILE for directory in directories]
    contents = dict.fromkeys(markers, _INCOMPLETE_TEXT)
    contents |= {root / name: data for name, data in files.items()}
    with contextlib.ExitStack() as undo:
        for path, data in contents.items():
            if not path.parent.is_dir():
                path.parent.mkdir(parents=True)
                undo.callback(path.parent.rmdir)
            with open(path, "xb", opener=owner_only_file_opener) as file:
                undo.callback(path.unlink, missing_ok=True)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        undo.pop_all()
    for marker in reversed(markers):
        marker.unlink()
