"""Tests of `mill top`."""

from __future__ import annotations

from itertools import count

import pytest

from reconciler.cli.commands import resource_usage
from reconciler.executor.agent.metrics import LATENCY_BUCKETS_MS, NodeMetrics, TrafficCounts
from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner


async def test_single_output_has_rates_from_two_samples(
    mill: CliRunner, cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    totals = count(10_000, 10_000)

    async def report_growing_traffic(*_: object) -> NodeMetrics:
        total = next(totals)
        took = (total, *[0] * len(LATENCY_BUCKETS_MS))
        counts = TrafficCounts(
            host="a.test", service="web", codes={"5xx": total}, took=took, took_ms=1
        )
        return NodeMetrics(traffic=(counts,))

    cluster.exec_peers.call = report_growing_traffic
    monkeypatch.setattr(resource_usage, "TOP_REFRESH_INTERVAL_S", 0)
    (row,) = [line for line in (await mill.run_async("top")).lines if "a.test" in line]
    _, requests, failures, *_ = row.split()
    assert float(requests) == float(failures) > 0
