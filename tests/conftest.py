"""Setup shared by all tests: capturable logs without colours, and deterministic Hypothesis
examples.
"""

from __future__ import annotations

import gc
import logging
import signal
import tracemalloc  # noqa: F401
from collections.abc import Generator, Iterator
from pathlib import Path

import hypothesis
import pytest
import structlog

from tests.support.conda_programs import require_program
from tests.support.fake_forge import FakeForge, running_forge
from tests.support.requirements import find_skip_reason, skip_if_program_is_missing
from tests.support.shared_clusters import run_shared_cluster_tests_last

# Import tracemalloc early. Otherwise pytest imports it when the first finalizer warns, and a
# second finalizer that runs during that import fails whichever test is running.

# Use the same examples in every run and no deadline, so that failures are reproducible and never
# caused by a slow machine.
hypothesis.settings.register_profile("mill", derandomize=True, deadline=None)
hypothesis.settings.load_profile("mill")

# A shell makes background jobs ignore SIGINT, and every program that a test starts would inherit
# that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

structlog.configure(
    processors=[
        structlog.processors.add_log_level,
        structlog.dev.ConsoleRenderer(
            colors=False, exception_formatter=structlog.dev.plain_traceback
        ),
    ],  # other formatters take 60 ms
    wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
    cache_logger_on_first_use=False,
)


# The default of 700 spends a twentieth of the suite's time in the garbage collector.
gc.set_threshold(100_000)


def pytest_collection_finish() -> None:
    """Exempt the imported modules and collected tests from garbage collection."""
    gc.freeze()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    run_shared_cluster_tests_last(items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    """Skip a test that this machine cannot run, before its own conditions and fixtures."""
    if reason := find_skip_reason(item):
        item.add_marker(pytest.mark.skipif(True, reason=reason), append=False)
    with skip_if_program_is_missing():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    with skip_if_program_is_missing():
        return (yield)


@pytest.fixture(scope="session")
def sops() -> Path:
    """Skip a test that needs sops before it changes a shared cluster."""
    return require_program("sops")


@pytest.fixture
def forge() -> Iterator[FakeForge]:
    """Yield a fake forge that accepts commit statuses."""
    with running_forge() as server:
        yield server
