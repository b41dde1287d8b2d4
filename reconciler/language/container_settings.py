"""Read container settings: user, capabilities, devices, ulimits, host names, mounts and files."""

from __future__ import annotations

import hashlib
import posixpath
import re
from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from reconciler.language import error_suggestions, value_formatting
from reconciler.language.env_file import cursor_for_referenced_file, read_referenced_file
from reconciler.language.scanner import REFERENCE_PATTERN
from reconciler.language.schema import (
    AttributeSchema,
    BlockContents,
    BlockSchema,
    iter_attributes,
    read_attribute_value,
    read_block,
    read_block_label,
)
from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    SourceText,
    quote_for_message,
)
from reconciler.language.spec import (
    Device,
    ExtraHostsEntry,
    FileBlock,
    HostFolderMount,
    LiteralTextPart,
    Template,
    Ulimit,
    Volume,
    Workload,
    is_cdi_name,
)
from reconciler.language.symbol_table import ManifestReadCursor, SymbolTable
from reconciler.language.syntax_tree import (
    Block,
    InterpolationRef,
    ListLiteral,
    NumberLiteral,
    SyntaxValue,
    UnsupportedExpression,
    try_parse_reference,
)
from reconciler.language.value_parsers import (
    InvalidValueError,
    build_string_template,
    container_path_error,
    make_pattern_parser,
    read_bool,
    read_string,
    read_string_list,
    read_string_template,
)

USER_OR_GROUP_RE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
MAX_GROUP_ID = 2**31 - 1
MAX_GROUPS = 64
"""Their IDs are stored in a containerd label, which holds at most 4 KiB."""

_read_user_pattern = make_pattern_parser(
    f"{USER_OR_GROUP_RE.pattern}(:{USER_OR_GROUP_RE.pattern})?",
    'a user such as "1000:1000" or "web"',
)


