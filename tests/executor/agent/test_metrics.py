"""A node's request and resource metrics, and their time series over one day."""

from __future__ import annotations

from pathlib import Path

from reconciler.executor.agent.metrics import (
    STEP_DURATION_S,
    STEPS_PER_DAY,
    MetricsRequest,
    estimate_p90_latency_ms,
)
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from tests.executor.agent.helpers import MetricsNode


async def test_requests_and_usage_are_kept_in_steps_for_one_day(tmp_path: Path) -> None:
    node = MetricsNode(tmp_path)
    await node.collector.sample_container_usage()
    for status in (200, 200, 503):
        node.collector.record_request(AccessLogEntry("app.example.com:443", status, 40, "web/http"))
    node.collector.record_request(AccessLogEntry("evil.example.net", 404, 1, ""))
    node.clock.advance(STEP_DURATION_S)
    node.cpu_ns += STEP_DURATION_S * 500_000_000
    node.collector.record_request(AccessLogEntry("APP.example.com", 200, 900, "web/http"))
    metrics = await node.collector.collect(MetricsRequest(curves=True))
    by_host = {series.name: series.rows for series in metrics.hosts}
    assert [row[-2:] for row in by_host["app.example.com"]] == [(3, 1), (1, 0), (48, 950)]
    assert by_host[""][0][-2:] == (1, 0), "a host of nobody's is counted with the others"
    (used,) = metrics.used
    assert (used.service, used.cpu_milli, used.memory_bytes) == ("web", 500, 64 << 20)
    assert metrics.services[0].rows[0][-1] == 500
    assert (
        metrics.from_s
        == node.clock.wall_ms() // 1000 // STEP_DURATION_S * STEP_DURATION_S
        - (STEPS_PER_DAY - 1) * STEP_DURATION_S
    )
    node.clock.advance(STEP_DURATION_S * STEPS_PER_DAY)
    assert (await node.collector.collect(MetricsRequest(curves=True))).hosts == (), (
        "a day later it is over"
    )


def test_p90_is_estimated_from_histogram() -> None:
    assert estimate_p90_latency_ms([0] * 12) == 0
    assert estimate_p90_latency_ms([90, 10, *[0] * 10]) == 5
    assert 500 < estimate_p90_latency_ms([80, 0, 0, 0, 0, 0, 0, 20, *[0] * 4]) <= 1000


async def test_recent_series_separate_events_that_are_a_minute_apart(tmp_path: Path) -> None:
    node = MetricsNode(tmp_path)
    for status in (200, 500, 500, 200, 200, 200):
        node.clock.advance(15)
        node.collector.record_request(AccessLogEntry("app.example.com", status, 40, "web/http"))
    metrics = await node.collector.collect(MetricsRequest(curves=True, recent=True))
    assert metrics.step_s == 15
    assert [row[-6:] for row in metrics.hosts[0].rows[:2]] == [(1,) * 6, (0, 1, 1, 0, 0, 0)]
