"""Tell a container's data from its code and its disposable files, mostly by their names."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

DISPOSABLE_DIRECTORY_RE = re.compile(
    r"""(?isx)
    .*[/._-](te?mp|logs?|pids) | .*caches?_*
    # Runtime state, and the packages that a user installs from a console.
    | /(dev|proc|sys|run|\.mill-ephemeral) | /var/(run|lock) | /var/lib/(apt|dpkg|nginx|php)
    | (/usr(/local)?)?/(s?bin|lib(32|64|exec)?|include|share/(doc|man|info|locale))
    | .*/(node_modules|site-packages)
    # Caches and console histories whose names do not say so.
    | .*/(\.(next|nuxt|npm|pm2|bundle|ipython|mongodb)|psysh|storage/framework|work/Catalina)
    """
)
DISPOSABLE_FILE_RE = re.compile(
    r"""(?isx)
    .*[._]log([.-]\d[\d._-]*)?(\.gz)? | nohup\.out | core(\.\d+)?
    | .*\.(te?mp|swp|cache|pid|lock|sock|py[co]|class) | .*-shm
    | \..*(hist|history|hsts?)(\.\w+)? | \.viminfo | \.dbshell | celerybeat-schedule.*
    """
)
PROGRAM_FILE_RE = re.compile(r"(?is).*\.(py|rb|php|[cm]?js|sh|pl|lua|[jw]ar|so|dll)")
CODE_FILE_RE = re.compile(PROGRAM_FILE_RE.pattern + r"|.*\.([jt]sx?|css|html?)")
PLACEHOLDER_FILE_RE = re.compile(
    r"(?i)\.(\w*keep|gitignore|htaccess|empty|placeholder|DS_Store)|README.*"
)
SAMPLE_FILE_RE = re.compile(r"(?is).*\.(png|jpe?g|gif|webp|avif|svg|pdf|txt|csv|mp[34])")
"""The files of an image that are known not to be code. Any other file may be."""

JOURNAL_SUFFIXES = ("-wal", "-shm", "-journal", ".wal")
_DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3", ".duckdb", ".rdb", ".aof")
_SQLITE_HEADER = b"SQLite format 3\0"
_DATABASE_MARKER_RE = re.compile(
    r"PG_VERSION|ibdata1|WiredTiger|MANIFEST-\d+|data\.mdb|.*\.aof\.manifest"
)


def is_disposable_directory(path: str) -> bool:
    """Return True if rescues ignore a directory, or one that contains it."""
    directories = (path, *map(str, PurePosixPath(path).parents))
    return any(map(DISPOSABLE_DIRECTORY_RE.fullmatch, directories))


def is_database_file(path: str | Path) -> bool:
    """Return True for a database in one regular file. The path's directory must be trusted."""
    try:
        if os.path.splitext(path)[1] in _DATABASE_SUFFIXES or os.path.lexists(f"{path}-wal"):
            return stat.S_ISREG(os.lstat(path).st_mode)
        return has_sqlite_header(path)
    except FileNotFoundError:
        return False


def has_sqlite_header(path: str | Path) -> bool:
    """Return True for an SQLite database. Raises OSError.

    A container may replace the file at any time, so no link, pipe or device is ever opened.
    """
    handle = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    try:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            return False
        # A lease on the file would block an ordinary open.
        descriptor = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
    finally:
        os.close(handle)
    with open(descriptor, "rb", buffering=0) as file:
        return file.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER


def is_database_directory(names: Iterable[str]) -> bool:
    """Return True if a directory with these entries is one database, which must stay whole."""
    return any(map(_DATABASE_MARKER_RE.fullmatch, names))


def strip_journal_suffix(name: str) -> str:
    """Return the name of the database that a journal would belong to, or else `name`."""
    suffix = next(filter(name.endswith, JOURNAL_SUFFIXES), "")
    return name.removesuffix(suffix) or name
