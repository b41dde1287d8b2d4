"""Write cluster settings as the text of a cluster file, formatted as `mill fmt` would."""

from __future__ import annotations

import re
from collections.abc import Mapping

from reconciler.fsm.cluster_file import ClusterSettings, SettingValue
from reconciler.language.value_formatting import format_bool
from reconciler.plan.cluster_file.settings import (
    BLOCK_KINDS,
    TOP_LEVEL_KINDS,
    BlockPath,
    sort_blocks,
)

_ESCAPES = {"\n": "\\n", "\r": "\\r", "\t": "\\t", '"': '\\"', "\\": "\\\\"}
_BARE_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_-]*")
_INDENT = "  "


def format_cluster_file(settings: ClusterSettings) -> str:
    """Return the cluster file that states exactly these settings."""
    return "\n".join(
        "".join(f"{line}\n" for line in _format_block(settings, path))
        for path in sort_blocks(settings)
        if path.kind in TOP_LEVEL_KINDS
    )


def format_value(value: SettingValue) -> str:
    """Return a value in the syntax of a cluster file, on one line."""
    if isinstance(value, bool):
        return format_bool(value)
    if isinstance(value, int):
        return str(value)
    if isinstance(value, tuple):
        return f"[{', '.join(map(_format_string, value))}]"
    return _format_string(value)


def _format_block(settings: ClusterSettings, path: BlockPath) -> list[str]:
    kind = BLOCK_KINDS[path.kind]
    header = f'{path.kind} "{path.name}"' if kind.is_named else path.kind
    body = _format_attributes(settings[path.key])
    for child in (BlockPath(name, path.name) for name in kind.children):
        if child.key in settings:
            body += [*[""] * bool(body), *_format_block(settings, child)]
    if not body:
        return [f"{header} {{}}"]
    return [f"{header} {{", *(line and _INDENT + line for line in body), "}"]


def _format_attributes(values: Mapping[str, SettingValue]) -> list[str]:
    names = {
        name: name if _BARE_NAME_RE.fullmatch(name) else _format_string(name) for name in values
    }
    width = max(map(len, names.values()), default=0)
    return [f"{names[name]:{width}} = {format_value(value)}" for name, value in values.items()]


def _format_string(text: str) -> str:
    escaped = "".join(
        _ESCAPES.get(char) or (char if char.isprintable() else _escape_code_point(char))
        for char in text
    )
    # In `$${`, the first sign would escape the second, so only the last one may be doubled.
    escaped = re.sub(r"([$%])(?=\1+\{)", lambda match: _escape_code_point(match[1]), escaped)
    return '"' + re.sub(r"([$%])\{", r"\1\1{", escaped) + '"'


def _escape_code_point(char: str) -> str:
    return f"\\u{ord(char):04x}" if ord(char) <= 0xFFFF else f"\\U{ord(char):08x}"
