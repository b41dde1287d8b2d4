"""Backup store locations, and the restore commands for known database dumps."""

from __future__ import annotations

import re
from typing import NamedTuple

from reconciler.errors import redact_url
from reconciler.language.source_text_and_errors import quote_for_message

# How to restore the dumps made by the standard tools of common databases.


class RestoreMethod(NamedTuple):
    """The method for restoring a database dump: run a command, or write the dump to a file.

    `command` reads the dump in a freshly started, empty service. `file` is the path in an empty
    volume to which the dump is written.
    """

    command: tuple[str, ...] = ()
    file: str = ""


_CONNECTION_OPTION_RE = re.compile(r"-[hpUuPS]|--(host|port|username|user|socket|protocol)")
_PASSWORD_OPTION_RE = re.compile(r"-p.+|--password=.+")
_PG_DUMPALL_RESTORE_SCRIPT = r"""
printf '%s\n' "select format('drop database %I', datname)
  || case when current_setting('server_version_num')::int >= 130000 then ' (force)' else '' end,
  case datname when 'postgres' then 'create database postgres template template0' end
  from pg_database where not datistemplate \gexec" |
  "$0" -X -q -v ON_ERROR_STOP=1 "$@" -d template1 &&
{
  while IFS= read -r line; do
    printf '%s\n' "$line"
    case $line in '\connect '*) printf '%s\n' '\set ON_ERROR_STOP on'; break ;; esac
  done
  cat
} | "$0" -X -q "$@" -d postgres
"""
"""Restores a pg_dumpall dump. Databases that the image initialized are dropped first, because their
contents would otherwise win over the dump's. Errors are ignored until the first connect, since that
part creates roles and the image has already created one; any later error aborts.
"""
_PG_ARCHIVE_FORMATS = frozenset({"c", "custom", "t", "tar"})


def infer_restore_method(dump_command: tuple[str, ...]) -> RestoreMethod | None:
    """Return how to restore the output of a dump command, or None if the tool is unknown."""
    if not dump_command:
        return None
    directory, slash, program = dump_command[0].rpartition("/")
    bin_prefix = directory + slash
    match program:
        case "pg_dump":
            return _pg_dump_restore_method(bin_prefix, dump_command[1:])
        case "pg_dumpall":
            connection_args, _ = _split_connection_args(dump_command[1:])
            return RestoreMethod(
                ("sh", "-c", _PG_DUMPALL_RESTORE_SCRIPT, f"{bin_prefix}psql", *connection_args)
            )
        case "mysqldump" | "mariadb-dump":
            client = "mysql" if program == "mysqldump" else "mariadb"
            connection_args, other_args = _split_connection_args(dump_command[1:])
            names = [arg for arg in other_args if not arg.startswith("-")]
            if (
                "--all-databases" in other_args
                or "--databases" in other_args
                or "-A" in other_args
                or "-B" in other_args
            ):
                names = []
            return RestoreMethod((f"{bin_prefix}{client}", *connection_args, *names[:1]))
        case "redis-cli" | "valkey-cli" if dump_command[-2:] == ("--rdb", "-"):
            return RestoreMethod(file="dump.rdb")
        case _:
            return None


def _pg_dump_restore_method(bin_prefix: str, args: tuple[str, ...]) -> RestoreMethod:
    """Build the restore command for pg_dump. It aborts on any error: a partial database is worse
    than none.
    """
    connection_args, other_args = _split_connection_args(args)
    dump_format = "p"
    database = ""
    names = []
    pending_option = ""
    for arg in other_args:
        if pending_option:
            dump_format, database = (arg, database) if pending_option == "F" else (dump_format, arg)
            pending_option = ""
        elif arg in {"-F", "--format"}:
            pending_option = "F"
        elif arg in {"-d", "--dbname"}:
            pending_option = "d"
        elif arg.startswith(("-F", "--format=")):
            dump_format = arg.removeprefix("--format=").removeprefix("-F")
        elif arg.startswith(("-d", "--dbname=")):
            database = arg.removeprefix("--dbname=").removeprefix("-d")
        elif not arg.startswith("-"):
            names.append(arg)
    database = database or (names[-1] if names else "")
    database_args = ("-d", database or "postgres")
    if dump_format in _PG_ARCHIVE_FORMATS:
        # Recreate the database with its original settings; no other client is connected to it.
        return RestoreMethod(
            (
                f"{bin_prefix}pg_restore",
                *connection_args,
                "--create",
                "--clean",
                "--if-exists",
                "--exit-on-error",
                "-d",
                "template1",
            )
        )
    return RestoreMethod(
        (
            f"{bin_prefix}psql",
            "-X",
            "-q",
            "-v",
            "ON_ERROR_STOP=1",
            "--single-transaction",
            *connection_args,
            *database_args,
        )
    )


