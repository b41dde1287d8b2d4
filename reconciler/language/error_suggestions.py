"""Suggest corrections for invalid values, in manifest syntax.

Each function returns a value to copy, or "" if it is not certain, so that following a suggestion
does not cause a second error.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection
from decimal import Decimal

from reconciler.language import value_formatting
from reconciler.language.shared_limits_and_parsers import MAX_DURATION_MS, UNITS_MS

MAX_SUGGESTION_CHARS = 100  # of a value repeated in a hint
_LOOSE_SIZE_RE = re.compile(r"([0-9]{0,18}\.?[0-9]{1,9})\s*([kmgt])(i?)(?:b|bytes?)?", re.I)
_LOOSE_DURATION_RE = re.compile(
    r"([0-9]{0,9}\.?[0-9]{1,9})\s*"
    r"(ms|msecs?|milliseconds?|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?)?",
    re.I,
)
_SHELL_SYNTAX_RE = re.compile(r"[|&;<>*?`~]|\$[A-Za-z_(]")
_REFERENCE_RE = re.compile(r"\$\{[^{}\"\n]*\}")
_DECIMAL_RE = re.compile(r"-?[0-9]{1,32}(?:\.[0-9]{1,32})?")


def suggest_command(raw: str) -> str:
    """Suggest an argument list for a command string (`raw` is the text between the quotes). The
    string is split as a shell would, or wrapped in `sh -c` if it uses shell syntax.
    """
    if "\\" in raw or "$${" in raw or len(raw) > MAX_SUGGESTION_CHARS or not raw.strip():
        return ""
    references = _REFERENCE_RE.findall(raw)
    masked = _REFERENCE_RE.sub("\ue000", raw)
    argv = ["sh", "-c", masked.strip()]
    if not _SHELL_SYNTAX_RE.search(masked):
        try:
            argv = shlex.split(masked)
        except ValueError:  # unclosed quote
            return ""
    items = ", ".join(f'"{arg}"' for arg in argv)
    for reference in references:
        items = items.replace("\ue000", reference, 1)
    return f"[{items}]"


def suggest_list(raw: str) -> str:
    """Suggest a list for a string of items separated by commas or spaces."""
    if "\\" in raw or len(raw) > MAX_SUGGESTION_CHARS or not raw.strip():
        return ""
    return "[" + ", ".join(f'"{word}"' for word in re.split(r"[,\s]+", raw.strip(" ,"))) + "]"


def suggest_size(raw: str) -> str:
    """Suggest a valid size, such as `"512M"` for `512 mb`."""
    match = _LOOSE_SIZE_RE.fullmatch(raw.strip())
    return f'"{Decimal(match[1]):f}{match[2].upper()}{match[3].lower()}"' if match else ""


def suggest_duration(raw: str) -> str:
    """Suggest a valid duration, such as `"90m"` for `1.5 hours`. The default unit is seconds."""
    match = _LOOSE_DURATION_RE.fullmatch(raw.strip())
    if not match:
        return ""
    unit = (match[2] or "s").lower()
    ms = Decimal(match[1]) * UNITS_MS["ms" if unit.startswith(("ms", "mil")) else unit[0]]
    is_valid = ms == ms.to_integral_value() and 1 <= ms <= MAX_DURATION_MS
    return f'"{value_formatting.format_duration(int(ms))}"' if is_valid else ""


def suggest_cpu_cores(raw: str) -> str:
    """Suggest a number of cores, such as `0.5` for the Kubernetes notation `500m`."""
    match = re.fullmatch(r"([0-9]{1,7})m", raw.strip())
    return value_formatting.format_cores(int(match[1])) if match else suggest_number(raw)


def suggest_port(raw: str) -> str:
    """Suggest the container port of a port mapping, such as `3000` for `127.0.0.1:80:3000/tcp`."""
    match = re.fullmatch(r"(?:[0-9.]+:)*([0-9]{1,5})(?:/(?:tcp|http))?", raw.strip())
    return match[1] if match else suggest_number(raw)


def suggest_without_whitespace(raw: str) -> str:
    """Suggest the string without surrounding whitespace, or return "" if it has none."""
    return f'"{raw.strip()}"' if raw != raw.strip() and "\\" not in raw else ""


_UTC_OFFSET_RE = re.compile(r"(?:[a-z]{3,5})?([+-])([0-9]{1,2})(?::?00)?", re.I)
_TIMEZONE_ABBREVIATIONS = {
    "cest": "Europe/Berlin",
    "mez": "Europe/Berlin",
    "mesz": "Europe/Berlin",
    "bst": "Europe/London",
    "eest": "Europe/Helsinki",
    "msk": "Europe/Moscow",
    "edt": "America/New_York",
    "cst": "America/Chicago",
    "cdt": "America/Chicago",
    "mdt": "America/Denver",
    "pst": "America/Los_Angeles",
    "pdt": "America/Los_Angeles",
    "ist": "Asia/Kolkata",
    "jst": "Asia/Tokyo",
    "kst": "Asia/Seoul",
    "aest": "Australia/Sydney",
    "aedt": "Australia/Sydney",
    "z": "UTC",
}


def suggest_timezone(raw: str, zones: Collection[str]) -> str:
    """Return a hint for an unknown time zone that is a wrongly cased name, a city, an offset or an
    abbreviation.
    """
    normalized = re.sub(r"[\s_-]+", "_", raw.strip().lower())
    exact_matches = sorted(name for name in zones if name.lower() == normalized)
    city_matches = sorted(name for name in zones if name.lower().rpartition("/")[2] == normalized)
    if matches := [*exact_matches, *city_matches]:
        return f'write "{matches[0]}"'
    if normalized in _TIMEZONE_ABBREVIATIONS:
        return f'use a location in that time zone, such as "{_TIMEZONE_ABBREVIATIONS[normalized]}"'
    offset = _UTC_OFFSET_RE.fullmatch(raw.strip())
    if offset and int(offset[2]) <= 12:
        sign = "-" if offset[1] == "+" else "+"  # POSIX inverts the sign
        return (
            'use a location such as "Europe/Berlin", which follows daylight saving time, or '
            f'"Etc/GMT{sign}{int(offset[2])}" for that fixed offset'
        )
    return ""


def suggest_number(raw: str) -> str:
    """Suggest an unquoted decimal number, such as `16` for `0x10`."""
    normalized = raw.strip().replace("_", "")
    if re.fullmatch(r"0(?:x[0-9a-f]{1,32}|o[0-7]{1,32}|b[01]{1,32})", normalized, re.I):
        return str(int(normalized, 0))
    normalized = f"0{normalized}" if normalized.startswith(".") else normalized.rstrip(".")
    return normalized if _DECIMAL_RE.fullmatch(normalized) else ""


def suggest_bool(raw: str) -> str:
    """Suggest `true` or `false` for spellings such as `yes`, `off` or `1`."""
    word = raw.strip().lower()
    return (
        "true"
        if word in {"true", "yes", "on", "1"}
        else ("false" if word in {"false", "no", "off", "0"} else "")
    )