def read_user(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read `USER` or `USER:GROUP`, each a name or an ID."""
    user = str(_read_user_pattern(cursor, value))
    if any(part.isdecimal() and int(part) > MAX_GROUP_ID for part in user.split(":")):
        raise InvalidValueError(
            value.start, f"must have IDs up to {MAX_GROUP_ID}, not {quote_for_message(user)}"
        )
    return user


def read_groups(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a list of group names and IDs, and return them sorted. IDs need no quotes."""
    if isinstance(value, ListLiteral):
        entries = [
            (item.text if isinstance(item, NumberLiteral) else read_string(cursor, item), item)
            for item in value.items
        ]
    else:
        entries = read_string_list(cursor, value)
    groups: set[str] = set()
    for group, item in entries:
        is_id = group.isdecimal()
        if (
            not USER_OR_GROUP_RE.fullmatch(group)
            or (isinstance(item, NumberLiteral) and not is_id)
            or (is_id and int(group) > MAX_GROUP_ID)
        ):
            raise InvalidValueError(
                item.start,
                f"must contain group names or IDs up to {MAX_GROUP_ID}, "
                f"not {quote_for_message(group)}",
                'for example: ["video", 4242]',
            )
        groups.add(str(int(group)) if is_id else group)
    if len(groups) > MAX_GROUPS:
        raise InvalidValueError(
            value.start, f"has {len(groups)} groups; the maximum is {MAX_GROUPS}", "remove some"
        )
    return tuple(sorted(groups))


ALL_CAPABILITIES = "ALL"
CAPABILITIES = (
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
)
"""All Linux capabilities, in numeric order (linux/capability.h)."""
DEFAULT_CAPABILITIES = frozenset(
    {
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "NET_RAW",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    }
)
"""The capabilities that Docker grants a container by default."""
CONTAINER_SCOPED_CAPABILITIES = DEFAULT_CAPABILITIES | {
    "IPC_LOCK",
    "IPC_OWNER",
    "LEASE",
    "NET_ADMIN",
    "NET_BROADCAST",
    "SYS_NICE",
    "SYS_PTRACE",
}
"""Capabilities that affect only the container's own processes, files and network."""


def read_capabilities(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a list of capabilities (or `ALL`), and return them sorted and without the
    `CAP_` prefix.
    """
    names: set[str] = set()
    for raw, item in read_string_list(cursor, value):
        name = raw.strip().upper().removeprefix("CAP_")
        if name != ALL_CAPABILITIES and name not in CAPABILITIES:
            raise InvalidValueError(
                item.start,
                f"contains an unknown Linux capability: {quote_for_message(raw)}",
                cursor.symbols.suggest_similar_name(name, CAPABILITIES)
                or 'for example: ["NET_ADMIN"]',
            )
        names.add(name)
    return tuple(sorted(names))


_DEVICE_ACCESS_RE = re.compile(r"(?=.)r?w?m?")


def read_devices(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[Device, ...]:
    """Read devices in Docker's syntax: `DEVICE`, `DEVICE:IN_CONTAINER`, `DEVICE:IN_CONTAINER:rwm`
    or a CDI name.
    """
    by_target: dict[str, Device] = {}
    for raw, item in read_string_list(cursor, value):
        if is_cdi_name(raw):
            if raw in by_target:
                raise InvalidValueError(item.start, f"contains {quote_for_message(raw)} twice")
            by_target[raw] = Device(raw, raw, cdi=True)
            continue
        path, _, rest = raw.partition(":")
        target, colon, access = rest.rpartition(":") if ":" in rest else (rest, "", "")
        if not colon and _DEVICE_ACCESS_RE.fullmatch(rest):  # DEVICE:rw
            target = ""
            access = rest
        device = Device(path.rstrip("/"), (target or path).rstrip("/"), access or "rwm")
        error = container_path_error(device.path) or container_path_error(device.target)
        if error or not _DEVICE_ACCESS_RE.fullmatch(device.access):
            raise InvalidValueError(
                item.start,
                f"contains an invalid device {quote_for_message(raw)}: "
                + (
                    f"the path {error}"
                    if error
                    else "permissions must be a combination of r, w and m"
                ),
                'for example: ["/dev/net/tun"] or ["/dev/ttyUSB0:/dev/modem:rw"], or a CDI name: '
                '["nvidia.com/gpu=all"]',
            )
        if device.target in by_target:
            raise InvalidValueError(
                item.start, f"contains {quote_for_message(device.target)} twice"
            )
        by_target[device.target] = device
    return tuple(sorted(by_target.values()))


def format_device_list(devices: tuple[Device, ...]) -> str:
    """Render devices in their shortest manifest form."""
    return value_formatting.format_nonempty_list(
        tuple(
            device.path
            + (
                f":{device.target}"
                if (device.target, device.access) != (device.path, "rwm")
                else ""
            )
            + (f":{device.access}" if device.access != "rwm" else "")
            for device in devices
        )
    )


_UNLIMITED = -1
_MAX_ULIMIT = 2**63 - 1


def _read_ulimit(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[int, int]:
    """Read `N` or `"SOFT:HARD"` as (soft, hard). `-1` and `unlimited` mean no limit."""
    if isinstance(value, UnsupportedExpression) and value.what.startswith("an object"):
        raise InvalidValueError(
            value.start,
            "must be a number, not an object",
            'write the soft and hard limits as "1024:65536"',
        )
    raw = (
        (value.text if isinstance(value, NumberLiteral) else read_string(cursor, value))
        .strip()
        .lower()
    )
    soft, colon, hard = raw.partition(":")
    limits = _parse_ulimit_value(soft), _parse_ulimit_value(hard if colon else soft)
    if None in limits:
        raise InvalidValueError(
            value.start,
            f'must be a number, "SOFT:HARD" or "unlimited", not {quote_for_message(raw)}',
        )
    soft_limit, hard_limit = (_UNLIMITED if limit is None else limit for limit in limits)
    if hard_limit != _UNLIMITED and (soft_limit == _UNLIMITED or soft_limit > hard_limit):
        raise InvalidValueError(
            value.start, "has a soft limit greater than its hard limit", f'write "{hard}:{soft}"'
        )
    return soft_limit, hard_limit


def _parse_ulimit_value(raw: str) -> int | None:
    if raw in ("-1", "unlimited", "infinity"):
        return _UNLIMITED
    limit = int(raw) if re.fullmatch(r"[0-9]{1,19}", raw) else None
    return limit if limit is None or limit <= _MAX_ULIMIT else None


def _render_ulimit(ulimit: Ulimit) -> str:
    soft, hard = (
        "unlimited" if limit == _UNLIMITED else str(limit) for limit in (ulimit.soft, ulimit.hard)
    )
    return soft if soft == hard else f"{soft}:{hard}"


ULIMITS_SCHEMA = BlockSchema(
    "`ulimits`",
    {
        name: AttributeSchema(name, _read_ulimit, "65536")
        for name in (
            "core",
            "cpu",
            "data",
            "fsize",
            "locks",
            "memlock",
            "msgqueue",
            "nice",
            "nofile",
            "nproc",
            "rss",
            "rtprio",
            "rttime",
            "sigpending",
            "stack",
            "as",
        )
    },
)


def read_ulimits_block(cursor: ManifestReadCursor, block: Block) -> tuple[Ulimit, ...]:
    """Read a `ulimits` block into setrlimit(2) limits, sorted by name."""
    contents = read_block(cursor.enter_block("ulimits"), block, ULIMITS_SCHEMA)
    ulimits = []
    for name, limit in sorted(contents.values.items()):
        assert isinstance(limit, tuple)
        ulimits.append(Ulimit(name, *limit))
    return tuple(ulimits)


def render_ulimits(ulimits: tuple[Ulimit, ...]) -> dict[str, str]:
    return {f"ulimits.{ulimit.name}": _render_ulimit(ulimit) for ulimit in ulimits}


_HOST_EXAMPLE = 'for example: "db.internal" = "10.0.0.5"'
_HOSTS_ENTRY_RE = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?")


_DNS_LABEL_PATTERN = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_HOSTNAME_RE = re.compile(rf"(?=.{{1,64}}$){_DNS_LABEL_PATTERN}(?:\.{_DNS_LABEL_PATTERN})*")
"""A host name that is valid for both the kernel (sethostname(2)) and DNS (RFC 1123)."""


def read_hostname(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read and validate the container's host name."""
    name = read_string(cursor, value)
    if not _HOSTNAME_RE.fullmatch(name):
        raise InvalidValueError(
            value.start,
            "must be a host name of at most 64 letters, digits, `-` and `.`, "
            f"not {quote_for_message(name)}",
            'for example: "mq" or "mq.internal"',
        )
    return name


def read_hosts_block(cursor: ManifestReadCursor, block: Block) -> tuple[ExtraHostsEntry, ...]:
    """Read a `hosts` block into /etc/hosts entries, sorted by name."""
    entries: dict[str, ExtraHostsEntry] = {}
    for item in iter_attributes(cursor, block, _HOST_EXAMPLE):
        with cursor.catch_and_record_errors():
            name = item.name.strip('"')
            if not _HOSTS_ENTRY_RE.fullmatch(name):
                raise DiagnosticError(
                    item.start, f"invalid host name {quote_for_message(name)}", _HOST_EXAMPLE
                )
            if name.lower() in entries:
                raise DiagnosticError(
                    item.start, f"duplicate host {quote_for_message(name)}", "remove one of them"
                )
            cursor.record_field_position(f"hosts.{name}", item.start)
            address = read_attribute_value(
                cursor.enter_block(f"hosts.{name}"), item, _read_ip_address, '"10.0.0.5"'
            )
            entries[name.lower()] = ExtraHostsEntry(name, address)
    return tuple(sorted(entries.values()))


def _read_ip_address(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    raw = read_string(cursor, value)
    try:
        return str(ip_address(raw))
    except ValueError:
        hint = "use the machine's IP address instead" if raw == "host-gateway" else ""
        raise InvalidValueError(
            value.start,
            f'must be an IP address such as "10.0.0.5", not {quote_for_message(raw)}',
            hint,
        ) from None


def render_hosts(entries: tuple[ExtraHostsEntry, ...]) -> dict[str, str]:
    return {f"hosts.{entry.name}": entry.address for entry in entries}


def attribute_granting_host_access(spec: Workload) -> str:
    """Return the name of the manifest attribute, such as `privileged`, that gives a container
    access to its host.

    Return "" if there is none. Access to a host means control of the cluster, because the cluster
    key is stored there.
    """
    if spec.privileged:
        return "privileged"
    if spec.devices:
        return "devices"
    return "capabilities" if set(spec.capabilities) - CONTAINER_SCOPED_CAPABILITIES else ""


# Mounts: volumes, files and tmpfs directories, which must not conflict.


def parsed_blocks_of_type[BlockT](
    values: dict[str, object], field: str, kind: type[BlockT]
) -> list[BlockT]:
    """Return a workload's nested blocks of one type, such as its volumes, skipping those that had
    errors.

    The blocks are taken from `values[field]`, and `kind` is their type.
    """
    blocks = values.get(field, [])
    assert isinstance(blocks, list)
    return [block for block in blocks if isinstance(block, kind)]


def validate_mounts(
    cursor: ManifestReadCursor, contents: BlockContents
) -> dict[str, tuple[FileBlock | Volume | HostFolderMount, ...]]:
    """Report conflicting mounts, and return the files, volumes and folders in canonical order."""
    files = parsed_blocks_of_type(contents.values, "files", FileBlock)
    volumes = parsed_blocks_of_type(contents.values, "volumes", Volume)
    folders = parsed_blocks_of_type(contents.values, "folders", HostFolderMount)
    tmpfs = contents.values.get("tmpfs", ())
    assert isinstance(tmpfs, tuple)
    names: set[str] = set()
    for mount in volumes:
        if mount.name in names:
            _report_at_field(
                cursor,
                f"volume.{mount.name}",
                f"duplicate volume `{mount.name}`",
                "remove one of them",
            )
        names.add(mount.name)
    fields = [
        *(("tmpfs", path) for path in tmpfs),
        *((f"volume.{mount.name}", mount.path) for mount in volumes),
        *((f"file.{mount.path}", mount.path) for mount in files),
        *((f"folder.{mount.name}", mount.path) for mount in folders),
    ]
    _check_folders(cursor, folders, fields)
    mounted_paths: set[str] = set()
    for field, path in fields:
        if path in mounted_paths:
            _report_at_field(
                cursor, field, f"{quote_for_message(path)} is mounted twice", "remove one of them"
            )
        mounted_paths.add(path)
    for field, path in fields:
        parent_file = next((mount.path for mount in files if path.startswith(f"{mount.path}/")), "")
        if parent_file:
            _report_at_field(
                cursor,
                field,
                f"cannot mount {quote_for_message(path)} inside {quote_for_message(parent_file)}, "
                "which is a file",
                "change one of the paths",
            )
    for file in files:
        volume = next(
            (
                mount
                for mount in volumes
                if mount.read_only and file.path.startswith(f"{mount.path}/")
            ),
            None,
        )
        if volume is not None:
            _report_at_field(
                cursor,
                f"file.{file.path}",
                f"cannot mount file {quote_for_message(file.path)} inside "
                f"read-only volume `{volume.name}`",
                "mount the volume elsewhere, or remove its `read_only`",
            )
    volumes.sort(key=lambda mount: (mount.name, mount.path))
    return {
        "files": tuple(sorted(files, key=lambda mount: mount.path)),
        "volumes": tuple(volumes),
        "folders": tuple(sorted(folders)),
    }


def _check_folders(
    cursor: ManifestReadCursor, folders: list[HostFolderMount], mounts: list[tuple[str, str]]
) -> None:
    """Report repeated folders, and mounts that would create a mount point inside a folder."""
    names: set[str] = set()
    for folder in folders:
        if folder.name in names:
            message = f"duplicate folder `{folder.name}`"
            _report_at_field(cursor, f"folder.{folder.name}", message, "remove one of them")
        names.add(folder.name)
        for field, path in mounts:
            if path.startswith(f"{folder.path}/"):
                _report_at_field(
                    cursor,
                    field,
                    f"cannot mount {quote_for_message(path)} inside folder `{folder.name}`",
                    "change one of the paths: mount points cannot be created in a folder",
                )


def _report_at_field(cursor: ManifestReadCursor, field: str, message: str, hint: str) -> None:
    cursor.symbols.report_error(cursor.symbols.field_offsets[cursor.owner][field], message, hint)


# The `file` block: a file in the container, with inline content or content from another file.


_FILE_PATH_EXAMPLE = '"/etc/app.toml"'
_REFERENCE_RE = re.compile(REFERENCE_PATTERN)
_KERNEL_FILESYSTEMS = ("proc", "sys")


class _IncludedFile(NamedTuple):
    """A file referenced by `from`; `start` is the offset of the reference in the manifest."""

    path: str
    data: bytes
    start: int


def _read_file_mode(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    raw = read_string(cursor, value)
    if not re.fullmatch(r"0?[0-7]{3}", raw):
        raise InvalidValueError(
            value.start, f'must be three octal digits such as "0440", not {quote_for_message(raw)}'
        )
    return raw.zfill(4)


def _read_included_file(cursor: ManifestReadCursor, value: SyntaxValue) -> _IncludedFile:
    return _IncludedFile(*read_referenced_file(cursor, value), value.start)


FILE_SCHEMA = BlockSchema(
    "`file`",
    {
        "content": AttributeSchema(
            "content", read_string_template, '"listen 80"', value_formatting.format_template
        ),
        "from": AttributeSchema("data", _read_included_file, '"conf/nginx.conf"'),
        "template": AttributeSchema("template", read_bool, "true", value_formatting.format_bool),
        "mode": AttributeSchema("mode", _read_file_mode, '"0440"'),
        "owner": AttributeSchema("owner", read_user, '"1000:1000"'),
    },
)


def read_file_block(cursor: ManifestReadCursor, block: Block) -> FileBlock | None:
    """Read a `file` block, or return None if its content is missing or invalid."""
    label = block.labels[0]
    path = read_block_label(cursor, label)
    if error := _file_path_error(path):
        raise DiagnosticError(
            label.start,
            f"the file path {error}: {quote_for_message(path)}",
            "write file "
            f"{error_suggestions.suggest_without_whitespace(path) or _FILE_PATH_EXAMPLE} {{ ... }}",
        )
    if f"{cursor.prefix}file.{path}" in cursor.symbols.field_offsets.get(cursor.owner, {}):
        raise DiagnosticError(
            label.start, f"duplicate file {quote_for_message(path)}", "remove one of them"
        )
    cursor.record_field_position(f"file.{path}", block.start)
    child_cursor = cursor.enter_block(f"file.{path}")
    contents = read_block(child_cursor, block, FILE_SCHEMA)
    if not _check_content_source(cursor, block, contents):
        return None
    values = dict(contents.values)
    is_template = values.pop("template", False) is True
    included = values.pop("data", None)
    if isinstance(included, _IncludedFile):
        values |= _content_fields(child_cursor, included, is_template=is_template)
    return msgspec.convert({"path": path, **values}, FileBlock)


def _file_path_error(path: str) -> str:
    if error := container_path_error(path):
        return error
    if path.endswith("/"):
        return "must not be a directory"
    if posixpath.normpath(path) != path:
        return f"must be written as {posixpath.normpath(path)}"
    if path.lstrip("/").partition("/")[0] in _KERNEL_FILESYSTEMS:
        return "must not be inside a kernel file system"
    return ""


def _check_content_source(
    cursor: ManifestReadCursor, block: Block, contents: BlockContents
) -> bool:
    """Return True if the block has exactly one valid content source; report a missing or
    conflicting one.
    """
    if not contents.has_attribute_or_block("content") and not contents.has_attribute_or_block(
        "from"
    ):
        cursor.report_error(
            DiagnosticError(
                block.start,
                "`file` requires `content` or `from`",
                'add content = "text", or from = "nginx.conf" to use a file next to this one',
            )
        )
    elif contents.has_attribute_or_block("content") and contents.has_attribute_or_block("from"):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["from"],
                "`content` and `from` are mutually exclusive",
                "remove one of them",
            )
        )
    elif contents.has_attribute_or_block("template") and not contents.has_attribute_or_block(
        "from"
    ):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["template"],
                "`template` requires `from`",
                "remove `template`: references in `content` are always expanded",
            )
        )
    else:
        return "content" in contents.values or "data" in contents.values
    return False


