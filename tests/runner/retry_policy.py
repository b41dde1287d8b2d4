"""Decide whether a failed test may be retried.

A retry runs the test without the load that exposes a race, so it can hide a real fault. Only a
failure that says nothing about the product's safety is retried: a timeout or a setup error.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

STORED_DATA_MARKER = "stored_data"
"""The marker of tests that guard users' stored data."""
CONSENSUS_DIRECTORIES = ("tests/raft/", "tests/proof/", "tests/sim/")
"""Their tests wait for acknowledged writes to appear, so a lost write can look like a timeout."""


def explain_refused_retry(item: pytest.Item, call: pytest.CallInfo[None]) -> str:
    """Return why this failure must fail the run, or "" if the test may be retried."""
    if item.get_closest_marker(STORED_DATA_MARKER):
        return "guards stored data"
    if call.excinfo is None:
        return "was expected to fail"
    error = call.excinfo.value
    if any(_is_failed_check(related) for related in _walk_errors(error, set())):
        return "a check failed"
    if call.when == "setup":
        return ""
    if item.nodeid.startswith(CONSENSUS_DIRECTORIES):
        return "guards consensus"
    return "" if _is_timeout(error) else "neither a timeout nor a setup error"


def _walk_errors(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    """Yield an error, its causes and the members of its groups.

    A cleanup that times out after a failed assertion replaces that assertion's error.
    """
    if error is None or id(error) in seen:
        return
    seen.add(id(error))
    yield error
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for related in (error.__cause__, error.__context__, *members):
        yield from _walk_errors(related, seen)


def _is_failed_check(error: BaseException) -> bool:
    return isinstance(error, AssertionError | pytest.fail.Exception) and not _is_timeout(error)


def _is_timeout(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_timeout, error.exceptions))
    if isinstance(error, pytest.fail.Exception):
        return str(error).endswith("from pytest-timeout.")
    # Clients such as httpx have their own base class. Importing them would slow down every lane.
    return isinstance(error, TimeoutError | subprocess.TimeoutExpired) or any(
        base.__name__ == "TimeoutException" for base in type(error).__mro__
    )
