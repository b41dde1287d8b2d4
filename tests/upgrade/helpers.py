"""Helpers that several test modules share."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


def find_differences(old: Any, current: Any, location: str) -> Iterator[str]:
    """Yield the values of `old` that are missing or different in `current`. Additional keys are
    allowed.
    """
    if isinstance(old, dict) and isinstance(current, dict):
        for key, value in old.items():
            yield from find_differences(value, current.get(key, "nothing"), f"{location}.{key}")
    elif (
        isinstance(old, list | tuple)
        and isinstance(current, list | tuple)
        and len(old) == len(current)
    ):
        for number, (item, other) in enumerate(zip(old, current, strict=True)):
            yield from find_differences(item, other, f"{location}[{number}]")
    elif old != current:
        yield f"{location} was {old!r}, is {current!r}"


RELEASES = {
    "0.1.0": 1,
    "0.2.0": 2,
    "0.3.0": 3,
    "0.4.0": 4,
    "0.5.0": 5,
    "0.6.0": 6,
    "0.7.0": 7,
    "0.8.0": 8,
    "0.9.0": 9,
    "0.10.0": 10,
    "0.11.0": 11,
    "0.12.0": 12,
    "0.13.0": 13,
    "0.14.0": 14,
    "0.15.0": 15,
    "0.16.0": 16,
    "0.17.0": 17,
    "0.18.0": 18,
    "0.19.0": 19,
    "0.20.0": 20,
    "0.21.0": 21,
    "0.22.0": 22,
}
"""The format version of each release."""
