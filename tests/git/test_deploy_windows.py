"""Deploy windows follow the wall clock of their time zone."""

from __future__ import annotations

from datetime import datetime

import pytest

from reconciler.git.deploy_windows import is_window_open, next_opening_ms, remaining_open_ms

BERLIN = "Europe/Berlin"
OFFICE_HOURS = "* 9-15 * * 1-4"


def at(text: str) -> int:
    return round(datetime.fromisoformat(f"{text}+00:00").timestamp() * 1000)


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