def _split_connection_args(args: tuple[str, ...]) -> tuple[list[str], list[str]]:
    """Split arguments into connection and credential options, and all others."""
    connection_args: list[str] = []
    other_args: list[str] = []
    expects_value = False
    for arg in args:
        if expects_value:
            connection_args.append(arg)
            expects_value = False
        elif _CONNECTION_OPTION_RE.fullmatch(arg):
            connection_args.append(arg)
            expects_value = True
        elif (
            _CONNECTION_OPTION_RE.match(arg) and (not arg.startswith("--") or "=" in arg)
        ) or _PASSWORD_OPTION_RE.fullmatch(arg):
            connection_args.append(arg)
        else:
            other_args.append(arg)
    return connection_args, other_args


_DUMP_TOOL_RE = re.compile(
    r"(?:^|[\s/;&|(])(pg_dumpall|pg_dump|mysqldump|mariadb-dump|mongodump)(?=$|[\s;&|)])([^;&|\n]*)"
)
_ENGINES_BY_TOOL = {
    "pg_dump": "postgres",
    "pg_dumpall": "postgres",
    "mysqldump": "mysql",
    "mariadb-dump": "mariadb",
    "mongodump": "mongodb",
}


def find_dump_engine(dump_command: tuple[str, ...]) -> str:
    """Return the `dump` value for the tool that a command runs, also through a shell, or ""."""
    match = _DUMP_TOOL_RE.search(" ".join(dump_command))
    return _ENGINES_BY_TOOL[match[1]] if match else ""


def list_dump_omissions(dump_command: tuple[str, ...]) -> list[str]:
    """Return what a dump command is known to leave out of a database server."""
    calls = _DUMP_TOOL_RE.findall(" ".join(dump_command).replace("\\\n", " "))
    tools = {tool for tool, _ in calls}
    options = {
        word.strip("'\"").partition("=")[0]
        for _, arguments in calls
        for word in arguments.split()
        if not word.endswith(("=false", "=0"))
    }

    def has(names: str) -> bool:
        return not options.isdisjoint(names.split())

    if tools & {"mysqldump", "mariadb-dump"}:
        for word in [word for word in options if re.fullmatch(r"-[ABERcdeq]{2,}", word)]:
            options |= {f"-{letter}" for letter in word[1:]}
        has_all = has("--all-databases -A")
        # MariaDB keeps routines in a table of the database `mysql`.
        has_routines = has("--routines -R") or (has_all and "mariadb-dump" in tools)
        omissions = {
            "other databases": not has_all,
            "users and grants": not has_all and not has("--system mysql"),
            "routines": not has_routines,
            "events": not has("--events -E"),
            "triggers": has("--skip-triggers"),
            "rows": has("--no-data -d"),
            "some tables": has("--ignore-table --ignore-table-data --tables"),
        }
    elif "mongodump" in tools:
        omissions = {
            "other databases": has("--db -d"),
            "users and roles": has("--db -d") and not has("--dumpDbUsersAndRoles"),
            "some collections": has("--collection -c --excludeCollection"),
        }
    elif tools:
        is_partial = has("--globals-only -g --roles-only -r")
        omissions = {
            "roles": "pg_dumpall" not in tools,
            "other databases": "pg_dump" in tools or has("--exclude-database"),
            "all databases": is_partial and "pg_dump" not in tools,
            "passwords": has("--no-role-passwords"),
            "grants": has("--no-acl --no-privileges -x"),
            "owners": has("--no-owner -O"),
            "rows": has("--schema-only -s"),
            "the schema": has("--data-only -a"),
            "some tables": has(
                "--table -t --exclude-table -T --exclude-table-data --schema -n --exclude-schema -N"
            ),
        }
    else:
        omissions = {}
    return [name for name, is_omitted in omissions.items() if is_omitted]


