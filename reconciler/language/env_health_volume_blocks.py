"""Read the `env`, `health`, `volume` and `backup` blocks of a workload."""

from __future__ import annotations

import contextlib
import re

import msgspec

from reconciler.language import value_formatting
from reconciler.language.backups import (
    LOCATION_FORMATS_HELP,
    infer_restore_method,
    parse_backup_location,
)
from reconciler.language.cron import read_schedule, read_timezone
from reconciler.language.routes import normalize_host, read_health_path
from reconciler.language.schema import (
    AttributeSchema,
    BlockContents,
    BlockSchema,
    NestedBlockSchema,
    iter_attributes,
    read_attribute_value,
    read_block,
    read_block_label,
    read_nested_block,
)
from reconciler.language.shared_limits_and_parsers import (
    NAME_RE,
    RESERVED_ENV_VARS,
    parse_duration_ms,
)
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import (
    DEFAULT_KEEP_DAILY,
    VERIFY_MONTHLY_MS,
    VERIFY_NEVER_MS,
    EnvVar,
    HealthCheckSpec,
    HealthKind,
    StatusRanges,
    Volume,
    VolumeBackupSpec,
)
from reconciler.language.symbol_table import ExclusiveResourceUse, ManifestReadCursor
from reconciler.language.syntax_tree import (
    Attribute,
    Block,
    BlockLabel,
    BoolLiteral,
    ListLiteral,
    NumberLiteral,
    SyntaxValue,
)
from reconciler.language.value_parsers import (
    InvalidValueError,
    make_choice_parser,
    make_integer_parser,
    make_size_parser,
    read_argv,
    read_bool,
    read_duration_ms,
    read_mount_path,
    read_scalar_as_string_template,
    read_secret_name,
    read_string,
)

_ENV_KEY_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,255}")
_QUOTED_ENV_KEY_RE = re.compile(r'"([^=$%"\\\x00-\x1f\x7f]{1,256})"')
NAME_HINT = "use at most 40 lower-case letters, digits and single `-`, starting with a letter"


def validate_block_name(name: str, label: BlockLabel, description: str) -> None:
    """Raise DiagnosticError unless `name` is a valid DNS label; every name is also used as an
    address.
    """
    if not NAME_RE.fullmatch(name):
        raise DiagnosticError(
            label.start,
            f"{quote_for_message(name)} is not a valid name for {description}",
            NAME_HINT,
        )


def read_env_block(cursor: ManifestReadCursor, block: Block) -> tuple[EnvVar, ...]:
    seen: dict[str, int] = {}
    variables = []
    for item in iter_attributes(cursor, block, 'write NAME = "value"'):
        with cursor.catch_and_record_errors():
            key = _read_env_key(cursor, item, seen)
            child_cursor = cursor.enter_block(f"env.{key}")
            cursor.record_field_position(f"env.{key}", item.start)
            variables.append(
                EnvVar(
                    key,
                    read_attribute_value(
                        child_cursor, item, read_scalar_as_string_template, '"value"'
                    ),
                )
            )
    return tuple(sorted(variables, key=lambda variable: variable.key))


def render_env_block(variables: tuple[EnvVar, ...]) -> dict[str, str]:
    return {
        f"env.{variable.key}": value_formatting.format_template(variable.value)
        for variable in variables
    }


def _read_env_key(cursor: ManifestReadCursor, item: Attribute, seen: dict[str, int]) -> str:
    """Read an environment variable's name. A quoted name may use the wider character set of POSIX
    8.1.
    """
    quoted_match = _QUOTED_ENV_KEY_RE.fullmatch(item.name)
    key = quoted_match[1] if quoted_match else item.name
    if not quoted_match and not _ENV_KEY_RE.fullmatch(key):
        raise DiagnosticError(
            item.start,
            f"invalid environment variable name {quote_for_message(key)}",
            "use letters, digits, `_` and `-`, or quote the name to use any character "
            'except = $ % " and \\',
        )
    if key in RESERVED_ENV_VARS:
        raise DiagnosticError(
            item.start, f"environment variable `{key}` is reserved by mill", "use a different name"
        )
    if key in seen:
        line = cursor.source.line_and_column(seen[key])[0]
        raise DiagnosticError(
            item.start, f"`{key}` is already set at line {line}", "remove one of them"
        )
    seen[key] = item.start
    return key