def _content_fields(
    cursor: ManifestReadCursor, included: _IncludedFile, *, is_template: bool
) -> dict[str, object]:
    """Return the `content` field for a text file, or `data` for a binary one. Line endings and
    byte-order marks are preserved.
    """
    try:
        raw = included.data.decode()
    except UnicodeDecodeError:
        if is_template:
            raise DiagnosticError(
                included.start,
                f"cannot use {quote_for_message(included.path)} as a template: it is not "
                "valid UTF-8",
                "remove `template`, or save the file as UTF-8",
            ) from None
        return {"content": (), "data": included.data}
    if raw.startswith("#!") and raw.partition("\n")[0].endswith("\r"):
        raise DiagnosticError(
            included.start,
            f"script {quote_for_message(included.path)} has Windows (CRLF) line endings, "
            "so Linux cannot find its interpreter",
            "save it with LF line endings, and add this line to .gitattributes: *.sh text eol=lf",
        )
    if not is_template:
        return {"content": (LiteralTextPart(raw),) if raw else ()}
    return {
        "content": _parse_file_template(
            cursor_for_referenced_file(cursor, included.path, SourceText(included.path, raw)), raw
        )
    }


def is_content_of_included_file(content: Template, text: str, is_template: bool) -> bool:
    """Return True if `from` would read a file with `text` as `content`."""
    cursor = ManifestReadCursor(SymbolTable(), SourceText("", ""), 0)
    try:
        fields = _content_fields(
            cursor, _IncludedFile("", text.encode(), 0), is_template=is_template
        )
    except DiagnosticError:
        return False
    return fields["content"] == content


def _parse_file_template(cursor: ManifestReadCursor, raw: str) -> Template:
    """Parse secret, service and variable references in a file. Any other `${…}` is literal text."""
    parts: list[str | InterpolationRef] = []
    last = 0
    for match in _REFERENCE_RE.finditer(raw):
        reference = try_parse_reference(match[0], match.start())
        if reference is not None:
            parts += [raw[last : match.start()], reference]
            last = match.end()
    return build_string_template(cursor, [*parts, raw[last:]])


def render_file_blocks(files: tuple[FileBlock, ...]) -> dict[str, str]:
    """Format a workload's `file` blocks for a deploy plan: mode, non-default attributes and
    content.
    """
    return {
        f"file.{file.path}": " ".join(
            [
                file.mode,
                *FILE_SCHEMA.render_non_default_attributes(
                    file, {"mode", "content", "from", "template"}
                ),
                _render_file_content(file),
            ]
        )
        for file in files
    }


def _render_file_content(file: FileBlock) -> str:
    if not file.data:
        return value_formatting.format_template(file.content)
    return f"{len(file.data)} bytes, sha256 {hashlib.sha256(file.data).hexdigest()[:8]}"
