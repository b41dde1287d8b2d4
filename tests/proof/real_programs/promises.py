"""Judge one program in one event. Only the verdict on a stop comes from mill."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from tests.proof.real_programs.programs import Program
from tests.proof.real_programs.records import Record
from tests.proof.real_programs.visitors import Visit

SIGNAL_DELAY_S = 6
"""The time that a busy machine gets from a switch or a drain until the program has its signal."""


class Stop(NamedTuple):
    service: str
    alloc: str
    log: str
    verdict: str


@dataclass
class Cell:
    """Everything that was observed of one program during one event."""

    program: Program
    started_s: float
    final_version: str = ""
    visits: list[Visit] = field(default_factory=list)
    records: list[Record] = field(default_factory=list)
    stops: list[Stop] = field(default_factory=list)
    broken_version: str = ""
    """The version that the test made respond with 500."""
    crashed_alloc: str = ""
    shut_down_allocs: frozenset[str] = frozenset()
    """The containers that stopped with the only node, so that no leader recorded a verdict."""
    outage_s: tuple[float, float] = (0, 0)
    """From the loss of the only web container, or the only node, until the app responds again."""
    rollback_s: float = 0
    """The time from the fault until the old version responds."""


def check_requests(cell: Cell) -> Iterator[str]:
    """Check that no request fails or is cut, apart from a broken version's own errors."""
    if not any(visit.kind == "slow" and visit.version for visit in cell.visits):
        yield "no slow request was served"
    for visit in cell.visits:
        is_own_error = visit.error.startswith(f"500 '{cell.broken_version} ")
        met_outage = cell.outage_s[0] < visit.ended_s and visit.started_s < cell.outage_s[1]
        if visit.error and not is_own_error and not met_outage:
            yield (
                f"{visit.kind} request to node-{visit.node} from "
                f"{visit.started_s - cell.started_s:.1f} s to "
                f"{visit.ended_s - cell.started_s:.1f} s: {visit.error}"
            )


def check_jobs(cell: Cell) -> Iterator[str]:
    """Check that each accepted job starts once and ends once, unless its container crashed."""
    jobs = [visit.job for visit in cell.visits if visit.job and not visit.error]
    if not jobs:
        yield "no job was accepted"
    for job in jobs:
        steps = [(record.kind, record.alloc) for record in cell.records if record.job == job]
        has_crashed = ("start", cell.crashed_alloc) in steps
        if [kind for kind, _ in steps] != ["start", "end"] and not has_crashed:
            yield f"job {job}: {', '.join(map(' in '.join, steps)) or 'lost'}"


def check_versions(cell: Cell) -> Iterator[str]:
    """Check that a version takes no job if it never serves, or once it has drained."""
    switched_s: dict[str, float] = {}
    serving = ""
    for visit in cell.visits:
        if visit.kind == "quick" and visit.version:
            switched_s[serving] = switched_s[visit.version] = visit.ended_s
            serving = visit.version
    if serving != cell.final_version:
        yield f"{serving} serves instead of {cell.final_version}"
    web_allocs = {visit.alloc for visit in cell.visits}
    late_jobs: Counter[str] = Counter()
    for record in cell.records:
        if record.kind != "start" or record.version == cell.final_version:
            continue
        drain_s = cell.program.web_stop_timeout_s if record.alloc in web_allocs else 0
        if record.version not in switched_s:
            late_jobs[f"{record.alloc}, although {record.version} never served"] += 1
        elif record.time_s > switched_s[record.version] + drain_s + SIGNAL_DELAY_S:
            late_jobs[f"{record.alloc} after {record.version} had drained"] += 1
    for description, count in late_jobs.items():
        yield f"{count} jobs started in {description}"


def check_schedules(cell: Cell) -> Iterator[str]:
    """Check that no scheduler fires a tick after its successor has fired one."""
    allocs = [record.alloc for record in cell.records if record.kind == "tick"]
    if cell.program.has_scheduler and not allocs:
        yield "no tick was fired"
    turns = Counter(alloc for alloc, _ in groupby(allocs))
    for alloc, count in turns.items():
        if count > 1:
            yield f"{alloc} fired {count - 1} ticks beside another scheduler"


def check_stops(cell: Cell) -> Iterator[str]:
    """Check that each stopped program logs a clean shutdown, and that mill's verdict agrees."""
    for stop in cell.stops:
        if stop.alloc == cell.crashed_alloc:
            continue
        if cell.program.clean_exit_lines[stop.service] not in stop.log:
            _, line, rest = stop.log.partition(cell.program.signal_line)
            excerpt = line + rest[:500] if line else stop.log[-200:]
            yield f"{stop.alloc} did not shut down (verdict: {stop.verdict}): {excerpt!r}"
        elif stop.verdict != "exit" and stop.alloc not in cell.shut_down_allocs:
            yield f"{stop.alloc} shut down cleanly, but the verdict is {stop.verdict}"


PROMISES = {
    "requests": check_requests,
    "jobs": check_jobs,
    "versions": check_versions,
    "schedules": check_schedules,
    "stops": check_stops,
}


def find_violations(cell: Cell) -> dict[str, list[str]]:
    """Return the violations of each promise that has any."""
    return {name: found for name, check in PROMISES.items() if (found := list(check(cell)))}
