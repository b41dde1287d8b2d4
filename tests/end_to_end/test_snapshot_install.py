"""A node that missed compacted log entries is fully up to date right after installing
a snapshot.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal

import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.calls.services import ListServices
from reconciler.api.types.rows import SetSecretRequest
from reconciler.fsm.codec import decode_state_snapshot
from reconciler.raft import snapshot
from tests.end_to_end.conftest import EndToEndCluster, eventually, eventually_ignoring_errors
from tests.end_to_end.seed import MANIFEST_WITHOUT_SECRET, curl, dig, responding_allocs

pytestmark = [pytest.mark.stored_data, pytest.mark.containers, pytest.mark.timeout(300)]

EXTENDED_MANIFEST = (
    MANIFEST_WITHOUT_SECRET.replace("replicas = 2", "replicas = 3")
    + """
service "late" {
  image = "REG/api:v1"
  port = 8080
  health { path = "/healthz" }
  route "late.example.com" { path = "/" }
}
"""
)


async def test_all_watchers_are_current_after_snapshot_install_on_idle_cluster(
    cluster: EndToEndCluster,
) -> None:
    await cluster.deploy(MANIFEST_WITHOUT_SECRET)
    async with cluster.client("node-1") as client:
        leader = (await client.call(ShowStatus())).leader
    lagging_node = next(n for n in ("node-3", "node-2") if n != leader)
    via_node = next(n for n in ("node-1", "node-2") if n != lagging_node)
    os.kill(cluster.pid(lagging_node), signal.SIGKILL)
    while (await cluster.deploy(EXTENDED_MANIFEST))[-1][0] != "done":
        pass  # the deploy needed the stopped node and was rolled back
    async with cluster.client(via_node) as client:
        before = (await client.call(ShowStatus())).index
        await _force_log_compaction(cluster, via_node)
        final_index = (await client.call(ShowStatus())).index
    installed = cluster.dev.data_dir / lagging_node / "log" / "snapshot"
    await cluster.dev.start(lagging_node)

    async def has_caught_up() -> bool:
        async with cluster.client(lagging_node) as client:
            return (await client.call(ListServices(), stale=True)).index >= final_index

    await eventually_ignoring_errors(has_caught_up)
    decoded = snapshot.decode_snapshot(installed.read_bytes(), str(installed))
    assert (
        decode_state_snapshot(decoded.state).index > before
    )  # so it was not replicated entry by entry
    await eventually(lambda: _serves_late(cluster, lagging_node))

    async def has_three_replicas() -> bool:
        """Return True once three replicas respond. After 15 s the node was marked down, so its
        replica may be moving.
        """
        return len(await responding_allocs(cluster.http_port(lagging_node))) == 3

    await eventually(has_three_replicas)
    async with cluster.client(lagging_node) as client:
        names = [s.name for s in (await client.call(ListServices(), stale=True)).services]
        assert names == ["api", "late", "web"]
        async with contextlib.aclosing(client.follow_events(after=0)) as events:
            first = await anext(events)
        assert first.index > 0  # streamed by the lagging node


async def _force_log_compaction(cluster: EndToEndCluster, via_node: str) -> None:
    """Write twice the snapshot threshold of 8 MiB to the journal."""
    text = "x" * 60_000
    async with cluster.client(via_node) as client:
        for number in range(0, 280, 8):
            await asyncio.gather(
                *(
                    client.call(SetSecret(f"filler.{number % 16 + n}", SetSecretRequest(text)))
                    for n in range(8)
                )
            )


async def _serves_late(cluster: EndToEndCluster, node: str) -> bool:
    body = await curl(cluster.http_port(node), "late.example.com", "/healthz")
    return body.endswith(" 200") and bool(await dig(cluster.dns_port(node), "late.mill"))
