"""A singleton whose node's process is gone: its container ends before another starts elsewhere."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests.end_to_end.conftest import Cluster

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600)]

MANIFEST = '''
service "clock" {
  image = "REG/web:v1"
  port = 3000; cpu = 0.1; memory = "64M"; singleton = true
  env { ONLY = "one" }
}
'''


def running() -> list[int]:
    """The processes of the service's containers, on all nodes: they share this machine."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            variables = (entry / "environ").read_bytes().split(b"\0")
        except OSError:
            continue
        if b"ONLY=one" in variables and b"MILL_SERVICE=clock" in variables:
            found.append(int(entry.name))
    return found


async def test_a_singleton_never_runs_twice_though_its_node_has_lost_its_process(
    cluster: Cluster
) -> None:
    await cluster.deploy(MANIFEST)
    (first,) = running()
    async with cluster.client("node-1") as client:
        (row,) = (await client.services()).services
    home = row.allocations[0].node
    os.kill(cluster.pid(home), signal.SIGKILL)
    seen = {first}
    async with asyncio.timeout(120):
        while len(seen) < 2:
            now = running()
            assert len(now) <= 1, f"two run at once: {now}"
            seen.update(now)
            await asyncio.sleep(0.1)
