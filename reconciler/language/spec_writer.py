"""Write specs as manifest text that reads back as the same specs: the inverse of `read.py`.

The schemas supply the attributes, so a new one needs code here only if its reader stores something
other than its value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from itertools import count
from typing import Any

import msgspec

from reconciler.language.alarm_block import ALARM_SCHEMA
from reconciler.language.build_block import BUILD_SCHEMA
from reconciler.language.container_settings import FILE_SCHEMA, is_content_of_included_file
from reconciler.language.env_health_volume_blocks import BACKUP_SCHEMA, HEALTH_SCHEMA, VOLUME_SCHEMA
from reconciler.language.forward_auth import format_forward_auth
from reconciler.language.log_export_block import LOG_EXPORT_SCHEMA
from reconciler.language.placement_settings import FOLDER_SCHEMA
from reconciler.language.routes import LISTEN_SCHEMA, PAGE_ATTRIBUTES, PAGE_FILE_RE, ROUTE_SCHEMA
from reconciler.language.schema import (
    AttributeSchema,
    BlockSchema,
    NestedBlockSchema,
    get_spec_defaults,
)
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA, TASK_SCHEMA
from reconciler.language.source_text_and_errors import quote_string
from reconciler.language.spec import (
    DEFAULT_KEEP_DAILY,
    DEFAULT_STOP_TIMEOUT_MS,
    AlarmSpec,
    FileBlock,
    HealthCheckSpec,
    HostFolderMount,
    ImageBuildSpec,
    ListenPortSpec,
    LiteralTextPart,
    LogExportSpec,
    Route,
    SecretRef,
    ServiceSpec,
    TaskSpec,
    Template,
    TemplatePart,
    Ulimit,
    UpgradeSpec,
    Volume,
    VolumeBackupSpec,
    Workload,
)
from reconciler.language.upgrade_block import UPGRADE_SCHEMA
from reconciler.language.value_formatting import format_duration

TopLevelSpec = ServiceSpec | TaskSpec | AlarmSpec | LogExportSpec

MAX_INLINE_CHARS = 200
"""A longer file or page is written beside the manifest, as is one with several lines."""

_BLOCKS: dict[type, tuple[str, BlockSchema, str]] = {
    ServiceSpec: ("service", SERVICE_SCHEMA, "name"),
    TaskSpec: ("task", TASK_SCHEMA, "name"),
    AlarmSpec: ("alarm", ALARM_SCHEMA, "name"),
    LogExportSpec: ("log_export", LOG_EXPORT_SCHEMA, "name"),
    ImageBuildSpec: ("build", BUILD_SCHEMA, ""),
    FileBlock: ("file", FILE_SCHEMA, "path"),
    Volume: ("volume", VOLUME_SCHEMA, "name"),
    VolumeBackupSpec: ("backup", BACKUP_SCHEMA, ""),
    HostFolderMount: ("folder", FOLDER_SCHEMA, "name"),
    HealthCheckSpec: ("health", HEALTH_SCHEMA, ""),
    Route: ("route", ROUTE_SCHEMA, "host"),
    ListenPortSpec: ("listen", LISTEN_SCHEMA, "protocol"),
    UpgradeSpec: ("upgrade", UPGRADE_SCHEMA, ""),
}
"""Each spec's keyword, its schema, and the field that holds its label."""
_UNQUOTED_VALUE_RE = re.compile(r"[0-9.]+|true|false")
_UNQUOTED_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_-]*")


