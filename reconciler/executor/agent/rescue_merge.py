"""Add rescued files to a volume, without overwriting any.

A running container can put a link anywhere in the volume at any time. So the volume is reached only
through descriptors of its directories, and files are added as hard links, which replace nothing.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from reconciler.executor.containerd import database_formats
from reconciler.executor.containerd.written_files import MAX_DEPTH

_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_COMPARE_BYTES = 1 << 20


class RescueMerge:
    """One merge of the directory `source`, which must be on the volume's file system.

    Set `replaces_databases` only for a private copy of a volume.
    """

    def __init__(self, source: Path, *, adds_databases: bool, replaces_databases: bool) -> None:
        self._source = source
        self._adds_databases = adds_databases
        self._replaces_databases = replaces_databases
        self.added = 0
        self.conflicts: list[bytes] = []
        self.databases: list[bytes] = []

    def add_to(self, volume: Path, target: Sequence[str]) -> None:
        """Add the files to the subdirectory `target` of a volume. Blocks."""
        with contextlib.ExitStack() as stack:
            directory = os.open(volume, _DIRECTORY_FLAGS)
            stack.callback(os.close, directory)
            for name in target:
                directory = stack.enter_context(_enter(directory, name, os.fstat(directory)))
            self._merge_directory(self._source, directory)

    def _merge_directory(self, source: Path, target: int) -> None:
        names = {path.name for path in source.iterdir() if is_restorable(path)}
        existing = set(os.listdir(target))
        if database_formats.identify_database_directory(names):
            if not self._replaces_databases:
                self._leave_out(source, is_database=True)
                return
            if database_formats.identify_database_directory(existing):
                for name in existing:
                    _remove(target, name)
                existing.clear()
        elif database_formats.identify_database_directory(existing) or (
            len(source.parts) - len(self._source.parts) > MAX_DEPTH
        ):
            self._leave_out(source)
            return
        for name in sorted(names):
            owner = database_formats.strip_journal_suffix(name)
            if owner != name and database_formats.is_database_file(source / owner):
                continue  # it goes with its database
            if owner != name and owner in existing and owner not in names:
                self._leave_out(source / name)  # another database would replay this journal
            elif database_formats.is_database_file(source / name):
                self._add_database(source / name, target, names, existing)
            else:
                self._add_entry(source / name, target)

    def _add_database(self, path: Path, target: int, names: set[str], existing: set[str]) -> None:
        group = {path.name + suffix for suffix in ("", *database_formats.JOURNAL_SUFFIXES)}
        if self._replaces_databases:
            for name in group & existing:
                _remove(target, name)
            for name in group & names:
                self._add_entry(path.with_name(name), target)
            return
        # Several files cannot appear at once, and the service might open only the first.
        has_journal = any(name in names or name in existing for name in group - {path.name})
        if has_journal or not self._adds_databases or not self._link(path, target):
            for name in sorted(group & names):
                self._leave_out(path.with_name(name), is_database=name == path.name)

    def _add_entry(self, path: Path, target: int) -> None:
        status = path.lstat()
        if not stat.S_ISDIR(status.st_mode):
            if not self._link(path, target):
                self._leave_out(path)
            return
        try:
            with _enter(target, path.name, status) as directory:
                self._merge_directory(path, directory)
        except OSError as error:
            if error.errno not in (errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
                raise
            self._leave_out(path)

    def _link(self, path: Path, target: int) -> bool:
        """Add a file or a symbolic link. Return False if a different one has its name."""
        try:
            os.link(path, path.name, dst_dir_fd=target, follow_symlinks=False)
        except FileExistsError:
            return _has_same_content(path, target)
        self.added += 1
        return True

    def _leave_out(self, path: Path, *, is_database: bool = False) -> None:
        self.conflicts.append(bytes(path.relative_to(self._source)))
        if is_database:
            self.databases.append(self.conflicts[-1])


def is_restorable(path: Path) -> bool:
    """Return False for sockets, pipes and devices, and for overlayfs's marks on image files."""
    mode = path.lstat().st_mode
    if stat.S_ISREG(mode):
        return "trusted.overlay.metacopy" not in os.listxattr(path)
    return stat.S_ISDIR(mode) or stat.S_ISLNK(mode)


@contextlib.contextmanager
def _enter(parent: int, name: str, model: os.stat_result) -> Iterator[int]:
    """Open a subdirectory. A missing one is created with the owner and the mode of `model`."""
    is_new = False
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, dir_fd=parent)
        is_new = True
    directory = os.open(name, _DIRECTORY_FLAGS, dir_fd=parent)
    try:
        if is_new:
            os.fchown(directory, model.st_uid, model.st_gid)
            os.fchmod(directory, stat.S_IMODE(model.st_mode))
        yield directory
    finally:
        os.close(directory)


def _remove(directory: int, name: str) -> None:
    try:
        os.unlink(name, dir_fd=directory)
    except IsADirectoryError:
        shutil.rmtree(name, dir_fd=directory)


def _has_same_content(path: Path, target: int) -> bool:
    # O_PATH does not open the file, which might be a device or a pipe.
    handle = os.open(path.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=target)
    try:
        ours = path.lstat()
        theirs = os.fstat(handle)
        if stat.S_IFMT(ours.st_mode) != stat.S_IFMT(theirs.st_mode):
            return False
        if stat.S_ISLNK(ours.st_mode):
            return os.readlink(path) == os.readlink("", dir_fd=handle)
        with path.open("rb") as first, Path(f"/proc/self/fd/{handle}").open("rb") as second:
            while (chunk := first.read(_COMPARE_BYTES)) == second.read(_COMPARE_BYTES):
                if not chunk:
                    return True
        return False
    finally:
        os.close(handle)
