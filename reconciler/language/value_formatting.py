"""Format spec values in manifest syntax: the inverse of the readers in `value_parsers.py`."""

from __future__ import annotations

import json
from typing import assert_never

from reconciler.language.spec import (
    DEFAULT_STOP_TIMEOUT_MS,
    STATED_DEFAULT_STOP_TIMEOUT_MS,
    LiteralTextPart,
    SecretRef,
    ServiceAddressRef,
    Template,
)

_UNITS_MS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1))
_UNITS_BYTES = (
    ("T", 10**12),
    ("G", 10**9),
    ("M", 10**6),
    ("K", 10**3),
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
)


def format_scalar(value: str | int | None) -> str:
    """Format a string or integer, or return "" for None."""
    return "" if value is None else str(value)


def format_bool(value: bool) -> str:
    return "true" if value else "false"


def format_list(value: tuple[str, ...] | None) -> str:
    """Format a list of strings as `["a", "b"]`, or return "" for None."""
    return "" if value is None else json.dumps(list(value), ensure_ascii=False)


def format_nonempty_list(value: tuple[str, ...]) -> str:
    """Format a list of strings, or return "" if it is empty."""
    return format_list(value or None)


def format_cores(cpu_milli: int) -> str:
    """Format millicores as cores: `0.25`, `2`."""
    return f"{cpu_milli / 1000:.7g}" if cpu_milli < 100_000_000 else str(cpu_milli // 1000)


def format_size(memory_bytes: int) -> str:
    """Format bytes exactly, in the largest unit that divides them: `512M`, `1Gi`, `1234`."""
    for unit, factor in _UNITS_BYTES:
        if memory_bytes and memory_bytes % factor == 0:
            return f"{memory_bytes // factor}{unit}"
    return str(memory_bytes)


def format_duration(ms: int) -> str:
    """Format milliseconds exactly, in the largest unit that divides them: `5s`, `90s`, `1500ms`."""
    for unit, factor in _UNITS_MS:
        if ms and ms % factor == 0:
            return f"{ms // factor}{unit}"
    return "0s"


def format_stop_timeout(ms: int) -> str:
    """Format a stored `stop_timeout`. Its default has no single duration."""
    if ms == DEFAULT_STOP_TIMEOUT_MS:
        return "default"
    return format_duration(DEFAULT_STOP_TIMEOUT_MS if ms == STATED_DEFAULT_STOP_TIMEOUT_MS else ms)


def format_template(parts: Template) -> str:
    """Format a template (text with secret and service references) as a quoted manifest string.

    References stay unresolved, so no secret is revealed.
    """
    rendered: list[str] = []
    for part in parts:
        match part:
            case LiteralTextPart():
                rendered.append(part.text.replace("${", "$${"))
            case SecretRef():
                rendered.append(f"${{secret({part.name})}}")
            case ServiceAddressRef():
                rendered.append(f"${{service.{part.service}.address}}")
            case _:
                assert_never(part)
    return json.dumps("".join(rendered), ensure_ascii=False)
