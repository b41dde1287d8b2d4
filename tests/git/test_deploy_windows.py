"""Deploy windows follow the wall clock of their time zone."""

from __future__ import annotations

import random
from datetime import datetime, timedelta

import pytest

from reconciler.git.sources.deploy_windows import is_window_open, next_opening_ms, remaining_open_ms
from reconciler.plan.tasks import next_due_time_ms
from tests.git.helpers import BERLIN, OFFICE_HOURS, at


@pytest.mark.parametrize(
    ("window", "now", "is_open"),
    [
        (OFFICE_HOURS, "2027-03-25T07:59:59", False),
        (OFFICE_HOURS, "2027-03-25T08:00:00", True),
        (OFFICE_HOURS, "2027-03-25T14:59:59", True),
        (OFFICE_HOURS, "2027-03-25T15:00:00", False),
        (OFFICE_HOURS, "2027-03-26T10:00:00", False),  # Friday
        (OFFICE_HOURS, "2027-03-29T07:00:00", True),  # summer time has started
        (OFFICE_HOURS, "2027-03-29T14:00:00", False),
        ("* 2 * * *", "2027-03-28T01:30:00", False),  # 02:30 does not exist
        ("* 2 * * *", "2027-10-31T00:30:00", True),  # 02:30 occurs twice
        ("* 2 * * *", "2027-10-31T01:30:00", True),
        ("* 2 * * *", "2027-10-31T02:00:00", False),
    ],
)
def test_window_matches_local_minutes(window: str, now: str, is_open: bool) -> None:
    assert is_window_open(window, BERLIN, at(now)) is is_open


@pytest.mark.parametrize(
    ("window", "now", "opening"),
    [
        (OFFICE_HOURS, "2027-03-26T10:00", "2027-03-29T07:00"),
        ("* 2 * * *", "2027-03-27T23:00", "2027-03-29T00:00"),
        ("0-9 2 * * *", "2027-10-30T23:00", "2027-10-31T00:00"),
        ("0-9 2 * * *", "2027-10-31T00:30", "2027-10-31T01:00"),
        ("0-9 2 * * *", "2027-10-31T01:30", "2027-11-01T01:00"),
    ],
)
def test_next_opening_accounts_for_clock_changes(window: str, now: str, opening: str) -> None:
    assert next_opening_ms(window, BERLIN, at(now)) == at(opening)


def test_remaining_time_ends_when_the_window_closes() -> None:
    assert remaining_open_ms(OFFICE_HOURS, BERLIN, at("2027-03-25T14:58:30"), 300_000) == 90_000
    assert remaining_open_ms(OFFICE_HOURS, BERLIN, at("2027-03-25T10:00:30"), 300_000) == 300_000


@pytest.mark.parametrize(
    ("window", "days"),
    [
        ("* * 20-31 * 1-4", [20, 21, 22, 23, 27, 28, 29, 30]),
        ("* * 1-7 * fri-mon", [3, 4, 5, 6]),
        ("* * */10 * *", [1, 11, 21, 31]),
        ("* * 1-14 * 5/2", [3, 5, 10, 12]),
        ("* * 1-7 * 6-7", [4, 5]),
        ("* * 1 jan-dec/2 *", []),
        ("* * 1 nov-12 *", [1]),
        ("* * 1-7 * mon; * * 24 dec *", [6, 24]),
    ],
)
def test_day_must_match_every_field_of_one_expression(window: str, days: list[int]) -> None:
    assert days == [
        day for day in range(1, 32) if is_window_open(window, "UTC", at(f"2027-12-{day:02}T12:00"))
    ]


def test_task_schedule_has_the_same_months_but_matches_either_day_field() -> None:
    for schedule, due in (
        ("0 0 1 jan-dec/2 *", "2027-05-01"),
        ("0 0 1 feb-6 *", "2027-04-01"),
        ("0 0 20 * fri", "2027-03-05"),
    ):
        assert next_due_time_ms(schedule, "UTC", at("2027-03-02T00:00")) == at(f"{due}T00:00")


def test_rare_and_impossible_dates_are_found() -> None:
    now_ms = at("2027-01-01T00:00")
    assert next_opening_ms("* * 29 2 mon", "UTC", now_ms) == at("2044-02-29T00:00")
    assert next_opening_ms("* * 30 2 mon", "UTC", now_ms) == 0


def test_next_opening_is_the_first_open_minute() -> None:
    rng = random.Random(1)
    for _ in range(20):
        zone = rng.choice((BERLIN, "Australia/Lord_Howe", "America/Santiago", "Asia/Kathmandu"))
        window = "; ".join(f"{rng.randrange(60)} {rng.randrange(4)},23 * * *" for _ in range(2))
        change = datetime.fromisoformat(rng.choice(("2027-03-28", "2027-04-04", "2027-10-31")))
        now_ms = at((change + timedelta(minutes=rng.randrange(-700, 300))).isoformat())
        minutes = range(now_ms + 60_000, now_ms + 2 * 86_400_000, 60_000)
        first_ms = next(at_ms for at_ms in minutes if is_window_open(window, zone, at_ms))
        assert next_opening_ms(window, zone, now_ms) == first_ms, (window, zone, now_ms)
