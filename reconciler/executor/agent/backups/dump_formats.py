"""Recognize a dump by its first bytes, and choose the command that loads it. Pure.

The manifest may have changed since the backup, so it does not say what a backup contains.
"""

from __future__ import annotations

import re
from itertools import takewhile
from typing import Literal, assert_never

from reconciler.executor.agent.backups.mongodb_archive import ARCHIVE_MAGIC
from reconciler.language import dump_scripts
from reconciler.language.backups import infer_restore_method
from reconciler.language.dump_scripts import DUMP_HEADER, OMISSION_PREFIX, DatabaseFamily

DumpFormat = Literal[
    "mill-postgres", "mill-mysql", "pg_dumpall", "pg_dump", "pg_archive", "mysqldump", "mongodump"
]

FAMILIES: dict[DumpFormat, DatabaseFamily] = {
    "mill-postgres": "postgres",
    "pg_dumpall": "postgres",
    "pg_dump": "postgres",
    "pg_archive": "postgres",
    "mill-mysql": "mysql",
    "mysqldump": "mysql",
    "mongodump": "mongodb",
}
_SIGNATURES: dict[DumpFormat, bytes] = {
    "mill-postgres": f"{DUMP_HEADER}postgres\n".encode(),
    "mill-mysql": f"{DUMP_HEADER}mysql\n".encode(),
    "pg_dumpall": rb"--\n-- PostgreSQL database cluster dump",
    "pg_dump": rb"--\n-- PostgreSQL database dump",
    "pg_archive": rb"PGDMP|toc\.dat\0",
    "mysqldump": rb"(.*\n)?-- (MySQL|MariaDB) dump",
    "mongodump": re.escape(ARCHIVE_MAGIC),
}


def detect_dump_format(head: bytes) -> DumpFormat | None:
    """Return the format of a dump that starts with `head`, or None if it is unknown."""
    return next((name for name, pattern in _SIGNATURES.items() if re.match(pattern, head)), None)


def list_omission_warnings(head: bytes) -> list[str]:
    """Return a warning for each thing that one of mill's dumps says that it leaves out."""
    lines = head.decode(errors="replace").split("\n")[1:]
    return [
        f"warning: the dump leaves out {line.removeprefix(OMISSION_PREFIX)}"
        for line in takewhile(lambda line: line.startswith(OMISSION_PREFIX), lines)
    ]


def build_default_load_command(
    dump_format: DumpFormat, head: bytes, port: int | None
) -> tuple[str, ...]:
    """Return the command that loads a dump if no command of the manifest applies."""
    match dump_format:
        case "mill-postgres" | "mill-mysql" | "mongodump":
            return dump_scripts.build_load_command(FAMILIES[dump_format], port)
        case "mysqldump":
            name = re.search(rb"\n-- Host: .* Database: (.+)", head)
            command = dump_scripts.build_load_command("mysql", port)
            if name is None or b"\n-- Current Database: " in head:
                return command
            return (*command, f"--database={name[1].decode(errors='replace')}")
        case "pg_dumpall" | "pg_dump" | "pg_archive":
            command = _build_postgres_restore_command(dump_format)
            return dump_scripts.wrap_to_log_in("postgres", port, command)
        case _:
            assert_never(dump_format)


def _build_postgres_restore_command(dump_format: DumpFormat) -> tuple[str, ...]:
    if dump_format == "pg_dump":  # it does not name its database, so use the image's
        script = 'exec psql -Xq -v ON_ERROR_STOP=1 -1 -d "${POSTGRES_DB:-$PGUSER}"'
        return ("sh", "-c", script, "psql")
    method = infer_restore_method(
        ("pg_dumpall",) if dump_format == "pg_dumpall" else ("pg_dump", "-Fc")
    )
    assert method is not None, "both tools are known"
    return method.command
