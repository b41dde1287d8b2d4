"""The shared schedule of periodic loops."""

import asyncio

import pytest

from reconciler.util.aligned_timers import shorten_to_any_tick, shorten_to_tick, time_to_next_tick_s


@pytest.mark.parametrize(
    ("now", "interval_s", "wakes_at"),
    [(100.2, 1.0, 101.0), (100.9, 1.0, 101.0), (101.3, 2.0, 102.0), (101.9999999, 2.0, 104.0)],
)
async def test_loops_wake_once_at_each_multiple_of_their_interval(
    monkeypatch: pytest.MonkeyPatch, now: float, interval_s: float, wakes_at: float
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
        delay_s = time_to_next_tick_s(interval_s)
    assert now + delay_s == pytest.approx(wakes_at)


@pytest.mark.parametrize(("delay_s", "expected_s"), [(10.0, 9.5), (15.0, 15.0), (2.0, 2.0)])
async def test_delay_is_shortened_only_if_the_period_stays_the_same(
    monkeypatch: pytest.MonkeyPatch, delay_s: float, expected_s: float
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: 100.5)
        shortened_s = shorten_to_tick(delay_s)
    assert shortened_s == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("delay_s", "expected_s"), [(10.0, 9.4), (15.0, 14.9), (1.0, 0.9), (1.1, 1.1), (0.5, 0.5)]
)
async def test_delay_is_aligned_to_the_longest_tick_that_divides_it(
    monkeypatch: pytest.MonkeyPatch, delay_s: float, expected_s: float
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: 100.6)
        shortened_s = shorten_to_any_tick(delay_s)
    assert shortened_s == pytest.approx(expected_s)
