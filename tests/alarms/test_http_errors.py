"""The alarm for HTTP errors, from the edge's counters through the leader's loop to the rules."""

from __future__ import annotations

import random

import pytest

from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.executor.agent.http_error_counts import RecentResponseCounter
from tests.alarms.active_alarms import active_alarms
from tests.alarms.http_error_site import Site

POLLS_PER_MINUTE = 6


async def test_counts_are_current_after_each_poll_without_a_log_entry() -> None:
    site = Site()

    def read_summary() -> str:
        observed = AlarmEvaluationInputs(traffic=site.recorder.traffic)
        return active_alarms(site.cluster, observed)["errors:web"].summary

    await site.serve(good=30)
    await site.serve(good=27, bad=3, polls=2 * POLLS_PER_MINUTE)
    writes = len(site.writes)
    for polls in range(13, 16):
        await site.serve(good=27, bad=3)
        assert f": {3 * polls} of {30 * polls} (10%) failed, " in read_summary()
    assert len(site.writes) == writes
    await site.serve(bad=30, polls=POLLS_PER_MINUTE)
    assert "180 of 180 (100%) failed in the last minute" in read_summary()
    site.change_leader()
    assert read_summary() == site.alarm.summary
    await site.serve(bad=30, polls=POLLS_PER_MINUTE + 1)
    assert "180 of 180 (100%) failed in the last 1 min" in read_summary()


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
