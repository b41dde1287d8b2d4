"""The one list of what a database looks like on disk, for refusals, rescues and backups."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

JOURNAL_SUFFIXES = ("-wal", "-shm", "-journal", ".wal")
_LIKELY_SUFFIXES = (".db", ".sqlite", ".sqlite3", ".duckdb", ".rdb", ".aof")
"""A name proves nothing, as `Thumbs.db` shows. It only makes mill treat a file with more care."""
_HEADER_BYTES = 32
_HEADERS = {
    "SQLite": rb"SQLite format 3\0",
    "DuckDB": rb".{8}DUCK.\0\0\0",
    "Redis": rb"(REDIS\d|VALKEY)\d{3}[\xfa-\xff]",
    "H2": rb"H:2,block",
    "Bolt": rb".{16}\xed\xda\x0c\xed",
}
"""The databases that are one file, by the start of that file."""
_MARKERS = {
    "PostgreSQL": (r"PG_VERSION",),
    "MariaDB": (r"aria_log_control",),  # before MySQL, whose file it has too
    "MySQL": (r"ibdata1",),
    "MongoDB": (r"WiredTiger",),
    "LevelDB": (r"MANIFEST-\d+",),  # also RocksDB and Pebble
    "LMDB": (r"data\.mdb",),
    "Redis": (r".*\.aof\.manifest",),
    "Lucene": (r"segments_[0-9a-z]{1,6}",),
    "Elasticsearch": (r"node\.lock", r"_state"),  # Lucene's indexes, and the logs beside them
    "ClickHouse": (r"preprocessed_configs|format_version\.txt",),
    "RabbitMQ": (r"msg_stores|nodes_running_at_shutdown|schema\.DAT",),
    "Prometheus": (r"chunks_head|queries\.active",),
}
"""The databases that are a directory, by the entries that it must have."""
_MARKER_RE = re.compile("|".join(chain.from_iterable(_MARKERS.values())))


def identify_database_directory(names: Iterable[str]) -> str:
    """Return the kind of database that a directory with these files and subdirectories is, or "".

    Such a directory must stay whole.
    """
    markers = list(filter(_MARKER_RE.fullmatch, names))
    for kind, patterns in _MARKERS.items() if markers else ():
        if all(any(re.fullmatch(pattern, name) for name in markers) for pattern in patterns):
            return kind
    return ""


def has_database_name(name: str) -> bool:
    """Return True for the name of a marker, or one that suggests a database or its journal."""
    return name.endswith(_LIKELY_SUFFIXES + JOURNAL_SUFFIXES) or bool(_MARKER_RE.fullmatch(name))


def identify_database_file(path: str | Path) -> str:
    """Return the kind of database that a file's header shows, or "". Raises OSError.

    A container may replace the file at any time, so no link, pipe or device is ever opened.
    """
    handle = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    try:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            return ""
        # A lease on the file would block an ordinary open.
        descriptor = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
    finally:
        os.close(handle)
    with open(descriptor, "rb", buffering=0) as file:
        header = file.read(_HEADER_BYTES)
    return next((kind for kind, start in _HEADERS.items() if re.match(start, header, re.S)), "")


def is_database_file(path: str | Path) -> bool:
    """Return True if a regular file's header, name or journal suggests a database.

    The path's directory must be trusted.
    """
    try:
        if os.path.splitext(path)[1] in _LIKELY_SUFFIXES or os.path.lexists(f"{path}-wal"):
            return stat.S_ISREG(os.lstat(path).st_mode)
        return bool(identify_database_file(path))
    except FileNotFoundError:
        return False


def strip_journal_suffix(name: str) -> str:
    """Return the name of the database that a journal would belong to, or else `name`."""
    suffix = next(filter(name.endswith, JOURNAL_SUFFIXES), "")
    return name.removesuffix(suffix) or name
