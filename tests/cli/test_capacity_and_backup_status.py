"""What `mill nodes`, `mill status` and the web UI show about CPU and about missing backups."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest

from reconciler.errors import Unavailable
from reconciler.executor.agent.metrics import ContainerUsageSample, NodeMetrics
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import running_cluster
from tests.cli.conftest import CliRunner
from tests.ui.page_helpers import read_main, sign_in
from tests.ui.sample_cluster import SampleCluster


@pytest.fixture
async def sample(offline: CliRunner) -> AsyncIterator[SampleCluster]:
    """A cluster in which only `db` has a backup. `offline` connects to its follower."""
    async with running_cluster(2, format=FORMAT) as cluster:
        sample_cluster = SampleCluster(cluster)
        await sample_cluster.populate()
        offline.address = cluster.nodes[1].url
        yield sample_cluster


@pytest.mark.slow
async def test_volume_without_backup_is_named_but_raises_no_alarm(
    offline: CliRunner, sample: SampleCluster
) -> None:
    status = await offline.run_async("status")
    (warning,) = [line for line in status.lines if "no backup" in line]
    assert warning == "warning: volume thumbs has no backup: run mill volume backup thumbs"
    assert status.code == 0
    assert "thumbs" not in (await offline.run_async("alarms")).out
    browser = await sign_in(sample.cluster)
    overview = await read_main(browser, "/")
    assert "/volumes#thumbs" in overview.partition("<dt>No backup</dt>")[2].partition("</dd>")[0]
    assert (await read_main(browser, "/volumes")).count("run mill volume backup thumbs") == 1


async def test_nodes_show_use_beside_reservations_if_they_respond(
    offline: CliRunner, sample: SampleCluster
) -> None:
    (alloc,) = sample.ledger.state.active_allocs_of_service("db")

    async def report_usage(node: str, *_: object) -> NodeMetrics:
        if node != alloc.node:
            raise Unavailable(f"{node} does not respond")
        return NodeMetrics(used=(ContainerUsageSample(alloc.id, "db", 130, 750_000_000),))

    sample.cluster.exec_peers.call = report_usage
    header, *lines = (await offline.run_async("nodes")).lines
    assert "CPU USED  MEMORY USED" in header
    used = {cells[0]: cells[5:7] for cells in map(str.split, lines)}
    assert used.pop(alloc.node) == ["0.13", "750M"]
    assert list(used.values()) == [["-", "-"]] * 2
    nodes = json.loads((await offline.run_async("nodes", "--json")).out)["nodes"]
    assert [row["in_use"] for row in nodes if "in_use" in row] == [
        {"cpu": 0.13, "memory": 750_000_000}
    ]
