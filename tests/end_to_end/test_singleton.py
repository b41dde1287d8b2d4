"""If a singleton's node process dies, its container stops before a replacement starts elsewhere."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from reconciler.api.calls.services import ListServices
from tests.end_to_end.conftest import EndToEndCluster
from tests.failures.rows import covers

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

MANIFEST = """
service "clock" {
  image = "REG/web:v1"
  port = 3000; cpu = 0.1; memory = "64M"; singleton = true
  env { ONLY = "one" }
}
"""


def find_singleton_pids() -> list[int]:
    """Return the service's container processes on all nodes, which share this machine."""
    pids = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            variables = (entry / "environ").read_bytes().split(b"\0")
        except OSError:
            continue
        if b"ONLY=one" in variables and b"MILL_SERVICE=clock" in variables:
            pids.append(int(entry.name))
    return pids


@covers("one node is cut off from the others")
async def test_singleton_never_runs_twice_when_its_node_process_dies(
    cluster: EndToEndCluster,
) -> None:
    await cluster.deploy(MANIFEST)
    (first,) = find_singleton_pids()
    async with cluster.client("node-1") as client:
        (row,) = (await client.call(ListServices())).services
    node = row.allocations[0].node
    os.kill(cluster.pid(node), signal.SIGKILL)
    seen = {first}
    async with asyncio.timeout(120):
        while len(seen) < 2:
            pids = find_singleton_pids()
            assert len(pids) <= 1, f"two run at once: {pids}"
            seen.update(pids)
            await asyncio.sleep(0.1)