class SpecWriter:
    """Writes the blocks of one manifest. `files` collects the files that they refer to."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self._owner = ""

    def format_spec(self, spec: TopLevelSpec) -> str:
        """Return a top-level block without its defaults, in the layout of `mill fmt`."""
        self._owner = spec.name
        return "".join(f"{line}\n" for line in self._format_block(spec))

    def _format_block(self, spec: Any) -> list[str]:
        keyword, schema, label = _BLOCKS[type(spec)]
        literals = {
            name: _format_value(attribute, getattr(spec, attribute.spec_field))
            for name, attribute in schema.attributes.items()
            if _differs_from_default(spec, attribute.spec_field)
        }
        literals |= self._find_exceptions(spec)
        names = sorted(schema.attributes, key=lambda name: name != "image")
        body = format_attributes({name: literals[name] for name in names if literals.get(name)})
        if isinstance(spec, ImageBuildSpec):
            body[:0] = [
                "# TODO: The source code is not exported. Copy it to the directory "
                f"{quote_string(spec.context)},",
                "# which is relative to this file. If another service has other code there, "
                "change `context`.",
            ]
        for name, block in schema.blocks.items():
            body += self._format_nested_blocks(name, block, getattr(spec, block.spec_field))
        if isinstance(spec, HealthCheckSpec) and not body:
            return []
        return _enclose(
            f"{keyword} {quote_string(getattr(spec, label))}" if label else keyword, body
        )

    def _format_nested_blocks(self, name: str, block: NestedBlockSchema, value: Any) -> list[str]:
        if not value:
            return []
        if block.repeatable:
            return [line for item in value for line in self._format_block(item)]
        if not isinstance(value, tuple):
            return self._format_block(value)
        if isinstance(value[0], Ulimit):
            pairs = [(key.partition(".")[2], text) for key, text in block.formatter(value).items()]
        else:
            pairs = [(key, item) for key, item in map(msgspec.structs.astuple, value)]
        return _enclose(name, format_attributes(dict(map(_format_entry, pairs))))

    def _find_exceptions(self, spec: object) -> dict[str, str]:
        """Return the attributes whose field alone does not say what to write. "" omits one."""
        match spec:
            case Workload():
                return dict(_iter_workload_exceptions(spec))
            case Route():
                return dict(self._iter_route_exceptions(spec))
            case FileBlock():
                return self._format_file_content(spec)
            case VolumeBackupSpec():
                # Without `keep`, the reader fills in `keep_daily`.
                literals = {"schedule": "false"} if spec.is_manual else {}
                if spec.keep == VolumeBackupSpec().keep:
                    if spec.keep_daily == DEFAULT_KEEP_DAILY:
                        literals["keep_daily"] = ""
                    elif not spec.keep_daily:
                        literals["keep"] = str(spec.keep)
                return literals
            case _:
                return {}

    def _iter_route_exceptions(self, route: Route) -> Iterator[tuple[str, str]]:
        if route.allows_plain_http:
            yield "tls", "false"
        if target := route.forward_auth_target:
            yield "forward_auth", quote_string(format_forward_auth(target))
        for name in PAGE_ATTRIBUTES:
            page: str = getattr(route, name)
            if not _fits_inline(page) or PAGE_FILE_RE.fullmatch(page):
                # The reader removes one byte-order mark, and takes a NUL for a sign of UTF-16.
                needs_mark = page.startswith("\ufeff") or "\0" in page
                data = page.encode("utf-8-sig" if needs_mark else "utf-8")
                yield name, self._add_file(f"{name}.html", data)

    def _format_file_content(self, file: FileBlock) -> dict[str, str]:
        name = file.path.rpartition("/")[2]
        if file.data:
            return {"content": "", "from": self._add_file(name, file.data)}
        text = "".join(map(_format_part, file.content))
        is_template = not all(isinstance(part, LiteralTextPart) for part in file.content)
        if _fits_inline(text) or not is_content_of_included_file(file.content, text, is_template):
            return {"content": _quote_template(file.content)}
        return {
            "content": "",
            "from": self._add_file(name, text.encode()),
            "template": "true" if is_template else "",
        }

    def _add_file(self, name: str, data: bytes) -> str:
        """Store a file under a name that suits any file system, and return that name in quotes.

        The name contains a dot, unlike a project's directory, and never ends in `.mill`.
        """
        plain = re.sub(r"[^a-z0-9._-]", "_", name.lower())[-100:]
        plain += "_" if plain.endswith(("mill", ".")) else ""
        paths = (f"{self._owner}.{f'{n}.' if n > 1 else ''}{plain}" for n in count(1))
        path = next(path for path in paths if self.files.get(path, data) == data)
        self.files[path] = data
        return quote_string(path)


def _iter_workload_exceptions(spec: Workload) -> Iterator[tuple[str, str]]:
    if spec.build:
        yield "image", ""
    if spec.cpu_origin == "stated":
        yield "cpu", SERVICE_SCHEMA.attributes["cpu"].formatter(spec.cpu_milli)
    if spec.seccomp == "default" and not spec.privileged:  # a deploy adds it
        yield "seccomp", ""
    if not isinstance(spec, ServiceSpec):
        return
    if spec.skips_watch:
        yield "watch", "false"
    if spec.requests_standby:
        yield "standby", "true"
    if spec.routes and spec.stop_timeout_ms != DEFAULT_STOP_TIMEOUT_MS:  # it is no stand-in
        yield "stop_timeout", quote_string(format_duration(spec.stop_timeout_ms))


def _differs_from_default(spec: msgspec.Struct, field: str) -> bool:
    """Return False also for a field that the spec lacks, such as the resolved `env_file`."""
    return hasattr(spec, field) and getattr(spec, field) != get_spec_defaults(type(spec))[field]


def _format_value(attribute: AttributeSchema, value: object) -> str:
    if isinstance(value, str):
        return quote_string(value)
    text = attribute.formatter(value)
    if isinstance(value, tuple) and text.startswith("["):
        return format_strings(json.loads(text))
    return text if _UNQUOTED_VALUE_RE.fullmatch(text) else quote_string(text)


def _format_entry(pair: tuple[str, Template | str | int]) -> tuple[str, str]:
    """Format an attribute of a block whose names the user chooses, such as `env`."""
    name, value = pair
    key = name if _UNQUOTED_NAME_RE.fullmatch(name) else f'"{name}"'  # a name has no escapes
    if isinstance(value, tuple):
        return key, _quote_template(value)
    return key, quote_string(value) if isinstance(value, str) else str(value)


def _format_part(part: TemplatePart) -> str:
    if isinstance(part, LiteralTextPart):
        return part.text
    if isinstance(part, SecretRef):
        return f"${{secret({part.name})}}"
    return f"${{service.{part.service}.address}}"


def _quote_template(template: Template) -> str:
    quoted = ""
    for part in template:
        if isinstance(part, LiteralTextPart):
            quoted += quote_string(part.text)[1:-1]
        else:
            # A `$` before a reference would escape it.
            stem = quoted.rstrip("$")
            quoted = stem + "\\u0024" * (len(quoted) - len(stem)) + _format_part(part)
    return f'"{quoted}"'


def _fits_inline(text: str) -> bool:
    return len(text) <= MAX_INLINE_CHARS and text.removesuffix("\n").isprintable()


def format_strings(items: Iterable[str]) -> str:
    return f"[{', '.join(map(quote_string, items))}]"


def format_attributes(literals: dict[str, str]) -> list[str]:
    """Return a line for each attribute, with the `=` signs aligned."""
    width = max(map(len, literals), default=0)
    return [f"{name:<{width}} = {literal}" for name, literal in literals.items()]


def _enclose(header: str, body: list[str]) -> list[str]:
    return [f"{header} {{", *(f"  {line}" for line in body), "}"] if body else [f"{header} {{}}"]
