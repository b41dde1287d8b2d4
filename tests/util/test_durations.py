"""Durations are formatted for people in one way, with words or as a single word."""

import pytest

from reconciler.util.durations import format_human_duration


@pytest.mark.parametrize(
    ("duration_s", "words", "compact"),
    [
        (-3, "0 s", "0s"),
        (4.8, "5 s", "5s"),
        (90, "90 s", "90s"),
        (100, "2 min", "2m"),
        (3599, "1 h", "1h"),
        (5400, "1 h 30 min", "1h30m"),
        (14.5 * 3600, "14 h", "14h"),
        (86_399, "1 day", "1d"),
        (9 * 86_400, "9 days", "9d"),
    ],
)
def test_duration_gets_the_units_that_fit(duration_s: float, words: str, compact: str) -> None:
    assert format_human_duration(duration_s) == words
    assert format_human_duration(duration_s, compact=True) == compact


def test_only_a_short_duration_has_a_decimal() -> None:
    assert format_human_duration(4.84, tenths_below_s=10) == "4.8 s"
    assert format_human_duration(16.4, tenths_below_s=10) == "16 s"
