"""The alarm for HTTP errors, from the edge's counters through the leader's loop to the rules."""

from __future__ import annotations

import random

import pytest

from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.executor.agent.http_error_counts import RecentResponseCounter
from tests.alarms.http_error_site import Site

POLLS_PER_MINUTE = 6


async def test_numbers_are_updated_once_the_errors_have_doubled() -> None:
    site = Site()
    await site.serve(good=3, bad=27, polls=3)
    assert "81 of 90" in site.alarm.summary
    await site.serve(good=0, bad=30, polls=2 * POLLS_PER_MINUTE)
    assert "81 of 90" not in site.alarm.summary


async def test_errors_without_watch_errors_raise_alarm_with_last_change() -> None:
    site = Site()
    await site.serve(good=45, polls=20)
    await site.serve(good=30, bad=15, polls=3)
    alarm = site.alarm
    assert alarm is not None
    assert alarm.summary == "web is failing requests: 45 of 135 (33%) failed, mostly /pay"
    assert (alarm.severity, alarm.impact) == ("now", "clients of shop.example.com")
    assert "web" in find_last_change_before_each_alarm(site.state, [alarm])[alarm.id].services
    await site.serve(good=45, polls=POLLS_PER_MINUTE + 1)
    assert site.alarm is None
    await site.serve(good=10, bad=1)
    assert site.alarm is None


async def test_short_burst_and_rate_below_watch_errors_raise_no_alarm() -> None:
    site = Site(watch_ms=60_000, watch_errors=40)
    await site.serve(bad=100, polls=2)
    await site.serve(good=30, bad=15, polls=30)
    assert site.writes == []


async def test_alarm_outlasts_silence_leader_change_and_node_restart() -> None:
    site = Site()
    await site.serve(good=2, bad=4, polls=3)
    alarm = site.alarm
    site.change_leader()
    site.edge = RecentResponseCounter()
    await site.serve(polls=120 * POLLS_PER_MINUTE)
    assert alarm is not None
    assert site.alarm == alarm
    await site.serve(good=10, polls=POLLS_PER_MINUTE + 1)
    assert site.writes == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize(("requests", "error_rate"), [(0.2, 0.33), (0.1, 1.0), (20, 0.08)])
async def test_steady_fault_raises_one_alarm_that_stays(requests: float, error_rate: float) -> None:
    site, rng = Site(), random.Random(1)
    for _ in range(90 * POLLS_PER_MINUTE):
        count = int(requests) or rng.random() < requests
        bad = sum(rng.random() < error_rate for _ in range(count))
        await site.serve(good=count - bad, bad=bad)
    assert set(site.writes) == {True}
    assert len(site.writes) < 10


@pytest.mark.parametrize("is_fixed", [True, False])
async def test_new_version_ends_the_alarm_only_if_it_serves(is_fixed: bool) -> None:
    site = Site()
    await site.serve(bad=20, polls=3)
    alarm = site.alarm
    site.deploy(image="web:2")
    await site.serve(good=20 * is_fixed, bad=20 * (not is_fixed))
    assert alarm is not None
    assert site.alarm == (None if is_fixed else alarm)


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_hangs_on_a_quick_path_raise_an_alarm_until_it_responds(is_replaced: bool) -> None:
    site = Site()
    await site.serve(good=10)
    if is_replaced:
        site.deploy(image="web:2")
    await site.stall("/pay", 5, polls=3)
    assert site.alarm.summary.endswith("15 of 15 (100%) hung or failed, mostly /pay")
    await site.stall("/pay", 5, polls=90 * POLLS_PER_MINUTE)
    assert site.alarm is not None
    await site.serve(good=10, polls=POLLS_PER_MINUTE + 1)
    assert site.alarm is None


async def test_hangs_on_all_paths_raise_an_alarm_even_if_none_is_known() -> None:
    site = Site()
    await site.stall("/blog/{}", 6, polls=3)
    assert site.alarm is not None


async def test_abandoned_long_polls_raise_no_alarm() -> None:
    site = Site()
    await site.serve(good=20)
    await site.stall("/events", 10, polls=30)
    await site.stall("/pay", 25, status=200)  # this path has become a long poll
    for _ in range(30):
        await site.stall("/pay", 10)
        await site.serve(good=15)
    assert site.writes == []