# Backup locations as users write them: a directory, `s3:` or `sftp:`.


LOCATION_FORMATS_HELP = (
    'a directory such as "/mnt/backups", "s3:https://HOST/BUCKET/PATH" or "sftp:USER@HOST:/PATH"'
)
_HOST_PATTERN = r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}"
_USER_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}"
_S3_LOCATION_RE = re.compile(
    rf"s3:(https?://)?({_HOST_PATTERN}(?::[0-9]{{1,5}})?)/([A-Za-z0-9][^\s?#]{{0,1000}})"
)
_SFTP_LOCATION_RE = re.compile(rf"sftp:({_USER_PATTERN}@)?({_HOST_PATTERN}):(/[^\s]{{1,1000}})")
_SFTP_URL_RE = re.compile(
    rf"sftp://({_USER_PATTERN}@)?({_HOST_PATTERN})(:[0-9]{{1,5}})?/+([^\s]{{1,1000}})"
)


def parse_backup_location(location: str) -> tuple[str, str]:
    """Validate a backup location (a directory, S3 or SFTP) and convert it to restic's syntax.

    Return (location, error message). The message is "" if the location is valid.
    """
    text = location.strip()
    text = text.rstrip("/") if len(text) > 1 else text
    if not text.isprintable() or len(text) > 1200 or ".." in text.split("/"):
        return "", f"invalid backup location {_quote_redacted(location)}"
    if re.match(r"(?:s3:https?:|sftp:)//.*%(?![0-9a-f]{2})", text, re.IGNORECASE):  # a URL
        return "", f"invalid backup location {_quote_redacted(location)}: write `%` as %25"
    kind = text.partition(":")[0].lower()
    match kind:
        case "s3":
            return _parse_s3_location("s3:" + text[3:])
        case "sftp":
            return _parse_sftp_location("sftp:" + text[5:])
        case "http" | "https":
            return "", (
                f"{_quote_redacted(location)} has no storage type prefix: write "
                f'"s3:{redact_url(text)}" for S3-compatible storage'
            )
        case _ if text.startswith("/") and text != "/":
            return text, ""
        case _ if re.fullmatch(rf"{_USER_PATTERN}@{_HOST_PATTERN}:/.+", text):
            return "", f'the sftp: prefix is missing: write "sftp:{text}"'
        case _:
            return (
                "",
                f"invalid backup location {_quote_redacted(location)}: expected "
                f"{LOCATION_FORMATS_HELP}",
            )


def _quote_redacted(location: str) -> str:
    """Quote a location for an error message, without any credentials in it."""
    return quote_for_message(redact_url(location.strip()))


def _parse_s3_location(text: str) -> tuple[str, str]:
    """Parse an S3 location into (location, error). As in the AWS CLI, `s3://BUCKET/...` means
    Amazon S3.
    """
    if "@" in text:
        return "", "the URL must not contain credentials: provide them separately"
    normalized = re.sub(r"^s3:/{1,2}", "s3:", text)
    host = normalized.removeprefix("s3:").partition("/")[0]
    if text.startswith("s3://") and "." not in host and ":" not in host:
        normalized = f"s3:s3.amazonaws.com/{normalized.removeprefix('s3:')}"
    if not _S3_LOCATION_RE.fullmatch(normalized):
        return (
            "",
            f'{_quote_redacted(text)} has no bucket name: write "s3:https://HOST/BUCKET/PATH"',
        )
    return normalized, ""


def _parse_sftp_location(text: str) -> tuple[str, str]:
    """Parse an SFTP location into (location, error). A path in URL form is treated as absolute."""
    if _SFTP_LOCATION_RE.fullmatch(text):
        return text, ""
    match = _SFTP_URL_RE.fullmatch(text)
    if not match:
        return "", f'invalid SFTP location {_quote_redacted(text)}: expected "sftp:USER@HOST:/PATH"'
    user, host, port, path = match.groups()
    return f"sftp://{user or ''}{host}{port or ''}//{path}", ""
