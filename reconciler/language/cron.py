"""Validate the cron expressions and time zones of tasks and backups."""

from __future__ import annotations

import re
from functools import cache

from reconciler.language import error_suggestions
from reconciler.language.source_text_and_errors import quote_for_message
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import SyntaxValue
from reconciler.language.value_parsers import InvalidValueError, read_string

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
# crontab(5): minute, hour, day of month, month, day of week (0 and 7 are Sunday).
_CRON_FIELDS = (
    ("minute", 0, 59, ()),
    ("hour", 0, 23, ()),
    ("day of the month", 1, 31, ()),
    ("month", 1, 12, _MONTHS),
    ("day of the week", 0, 7, _WEEKDAYS),
)
_CRON_MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_MAX_DAYS_IN_MONTH = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_CRON_TERM_RE = re.compile(r"(\*|[a-z0-9]{1,3}(?:-[a-z0-9]{1,3})?)(?:/([0-9]{1,3}))?")
_TIMEZONE_RE = re.compile(r"[A-Za-z][A-Za-z0-9_+-]{0,31}(/[A-Za-z0-9_+-]{1,31}){0,2}")
_CRON_HINT = 'write MINUTE HOUR DAY MONTH WEEKDAY, such as "0 3 * * *" for every day at 03:00'


def read_schedule(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a cron expression and normalize it: lower case, single spaces, macros such as `@daily`
    expanded.
    """
    return normalize_schedule(read_string(cursor, value), value.start)


def normalize_schedule(raw: str, offset: int = 0) -> str:
    """Validate and normalize a cron expression. Raises InvalidValueError, located at `offset`."""
    normalized = raw.strip().lower()
    if normalized.startswith("@") and normalized not in _CRON_MACROS:
        raise InvalidValueError(
            offset,
            f"uses an unknown cron macro: {quote_for_message(raw)}",
            f'use one of {", ".join(_CRON_MACROS)}; to run with each deploy, write run = "after"',
        )
    if normalized.startswith(("cron_tz=", "tz=")):
        raise InvalidValueError(
            offset,
            f"begins with a time zone: {quote_for_message(raw)}",
            'remove it, and set the attribute instead, such as timezone = "Europe/Rome"',
        )
    fields = _CRON_MACROS.get(normalized, normalized).split()
    if len(fields) == len(_CRON_FIELDS) + 1 and len(raw) <= 200:
        raise InvalidValueError(
            offset,
            f"has six fields instead of five: {quote_for_message(raw)}",
            "remove the first field: seconds are not supported",
        )
    if len(raw) > 200 or len(fields) != len(_CRON_FIELDS):
        raise InvalidValueError(
            offset,
            f"must be a cron expression with five fields, not {quote_for_message(raw)}",
            _CRON_HINT,
        )
    for field, (name, low, high, names) in zip(fields, _CRON_FIELDS, strict=True):
        for term in field.split(","):
            if not _is_valid_cron_term(term, low, high, names):
                raise InvalidValueError(
                    offset,
                    f"has an invalid {name}: {quote_for_message(term)}",
                    f"use {low} to {high}, `*`, a range such as {low}-{low + 3}, or a step "
                    "such as */5",
                )
    if fields[4] == "*" and not has_possible_date(*expand_schedule(" ".join(fields))[2:4]):
        raise InvalidValueError(
            offset,
            f"never runs, because the date does not exist: {quote_for_message(raw)}",
            'instead of the last day of each month, use the first: "0 0 1 * *"',
        )
    return " ".join(fields)


def expand_schedule(schedule: str, last_weekday: int = 6) -> list[frozenset[int]]:
    """Return the values that each field of a normalized cron expression matches. Sunday is 0.

    A step such as `mon/2` ends on `last_weekday`: Saturday in a schedule, Sunday (7) in a window.
    """
    fields: list[frozenset[int]] = []
    for field, (_, low, high, names) in zip(schedule.split(), _CRON_FIELDS, strict=True):
        values: set[int] = set()
        open_end = last_weekday if names == _WEEKDAYS else high
        for term in field.split(","):
            span, _, step = term.partition("/")
            ends = [
                names.index(end) + low if end in names else int(end)
                for end in (f"{low}-{high}" if span == "*" else span).split("-")
            ]
            last = open_end if step and len(ends) == 1 else ends[-1]
            if last < ends[0]:  # only weekdays may wrap: fri-sun
                last += len(_WEEKDAYS)
            values.update(range(ends[0], last + 1, int(step or 1)))
        fields.append(frozenset({day % 7 for day in values} if names == _WEEKDAYS else values))
    return fields


def has_possible_date(days: frozenset[int], months: frozenset[int]) -> bool:
    """Return True if one of the days exists in one of the months, unlike 30 February."""
    return any(min(days) <= _MAX_DAYS_IN_MONTH[month - 1] for month in months)


def read_timezone(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read an IANA time zone name. If the host has no time zone database, accept any well-formed
    name.
    """
    raw = read_string(cursor, value)
    check_timezone(raw, value.start, cursor)
    return raw


def check_timezone(raw: str, offset: int = 0, cursor: ManifestReadCursor | None = None) -> None:
    """Raise InvalidValueError, located at `offset`, unless `raw` names a time zone."""
    zones = _available_timezones()
    if raw in zones or (not zones and _TIMEZONE_RE.fullmatch(raw)):
        return
    raise InvalidValueError(
        offset,
        f'must be a time zone such as "UTC" or "Europe/Berlin", not {quote_for_message(raw)}',
        error_suggestions.suggest_timezone(raw, zones)
        or (cursor.symbols.suggest_similar_name(raw, zones) if cursor else ""),
    )


@cache
def _available_timezones() -> frozenset[str]:
    """Return the zones that `load_time_zone` finds on every node."""
    from importlib import resources  # imported lazily: few manifests set a time zone
    from zoneinfo import available_timezones

    try:
        return frozenset(resources.files("tzdata").joinpath("zones").read_text().split())
    except ModuleNotFoundError:
        return frozenset(available_timezones() - {"localtime"})


def _is_valid_cron_term(term: str, low: int, high: int, names: tuple[str, ...]) -> bool:
    match = _CRON_TERM_RE.fullmatch(term)
    if not match or (match[2] and not 1 <= int(match[2]) <= high):
        return False
    if match[1] == "*":
        return True
    ends = [
        names.index(end) + low if end in names else int(end) if end.isdigit() else -1
        for end in match[1].split("-")
    ]
    if names == _WEEKDAYS and ends[-1] < ends[0]:
        return ends[-1] >= 0 and ends[0] <= high  # weekday ranges may wrap: fri-sun
    return low <= ends[0] <= ends[-1] <= high