_read_threshold = make_integer_parser(1, 100)


def _read_tcp_flag(cursor: ManifestReadCursor, value: SyntaxValue) -> bool:
    if not read_bool(cursor, value):
        raise InvalidValueError(value.start, "must be true if it is set", "remove it")
    return True


_STATUS_RANGE_RE = re.compile(r"\s*([2-5][0-9]{2})\s*(?:-\s*([2-5][0-9]{2})\s*)?")


def _read_status_ranges(cursor: ManifestReadCursor, value: SyntaxValue) -> StatusRanges:
    """Read HTTP status codes and ranges of them, separated by commas or as a list."""
    items = value.items if isinstance(value, ListLiteral) else (value,)
    text = ",".join(
        item.text if isinstance(item, NumberLiteral) else read_string(cursor, item)
        for item in items
    )
    ranges = set()
    for part in text.split(","):
        match = _STATUS_RANGE_RE.fullmatch(part)
        if match is None or (match[2] and match[2] < match[1]):
            raise InvalidValueError(
                value.start,
                f"must be HTTP status codes from 200 to 599, not {quote_for_message(part)}",
                'for example: status = "200-499", or status = "200,401"',
            )
        ranges.add((int(match[1]), int(match[2] or match[1])))
    return tuple(sorted(ranges))


def _format_status_ranges(ranges: StatusRanges) -> str:
    return ",".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges)


