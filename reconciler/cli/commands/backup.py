"""`mill backup`: save a cluster to a passphrase-encrypted file, and read such a file.

If no user can be prompted, as under cron, a key file in the user's config directory replaces the
passphrase.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import sys
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from pathlib import Path

import click

from reconciler.api.calls.backups import MAX_FILE_BYTES, DownloadClusterBackup
from reconciler.cli import contexts
from reconciler.cli.api_requests import run_with_client
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import print_success, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, Malformed, NotFound
from reconciler.util.sizes import format_approximate_size
from reconciler.util.text import InvalidTextError, decode_text, normalize_newlines

BACKUP_FILE_MAGIC = b"mill backup 1\n"
MAX_PASSPHRASE_BYTES = 4096
_HEADER_LENGTH_BYTES = 4

passphrase_file_option = click.option(
    "--passphrase-file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="File with the passphrase, or - for standard input (default: prompt on a terminal, "
    "otherwise ~/.config/mill/backup.key)",
)


@click.command("backup", cls=MillCommand)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@passphrase_file_option
@click.option(
    "--stale", is_flag=True, help="Back up one node's possibly outdated state, if quorum is lost"
)
@pass_settings
def back_up_cluster(
    settings: CliSettings, file: Path, passphrase_file: Path | None, stale: bool
) -> None:
    """Save the cluster's configuration to an encrypted file.

    The file holds services, secrets, sources, hosted git repositories and all settings. With its
    passphrase, `mill restore` can load it into a new cluster. It holds no images or volume data;
    see `mill volume store` for backups of those.

    Arguments:
      FILE: File to write

    Examples:
      mill backup cluster.backup
      mill backup cluster.backup --passphrase-file passphrase.txt
    """
    _check_replaceable(file)
    passphrase = _read_passphrases(passphrase_file, settings, new=True)[0]
    _save_backup(settings, file, passphrase, stale=stale)


def save_backup_with_key_file(settings: CliSettings, file: Path) -> None:
    """Save a backup as `mill backup` does in a script, but print only its warnings."""
    key = _load_backup_key(settings, new=True)
    passphrase = _decode_passphrases(key, _backup_key_path(), str.strip, new=True)[0]
    _save_backup(replace(settings, json=False, quiet=True), file, passphrase, stale=False)


def _save_backup(settings: CliSettings, file: Path, passphrase: str, *, stale: bool) -> None:
    data = run_with_client(
        settings, lambda client: client.download(DownloadClusterBackup(passphrase), stale=stale)
    )
    cluster, index, omitted_repositories, missing_images = _parse_backup_header(data)
    _write_atomically(file, data)
    print_success(
        settings,
        {"file": str(file), "bytes": len(data), "cluster": cluster, "index": index},
        lambda: [sanitize_line(f"  {cluster} at index {index}: {file} ({len(data):,} bytes)")],
    )
    if omitted_repositories:
        warn(
            f"the backup omits the git repositories {', '.join(omitted_repositories)}, which are "
            "currently unreadable: keep a clone of each",
            settings,
        )
    if missing_images:
        warn(
            f"the images of {', '.join(missing_images)} exist only in this cluster and are not "
            "backed up: push them to a registry, or set a backup store with: mill volume store "
            "LOCATION",
            settings,
        )
    if stale:
        warn("this backup is from one node's local state and may lack recent changes", settings)


def read_backup_file(
    settings: CliSettings, file: Path, passphrase_file: Path | None
) -> tuple[bytes, list[str]]:
    """Return the contents of a backup file, and the one or two passphrases that may open it."""
    data = _read_limited_file(file, MAX_FILE_BYTES)
    _parse_backup_header(data)
    return data, _read_passphrases(passphrase_file, settings, new=False)


def _parse_backup_header(data: bytes) -> tuple[str, int, tuple[str, ...], tuple[str, ...]]:
    """Return a backup's cluster name, log index, omitted git repositories, and the workloads whose
    images are in no backup. All come from the unencrypted header.
    """
    header_start = len(BACKUP_FILE_MAGIC) + _HEADER_LENGTH_BYTES
    length = int.from_bytes(data[len(BACKUP_FILE_MAGIC) : header_start], "big")
    try:
        if not data.startswith(BACKUP_FILE_MAGIC):
            raise ValueError
        header = json.loads(data[header_start : header_start + length])
        return (
            str(header["cluster"]),
            int(header["index"]),
            tuple(map(str, header.get("without", ()))),
            tuple(map(str, header.get("without_image", ()))),
        )
    except ValueError, KeyError, TypeError:
        raise Malformed(
            "the file is not a cluster backup", hint="create one with: mill backup FILE"
        ) from None


def _read_passphrases(file: Path | None, settings: CliSettings, *, new: bool) -> list[str]:
    """Return the backup passphrase from `file`, from a terminal prompt, or else from the user's
    backup key file. For an existing backup, a second reading of the file may follow.
    """
    if file is None:
        entered = ""
        if sys.stdin.isatty():
            entered = click.prompt(
                f"passphrase (leave empty to use the key in {_backup_key_path()})",
                default="",
                show_default=False,
                hide_input=True,
                confirmation_prompt=new,
                err=True,
            )
            assert isinstance(entered, str)
        if entered:
            return [entered]
        key = _load_backup_key(settings, new=new)
        return _decode_passphrases(key, _backup_key_path(), str.strip, new=new)
    data = (
        sys.stdin.buffer.read(MAX_PASSPHRASE_BYTES + 2)
        if str(file) == "-"
        else _read_limited_file(file, MAX_PASSPHRASE_BYTES)
    )
    if new and len(data.removesuffix(b"\n")) > MAX_PASSPHRASE_BYTES:
        # A restore still reads only the start: existing backups may be encrypted with just that.
        raise Malformed(
            f"the backup passphrase exceeds the limit of {MAX_PASSPHRASE_BYTES} bytes",
            hint="check that standard input holds only the passphrase",
        )
    return _decode_passphrases(
        data[:MAX_PASSPHRASE_BYTES], file, lambda text: text.removesuffix("\n"), new=new
    )


def _decode_passphrases(
    data: bytes, file: Path, trim: Callable[[str], str], *, new: bool
) -> list[str]:
    """Return the passphrase that a file shows, without carriage returns or a byte-order mark.

    Backups from before 0.22.0 are encrypted with the file's exact bytes. Unless the backup is
    `new`, that reading follows if it differs.
    """
    exact = []
    if not new:
        with contextlib.suppress(UnicodeDecodeError):
            exact = [trim(data.decode())]
    try:
        shown = trim(normalize_newlines(decode_text(data, str(file))))
    except InvalidTextError:
        if exact:
            return exact
        raise
    return list(dict.fromkeys([shown, *exact]))


def _backup_key_path() -> Path:
    """Return the path of the key file that encrypts backups if no passphrase is given.

    It is next to the contexts file, whose tokens can read every secret anyway.
    """
    return contexts.contexts_file_path().with_name("backup.key")


def _load_backup_key(settings: CliSettings, *, new: bool) -> bytes:
    """Return the key that encrypts backups if no passphrase is given.

    If the key file is missing and a backup is being written (`new`), create it first.
    """
    path = _backup_key_path()
    if new and not path.exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temp_path = path.with_name(f".{path.name}.{os.getpid()}")
        _write_atomically(temp_path, f"{secrets.token_urlsafe(32)}\n".encode())
        with contextlib.suppress(FileExistsError):  # a concurrent backup created the key first
            os.link(temp_path, path)
        temp_path.unlink()
        warn(
            f"created the backup key {path}: keep a copy elsewhere, because without it these "
            "backups cannot be restored",
            settings,
        )
    if not path.exists():
        raise Malformed(
            "no passphrase was given, and the backup key file does not exist",
            at=str(path),
            hint="copy the key of the user who created the backup to "
            "that path, or pass --passphrase-file FILE",
        )
    return _read_limited_file(path, MAX_PASSPHRASE_BYTES)


def _read_limited_file(file: Path, max_bytes: int) -> bytes:
    try:
        with file.open("rb") as stream:
            # A read allocates its whole size at once.
            chunks = iter(lambda: stream.read(min(max_bytes + 1, 1 << 20)), b"")
            data = b"".join(islice(chunks, (max_bytes >> 20) + 1))
    except OSError as error:
        raise NotFound(f"cannot read {file}: {error.strerror}", hint="check the path") from error
    if len(data) > max_bytes:
        raise Malformed(
            f"{file} exceeds the limit of {format_approximate_size(max_bytes)}",
            hint="check that this is the right file",
        )
    return data


def _check_replaceable(file: Path) -> None:
    """Raise Conflict if the file exists and is not a backup, so that a typo cannot overwrite other
    data.
    """
    try:
        with file.open("rb") as stream:
            magic = stream.read(len(BACKUP_FILE_MAGIC))
    except FileNotFoundError:
        return
    except OSError as error:
        raise Malformed(
            f"cannot write {file}: {error.strerror}", hint="choose a different path"
        ) from error
    if magic != BACKUP_FILE_MAGIC:
        raise Conflict(
            "refusing to overwrite a file that is not a backup",
            at=str(file),
            hint="choose a different file name",
        )


def _write_atomically(file: Path, data: bytes) -> None:
    """Write the file atomically and durably, readable only by its owner."""
    temp_path = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as stream:
            stream.write(data)
            stream.flush()
            os.fsync(stream.fileno())
        temp_path.replace(file)
    except OSError as error:
        temp_path.unlink(missing_ok=True)
        raise Malformed(
            f"cannot write {file}: {error.strerror}", hint="choose a different path"
        ) from error
