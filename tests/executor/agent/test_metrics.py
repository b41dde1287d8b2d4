"""A node's request and resource metrics, and their time series over one day."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from reconciler.executor.agent import metrics as metrics_module
from reconciler.executor.agent.http_error_counts import ResponseCountsQuery
from reconciler.executor.agent.logfile import LOG_FILE_NAMES
from reconciler.executor.agent.metrics import (
    STEP_DURATION_S,
    STEPS_PER_DAY,
    MetricsCollector,
    MetricsRequest,
    estimate_p90_latency_ms,
)
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.util.clock import format_rfc3339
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


async def test_query_counts_the_lines_that_were_logged_since_the_last_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_no_usage() -> dict[str, tuple[int, int]]:
        return {}

    monkeypatch.setattr(metrics_module, "ACCESS_LOG_POLL_INTERVAL_S", 3600.0)
    monkeypatch.setattr(metrics_module, "MAX_CATCH_UP_S", 30.0)
    node = MetricsNode(tmp_path)
    collector = MetricsCollector(
        node.file, node.clock, lambda: node.state, tmp_path, read_no_usage, lambda: None
    )
    entry = msgspec.json.encode(AccessLogEntry(status=500, alloc=node.alloc, why="via_upstream"))
    query = ResponseCountsQuery(new_allocs=(node.alloc,), old_allocs=(), switch_age_s=0)
    running = asyncio.create_task(collector.run())
    try:
        for count in (1, 2, 3):
            with (tmp_path / LOG_FILE_NAMES[0]).open("ab") as log:
                stamp = format_rfc3339(node.clock.wall_ms()).replace("Z", f"00{count}Z")
                log.write(b"%s stdout %s\n" % (stamp.encode(), entry))
            assert (await collector.count_responses(query)).new.errors == count
    finally:
        running.cancel()
