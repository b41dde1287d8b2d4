"""The charts on a service's page: axes, time ranges and deploy markers."""

from __future__ import annotations

import re

from reconciler.api.decoding import convert_response
from reconciler.api.types.alarms import TimeSeriesResponse
from reconciler.api.types.rows import ServiceResponse
from reconciler.ui.charts import build_service_metric_charts
from tests.api.cluster import ApiTestCluster
from tests.ui.conftest import XSS_PAYLOAD, sign_in
from tests.ui.sample_cluster import SampleCluster


def test_chart_scales_values_and_includes_the_interval_in_progress() -> None:
    series = {
        "from": "2026-01-01T09:55:00Z",
        "step": 300,
        "silent": [],
        "services": [],
        "hosts": [
            {
                "host": "a",
                "requests": [9000, 500, 250, 0, 30],
                "failed": [7, 0, 0, 0, 3],
                "slowest_tenth_ms": [1, 1, 1, 1, 1500],
            }
        ],
    }
    service = {
        "name": "web",
        "revisions": [
            {"at": at, "deploy": "d-1", "image": "web:0123", "commit": "a" * 40, "subject": "Fix"}
            for at in ("2026-01-01T09:00:00Z", "2026-01-01T10:13:00Z")
        ],
    }
    metrics = build_service_metric_charts(
        convert_response(series, TimeSeriesResponse),
        convert_response(service, ServiceResponse),
        {"a"},
        "2026-01-01T10:16:00Z",
        "15m",
    )
    requests, errors, latency = metrics.charts
    assert requests.y_ticks == [(0, "100/min"), (50, "50/min"), (100, "0")]
    assert requests.line == "M0 0.0V0.0H26.67V50.0H60V100.0H93.33V70.0H100"
    assert (requests.summary, errors.summary, latency.summary) == ("30/min", "3 in total", "1.5 s")
    assert metrics.x_ticks == [(26.67, "10:05"), (60, "10:10"), (93.33, "10:15")]
    assert [(marker.x, marker.label) for marker in metrics.markers] == [(80, "aaaaaaa Fix")]


async def test_range_selects_the_data_and_survives_live_updates(cluster: ApiTestCluster) -> None:
    sample = SampleCluster(cluster, XSS_PAYLOAD)
    await sample.populate()
    sample.report_metrics()
    browser = await sign_in(cluster)
    for name, title, errors, deploys in (
        ("15m", "15 minutes", 0, 1),
        ("6h", "6 hours", 3, 2),
        ("invalid", "hour", 3, 1),
    ):
        page = (await browser.get(f"/services/site?range={name}")).text
        assert f"Last {title}," in page
        assert f"5xx errors <b>{errors} in total" in page
        assert len(set(re.findall(r"<g><title>\w{7} [^<]+", page))) == deploys
        assert XSS_PAYLOAD not in page
    async with browser.stream("GET", "/stream?page=/services/site&range=6h") as stream:
        async for line in stream.aiter_lines():
            if "-minute intervals" in line:
                break
    assert "Last 6 hours," in line
