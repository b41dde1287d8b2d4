"""Name patterns, limits and value parsers shared by manifests, the API and the CLI."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from typing import NamedTuple

NAME_RE = re.compile(r"(?=.{1,40}\Z)[a-z](?:[a-z0-9]|-[a-z0-9])*")
"""The name of a service, task, volume or source. It is a DNS label, because names are used as
addresses.
"""

SECRET_NAME_RE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")

RESERVED_ENV_VARS = frozenset({"MILL_SERVICE", "MILL_ALLOC", "MILL_NODE"})
"""Environment variables that mill sets in every container."""

MAX_REPLICAS = 1_000

_SYSTEM_DIRS = ("/proc", "/sys", "/dev")


def unmounted_image_volumes(declared: Iterable[str], mounted: Iterable[str]) -> list[str]:
    """Return the `VOLUME` directories declared by an image that none of the container's mounts
    covers.

    A directory is covered if it is at or below a path in `mounted`. The result is sorted.
    """
    covering_dirs = (*_SYSTEM_DIRS, *mounted)
    directories = {posixpath.normpath(f"/{path.strip()}").replace("//", "/") for path in declared}
    return [
        path
        for path in sorted(directories - {"/"})
        if not any(_is_within(path, parent) for parent in covering_dirs)
    ]


def _is_within(path: str, directory: str) -> bool:
    directory = directory.rstrip("/")
    return path == directory or path.startswith(f"{directory}/")


MAX_DURATION_MS = 30 * 86_400_000

UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}

_DURATION_PART_RE = re.compile(r"([0-9]{1,12})(ms|s|m|h|d)")
_DURATION_RE = re.compile(r"(?:[0-9]{1,12}(?:ms|s|m|h|d))+")


def parse_duration_ms(text: str) -> int | None:
    """Parse `500ms`, `5m` or `1h30m` into milliseconds, without a range check. Return None if
    invalid.
    """
    if len(text) > 64 or not _DURATION_RE.fullmatch(text):
        return None
    return sum(int(number) * UNITS_MS[unit] for number, unit in _DURATION_PART_RE.findall(text))


class RequestRate(NamedTuple):
    """A rate limit: at most `requests` requests in `per_ms` milliseconds, which may arrive as a
    burst.
    """

    requests: int
    per_ms: int


_RATE_RE = re.compile(r"([1-9][0-9]{0,6})/([0-9]*[smhd])")
_MAX_RATE = RequestRate(1_000_000, 86_400_000)


def parse_request_rate(text: str) -> RequestRate | None:
    """Parse a rate such as `10/s`, `100/10s` or `300/m`. Return None if invalid."""
    match = _RATE_RE.fullmatch(text)
    if not match:
        return None
    per_ms = parse_duration_ms(match[2] if len(match[2]) > 1 else f"1{match[2]}")
    in_range = int(match[1]) <= _MAX_RATE.requests and 0 < (per_ms or 0) <= _MAX_RATE.per_ms
    return RequestRate(int(match[1]), per_ms) if per_ms and in_range else None