def _read_probe_host(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a Host header: one host name, with an optional port."""
    text = read_string(cursor, value)
    name = re.sub(r":[0-9]{1,5}\Z", "", text)
    host, _ = normalize_host(name)
    if not host or "*" in host:
        raise InvalidValueError(
            value.start,
            f"must be a host name without a scheme, a path or `*`, not {quote_for_message(text)}",
            'for example: host = "app.example.com"',
        )
    return host + text.removeprefix(name)


HEALTH_SCHEMA = BlockSchema(
    "`health`",
    {
        "path": AttributeSchema("path", read_health_path, '"/health"'),
        "status": AttributeSchema(
            "status", _read_status_ranges, '"200-499"', _format_status_ranges
        ),
        "host": AttributeSchema("host", _read_probe_host, '"app.example.com"'),
        "tcp": AttributeSchema("tcp", _read_tcp_flag, "true"),
        "command": AttributeSchema(
            "command", read_argv, '["/bin/check"]', value_formatting.format_list
        ),
        "startup": AttributeSchema(
            "startup", read_argv, '["/bin/ready"]', value_formatting.format_nonempty_list
        ),
        "interval": AttributeSchema(
            "interval_ms", read_duration_ms, '"5s"', value_formatting.format_duration
        ),
        "timeout": AttributeSchema(
            "timeout_ms", read_duration_ms, '"1s"', value_formatting.format_duration
        ),
        "deadline": AttributeSchema(
            "deadline_ms", read_duration_ms, '"30s"', value_formatting.format_duration
        ),
        "healthy": AttributeSchema("healthy", _read_threshold, "2"),
        "unhealthy": AttributeSchema("unhealthy", _read_threshold, "5"),
    },
)
_HEALTH_KIND_BY_ATTRIBUTE: dict[str, HealthKind] = {
    "path": "http",
    "tcp": "tcp",
    "command": "command",
}


def read_health_block(cursor: ManifestReadCursor, block: Block) -> BlockContents:
    """Read a service's `health` block, which configures its health check.

    If the block names no probe kind, the caller chooses one based on the port.
    """
    contents = read_nested_block(cursor, block, "health", HEALTH_SCHEMA)
    kinds = [
        kind
        for name, kind in _HEALTH_KIND_BY_ATTRIBUTE.items()
        if contents.has_attribute_or_block(name)
    ]
    if len(kinds) > 1:
        raise DiagnosticError(
            block.start,
            "`health` accepts only one of `path`, `tcp` and `command`",
            "keep only one of them",
        )
    for name in ("command", "startup"):
        if contents.values.get(name) == ():
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[name],
                    f"`{name}` in `health` must not be empty",
                    f'for example: {name} = ["/bin/check"]',
                )
            )
    for name in ("status", "host"):
        if name in contents.offsets and kinds != ["http"]:
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[name],
                    f"`{name}` in `health` requires `path`",
                    f'add path = "/", or remove `{name}`',
                )
            )
    contents.values.pop("tcp", None)
    if kinds:
        contents.values["kind"] = kinds[0]
    return contents


def render_health_block(health: HealthCheckSpec) -> dict[str, str]:
    """Format a health check's probe kind and attributes as text, for display in a deploy plan."""
    probe = next(
        (name for name, kind in _HEALTH_KIND_BY_ATTRIBUTE.items() if kind == health.kind),
        health.kind,
    )
    if health.kind in {"http", "command"}:
        probe += f" {HEALTH_SCHEMA.attributes[probe].formatter(getattr(health, probe))}"
    return {
        "health": probe,
        **{
            f"health.{name}": field.formatter(getattr(health, field.spec_field))
            for name, field in HEALTH_SCHEMA.attributes.items()
            if name not in _HEALTH_KIND_BY_ATTRIBUTE
        },
    }


# The `backup` block of a volume: schedule, retention, dump command and restore method.


MAX_RETAINED_BACKUPS = 365
MAX_VERIFY_INTERVAL_MS = 365 * 24 * 3600 * 1000
_RESTORE_FILE_RE = re.compile(r"[^/\x00-\x1f\x7f][^\x00-\x1f\x7f]{0,254}")


def _read_backup_location(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    location, error = parse_backup_location(read_string(cursor, value))
    if error:
        raise InvalidValueError(
            value.start, f"must be a backup location: {error}", f"use {LOCATION_FORMATS_HELP}"
        )
    return location


def _read_restore_file(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    path = read_string(cursor, value)
    if not _RESTORE_FILE_RE.fullmatch(path) or ".." in path.split("/") or path.endswith("/"):
        raise InvalidValueError(
            value.start,
            f"must be a file inside the volume, not {quote_for_message(path)}",
            "use a path relative to the root of the volume, without a leading slash",
        )
    return path


def _read_verify_interval(cursor: ManifestReadCursor, value: SyntaxValue) -> int:
    if isinstance(value, BoolLiteral):
        return VERIFY_MONTHLY_MS if value.value else VERIFY_NEVER_MS
    text = read_string(cursor, value)
    interval_ms = parse_duration_ms(text) or 0
    if text in ("true", "false"):  # from a variable
        return VERIFY_MONTHLY_MS if text == "true" else VERIFY_NEVER_MS
    if not 1000 <= interval_ms <= MAX_VERIFY_INTERVAL_MS:
        raise InvalidValueError(
            value.start,
            f"must be false or a duration from 1s to 365d, not {quote_for_message(text)}",
            'for example: verify = "7d"',
        )
    return interval_ms


def _format_verify_interval(interval_ms: int) -> str:
    if interval_ms == VERIFY_NEVER_MS:
        return "false"
    return value_formatting.format_duration(interval_ms)


def _read_backup_schedule(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a cron expression, or `false`, for which the result is ""."""
    with contextlib.suppress(InvalidValueError):
        if not read_bool(cursor, value):
            return ""
    return read_schedule(cursor, value)


BACKUP_SCHEMA = BlockSchema(
    "`backup`",
    {
        "schedule": AttributeSchema("schedule", _read_backup_schedule, '"0 3 * * *"'),
        "timezone": AttributeSchema("timezone", read_timezone, '"Europe/Berlin"'),
        "keep": AttributeSchema("keep", make_integer_parser(1, MAX_RETAINED_BACKUPS), "14"),
        "keep_daily": AttributeSchema(
            "keep_daily", make_integer_parser(0, MAX_RETAINED_BACKUPS), "30"
        ),
        "dump": AttributeSchema(
            "dump", make_choice_parser("postgres", "mariadb", "mysql", "mongodb"), '"postgres"'
        ),
        "command": AttributeSchema(
            "command", read_argv, '["pg_dump", "-Fc", "app"]', value_formatting.format_nonempty_list
        ),
        "restore_command": AttributeSchema(
            "restore_command",
            read_argv,
            '["psql", "-d", "app"]',
            value_formatting.format_nonempty_list,
        ),
        "restore_file": AttributeSchema("restore_file", _read_restore_file, '"dump.rdb"'),
        "check": AttributeSchema(
            "check",
            read_argv,
            '["psql", "-c", "select 1 from users"]',
            value_formatting.format_nonempty_list,
        ),
        "verify": AttributeSchema(
            "verify_ms", _read_verify_interval, '"7d"', _format_verify_interval
        ),
        "pause": AttributeSchema("pause", read_bool, "false", value_formatting.format_bool),
        "to": AttributeSchema("to", _read_backup_location, '"s3:https://s3.example.com/backups"'),
        "secret": AttributeSchema("secret", read_secret_name, '"backup-key"'),
    },
)


def read_backup_block(cursor: ManifestReadCursor, block: Block) -> VolumeBackupSpec | None:
    """Read a volume's `backup` block, or return None if it has errors."""
    errors_before = len(cursor.symbols.diagnostics)
    contents = read_block(cursor, block, BACKUP_SCHEMA)
    starts = contents.offsets
    command = contents.values.get("command", ())
    restore_attributes = [
        name
        for name in ("restore_command", "restore_file")
        if contents.has_attribute_or_block(name)
    ]
    for name in restore_attributes:
        needed = ("command", "dump") if name == "restore_command" else ("command",)
        if not any(map(contents.has_attribute_or_block, needed)):
            cursor.report_error(
                DiagnosticError(
                    starts[name],
                    f"`{name}` requires `{'` or `'.join(needed)}`",
                    "remove it: a `dump`, or a copy of the volume's files, is restored without it",
                )
            )
    if contents.has_attribute_or_block("dump") and contents.has_attribute_or_block("command"):
        cursor.report_error(
            DiagnosticError(
                starts["command"],
                "`dump` and `command` are mutually exclusive",
                "remove `command`: `dump` replaces it",
            )
        )
    if contents.values.get("pause") is False and ("dump" in starts or "command" in starts):
        cursor.report_error(
            DiagnosticError(
                starts["pause"],
                "`pause` applies only to a copy of files",
                "remove it: `dump` and `command` pause nothing",
            )
        )
    if len(restore_attributes) > 1:
        cursor.report_error(
            DiagnosticError(
                starts[restore_attributes[1]],
                "`restore_command` and `restore_file` are mutually exclusive",
                "remove one of them",
            )
        )
    is_manual = contents.values.get("schedule") == ""
    if is_manual and contents.has_attribute_or_block("timezone"):
        cursor.report_error(
            DiagnosticError(
                starts["timezone"],
                "`timezone` has no effect with schedule = false",
                "remove one of them",
            )
        )
    if contents.has_attribute_or_block("secret") and not contents.has_attribute_or_block("to"):
        cursor.report_error(
            DiagnosticError(
                starts["secret"],
                "`secret` requires `to`",
                "add `to`, or remove `secret` to use the cluster's backup location: mill "
                "volume store",
            )
        )
    assert isinstance(command, tuple)
    if contents.has_attribute_or_block("command") and not command:
        cursor.report_error(
            DiagnosticError(
                starts["command"],
                "`command` in `backup` must not be empty",
                'for example: command = ["pg_dump", "-Fc", "app"]',
            )
        )
    elif command and not restore_attributes and infer_restore_method(command) is None:
        cursor.report_error(
            DiagnosticError(
                starts["command"],
                "cannot determine how to restore the output of this backup command",
                "add restore_command = [...], which reads the dump in a container with an "
                'empty volume, or restore_file = "NAME", which writes the dump to that '
                "file in the volume",
            )
        )
    if len(cursor.symbols.diagnostics) > errors_before:
        return None
    keep_daily = 0 if "keep" in contents.values else DEFAULT_KEEP_DAILY
    values = {"keep_daily": keep_daily, "is_manual": is_manual, **contents.values}
    return msgspec.convert(values, VolumeBackupSpec)


def render_backup_block(backup: VolumeBackupSpec | None) -> dict[str, str]:
    """Format a volume's backup settings as text, for display in a deploy plan."""
    if backup is None:
        return {}
    manual = ["schedule false"] if backup.is_manual else []
    words = ["backup", *manual, *BACKUP_SCHEMA.render_non_default_attributes(backup)]
    return {"backup": " ".join(words)}


def _read_backup_opt_out(cursor: ManifestReadCursor, value: SyntaxValue) -> bool:
    """Read `backup = false`, the only value that `backup` has as an attribute."""
    with contextlib.suppress(InvalidValueError):
        if not read_bool(cursor, value):
            return False
    raise InvalidValueError(
        value.start,
        "must be a block, or false",
        "remove it to get a nightly backup, or write backup = false if the data needs none",
    )


VOLUME_SCHEMA = BlockSchema(
    "`volume`",
    {
        "path": AttributeSchema("path", read_mount_path, '"/var/lib/db"', required=True),
        "ephemeral": AttributeSchema("ephemeral", read_bool, "true", value_formatting.format_bool),
        "size": AttributeSchema(
            "size_bytes",
            make_size_parser(1_000_000, 1_000 * 1_000**4, "1M to 1000T"),
            '"5Gi"',
            value_formatting.format_size,
        ),
        "shared": AttributeSchema("shared", read_bool, "true", value_formatting.format_bool),
        "read_only": AttributeSchema("read_only", read_bool, "true", value_formatting.format_bool),
        "backup": AttributeSchema(
            "needs_backup", _read_backup_opt_out, "false", value_formatting.format_bool
        ),
    },
    {"backup": NestedBlockSchema("backup", read_backup_block, render_backup_block)},
)


def read_volume_block(cursor: ManifestReadCursor, block: Block) -> Volume | None:
    """Read a `volume` block, or return None if it has no valid `path`."""
    label = block.labels[0]
    name = read_block_label(cursor, label)
    validate_block_name(name, label, "a volume")
    contents = read_nested_block(cursor, block, f"volume.{name}", VOLUME_SCHEMA)
    ephemeral = contents.values.get("ephemeral", False)
    for other in ("size", "shared", "read_only", "backup"):
        if (
            ephemeral
            and contents.has_attribute_or_block(other)
            and contents.values.get(other) is not False
            and (other != "backup" or "needs_backup" not in contents.values)
        ):
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[other],
                    f"an ephemeral volume cannot have `{other}`",
                    "remove one of them"
                    if other == "size"
                    else "remove it: an ephemeral volume starts empty and belongs to a single "
                    "container",
                )
            )
    if not contents.has_attribute_or_block("ephemeral") and not contents.has_attribute_or_block(
        "size"
    ):
        cursor.report_error(
            DiagnosticError(
                block.start,
                "`volume` requires `size` or `ephemeral = true`",
                'add size = "5Gi" to keep the data, or ephemeral = true',
            )
        )
    elif (
        not ephemeral
        and not contents.has_attribute_or_block("size")
        and "ephemeral" in contents.values
    ):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["ephemeral"],
                "a persistent volume requires `size`",
                'add size = "5Gi"',
            )
        )
    if "path" not in contents.values:
        return None
    volume = msgspec.convert({"name": name, **contents.values}, Volume)
    if not volume.ephemeral and volume.size_bytes:
        cursor.symbols.volumes.append(
            ExclusiveResourceUse(
                cursor.owner,
                (name, str(volume.size_bytes), "shared" * volume.shared),
                cursor.to_file_offset(block.start),
            )
        )
    return volume


def render_volumes(volumes: tuple[Volume, ...]) -> dict[str, str]:
    return {
        f"volume.{volume.name}": ", ".join(
            [
                volume.path,
                *VOLUME_SCHEMA.render_non_default_attributes(volume, {"path"}),
                *render_backup_block(volume.backup).values(),
            ]
        )
        for volume in volumes
    }
