"""A pytest plugin that records the outcomes of conditions in each test, or selects tests."""

import json
import os
from pathlib import Path

TRACE_ENV, SELECTION_ENV = "MILL_MUTATION_TRACE", "MILL_MUTATION_SELECTION"
BUDGET_S = 30.0
"""The processor time for each of a mutant's two selections. Further tests are left out."""
_outcomes = set()
_reports = []


def record(site, value):
    _outcomes.add((site, bool(value)))
    return value


def pytest_collection_modifyitems(items):
    if path := os.environ.get(SELECTION_ENV):
        by_id = {item.nodeid: item for item in items}
        items[:] = [by_id[test] for test in json.loads(Path(path).read_text()) if test in by_id]


def pytest_runtest_logfinish():
    if SELECTION_ENV in os.environ and sum(os.times()[:4]) > BUDGET_S:
        os._exit(0)


def pytest_runtest_logreport(report):
    _reports.append(report)
    is_verdict = report.failed and SELECTION_ENV in os.environ
    if is_verdict or report.when == "teardown":
        row = {
            "test": report.nodeid,
            "failed": any(phase.failed for phase in _reports),
            "duration_s": sum(phase.duration for phase in _reports),
            "outcomes": [f"{site}={value}" for site, value in list(_outcomes)],
        }
        with Path(os.environ[TRACE_ENV]).open("a") as trace:
            trace.write(json.dumps(row) + "\n")
        if is_verdict:
            os._exit(1)  # A mutant's threads may never end. The sandbox cleans up.
        _outcomes.clear()
        _reports.clear()
