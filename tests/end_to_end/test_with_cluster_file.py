"""A cluster file sets up real nodes through a follower, and survives a change of leader whole.

An applied file stays with its cluster, so these tests discard the shared one, and run last.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from reconciler.api.calls.cluster_file import ApplyClusterFile, ExportClusterFile
from reconciler.api.calls.sources import ShowSource
from reconciler.api.types.cluster_file import ClusterFileRequest
from reconciler.errors import MillError
from tests.end_to_end.conftest import EndToEndCluster, SharedCluster, eventually_ignoring_errors

pytestmark = [pytest.mark.containers, pytest.mark.slow]

PIPELINE_FILE = """
cluster {}
source "prod" {
  gate { after = "staging"; approval = true }
}
source "staging" {
  url              = "mill://prod"
  environment      = "staging"
  environment_host = "staging.localhost"
  variables { env = "staging" }
}
"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(shared_cluster: SharedCluster) -> AsyncIterator[EndToEndCluster]:
    try:
        yield await shared_cluster.acquire()
    finally:
        await shared_cluster.discard()


async def find_leader_and_follower(cluster: EndToEndCluster) -> tuple[str, str]:
    leader = await cluster.leader()
    return leader, next(name for name in cluster.dev.node_names if name != leader)


async def test_staging_is_set_up_through_a_follower(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    _, follower = await find_leader_and_follower(cluster)
    text = PIPELINE_FILE.replace("cluster {}", f'cluster {{ store = "{tmp_path}" }}')
    async with cluster.client(follower) as client:
        await client.call(ApplyClusterFile(ClusterFileRequest(text="cluster {}", prune=True)))
        applied = await client.call(ApplyClusterFile(ClusterFileRequest(text=text)))
        prod = await client.call(ShowSource("prod"))
        assert (prod.gates.after, prod.gates.approval) == ("staging", True)
        assert (await client.call(ShowSource("staging"))).environment_host == "staging.localhost"
        assert len(applied.backup_password) == 35
        assert list(tmp_path.rglob("config"))
        exported = (await client.call(ExportClusterFile())).text
        assert not (await client.call(ApplyClusterFile(ClusterFileRequest(text=exported)))).changes


async def test_leader_that_dies_during_apply_leaves_all_of_it_or_none(
    cluster: EndToEndCluster,
) -> None:
    """The leader is killed as soon as a follower has any of the file's sources."""
    leader, follower = await find_leader_and_follower(cluster)
    pid, names = cluster.pid(leader), [f"app-{number}" for number in range(30)]
    async with cluster.client(follower) as client:
        before = (await client.call(ExportClusterFile())).text
        added = "".join(f'source "{name}" {{ gate {{ approval = true }} }}\n' for name in names)
        call = ApplyClusterFile(ClusterFileRequest(text=before + added))
        applying = asyncio.ensure_future(client.call(call))

        async def count_applied(*, stale: bool = False) -> tuple[int, int]:
            text = (await client.call(ExportClusterFile(), stale=stale)).text
            return text.count('source "app-'), text.count("gate {") - before.count("gate {")

        while not applying.done() and await count_applied(stale=True) == (0, 0):
            pass
        os.kill(pid, signal.SIGKILL)
        assert await count_applied(stale=True) in ((0, 0), (30, 30))
        with contextlib.suppress(MillError):
            await applying

        async def has_new_leader() -> bool:
            return await cluster.leader(follower) not in (leader, "None")

        await eventually_ignoring_errors(has_new_leader)
        assert await count_applied() in ((0, 0), (30, 30))
        await eventually_ignoring_errors(lambda: client.call(call))
        assert await count_applied() == (30, 30)
