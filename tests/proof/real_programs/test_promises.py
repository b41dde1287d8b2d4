"""The table's checks reject each kind of violation, and a cell that observed nothing."""

from __future__ import annotations

import pytest

from tests.proof.real_programs.programs import PROGRAMS
from tests.proof.real_programs.promises import Cell, Stop, find_violations
from tests.proof.real_programs.records import Record
from tests.proof.real_programs.visitors import Visit


def make_good_release() -> Cell:
    visits = [
        Visit("slow", 0, 16, version="v1", alloc="web-1"),
        Visit("quick", 1, 2, job="a", version="v1", alloc="web-1"),
        Visit("quick", 3, 4, version="v2", alloc="web-2"),
    ]
    records = [
        Record("tick", "", "v1", "beat-1", 1),
        Record("start", "a", "v1", "worker-1", 2),
        Record("tick", "", "v2", "beat-2", 3),
        Record("end", "a", "v1", "worker-1", 5),
    ]
    return Cell(PROGRAMS["django"], 0, "v2", visits, records)


@pytest.mark.parametrize(
    ("promise", "observation"),
    [
        ("requests", Visit("slow", 1, 12, error="503")),
        ("jobs", Visit("quick", 5, 6, job="lost", version="v2")),
        ("jobs", Record("start", "a", "v2", "worker-2", 6)),
        ("versions", Record("start", "b", "v3", "worker-3", 3)),
        ("versions", Record("start", "b", "v1", "worker-1", 15)),
        ("versions", Record("start", "b", "v1", "web-1", 25)),
        ("schedules", Record("tick", "", "v1", "beat-1", 3)),
        ("stops", Stop("django-worker", "worker-1", "Warm shutdown", "exit")),
        ("stops", Stop("django-worker", "worker-1", "shutdown complete", "signal")),
    ],
)
def test_one_bad_observation_breaks_only_its_promise(
    promise: str, observation: Visit | Record | Stop
) -> None:
    cell = make_good_release()
    assert find_violations(cell) == {}
    lists = {Visit: cell.visits, Record: cell.records, Stop: cell.stops}
    lists[type(observation)].append(observation)
    assert list(find_violations(cell)) == [promise]


def test_cell_without_requests_jobs_or_ticks_fails() -> None:
    cell = Cell(PROGRAMS["django"], 0, "v1")
    assert list(find_violations(cell)) == ["requests", "jobs", "versions", "schedules"]
