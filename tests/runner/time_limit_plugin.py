"""A pytest plugin that skips the optional tests of `make quick` after its deadline."""

from __future__ import annotations

import os
from time import monotonic

import pytest

DEADLINE_ENV = "MILL_TEST_DEADLINE"
"""A time of the monotonic clock, which all processes share."""
OPTIONAL_FILES_ENV = "MILL_TEST_OPTIONAL_FILES"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    is_optional = item.nodeid.partition("::")[0] in os.environ[OPTIONAL_FILES_ENV].split(os.pathsep)
    if is_optional and monotonic() > float(os.environ[DEADLINE_ENV]):
        pytest.skip("no time left; run the file with .venv/bin/pytest")
