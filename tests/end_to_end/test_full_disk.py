"""When a node's Raft log disk fills up, its agent, edge and stale reads keep working, and it
recovers.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.api.calls.nodes import ListNodes
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.types.rows import NodeList, SetSecretRequest
from reconciler.errors import MillError
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.seed import MANIFEST_WITHOUT_SECRET, responding_allocs
from tests.failures.rows import covers
from tests.raft.helpers import fill_disk

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]


async def _nodes(cluster: EndToEndCluster, via_node: str, *, stale: bool = False) -> NodeList:
    async with cluster.client(via_node) as client:
        return await client.call(ListNodes(), stale=stale)


@contextlib.asynccontextmanager
async def _small_disk(cluster: EndToEndCluster, node: str) -> AsyncIterator[Path]:
    """Move a node's Raft log to a small tmpfs for the duration of the context, and yield its
    directory.
    """
    log_dir = cluster.dev.data_dir / node / "log"
    saved_dir = log_dir.with_name("kept")
    await _power_off(cluster, node)
    shutil.move(log_dir, saved_dir)
    log_dir.mkdir(mode=0o700)
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=40m,mode=0700", "tmpfs", log_dir], check=True
    )
    try:
        shutil.copytree(saved_dir, log_dir, dirs_exist_ok=True)
        await cluster.dev.start(node)
        yield log_dir
        await _power_off(cluster, node)
        shutil.rmtree(saved_dir)
        shutil.copytree(log_dir, saved_dir)
    finally:
        subprocess.run(["umount", "--lazy", log_dir], check=True)
    log_dir.rmdir()
    shutil.move(saved_dir, log_dir)


async def _power_off(cluster: EndToEndCluster, node: str) -> None:
    cluster.output_lines.clear()
    os.kill(cluster.pid(node), signal.SIGKILL)
    await eventually(
        lambda: any(node in line and "signal 9" in line for line in cluster.output_lines)
    )


@covers("a disk is full")
async def test_node_with_full_log_disk_keeps_serving_and_recovers(cluster: EndToEndCluster) -> None:
    await cluster.deploy(MANIFEST_WITHOUT_SECRET)
    leader = (await cluster.status("node-1")).leader
    node, other = (n for n in ("node-1", "node-2", "node-3") if n != leader)
    async with _small_disk(cluster, node) as log_dir:
        await _fill_and_free(cluster, node, other, log_dir)


async def _fill_and_free(cluster: EndToEndCluster, node: str, other: str, log_dir: Path) -> None:
    warning = f"{node}: cannot write its Raft log: No space left on device ({log_dir})"

    async def is_recovered() -> bool:
        try:
            status = await cluster.status(other)
            local_status = await cluster.status(node, stale=True)  # 503 until its log is open
            caught_up = local_status.index >= status.index and warning not in status.warnings
            return caught_up and len(await responding_allocs(cluster.http_port(node))) == 2
        except MillError:
            return False

    await eventually(is_recovered)
    pid = cluster.pid(node)
    ballast = fill_disk(log_dir)

    async def has_disk_warning() -> bool:
        async with cluster.client(other) as client:
            await client.call(
                SetSecret("ballast", SetSecretRequest("x" * 250_000))
            )  # the cluster still accepts writes
        return warning in (await cluster.status(other)).warnings

    await eventually(has_disk_warning)
    for via_node, stale in ((other, False), (node, False), (node, True)):
        assert warning in (await cluster.status(via_node, stale=stale)).warnings
        nodes = await _nodes(cluster, via_node, stale=stale)
        assert warning in (nodes.warnings or ())
        assert {row.status for row in nodes.nodes} == {"ready"}, "its agent lives"
    assert len(await responding_allocs(cluster.http_port(node))) == 2, "its edge serves"
    ballast.unlink()
    await eventually(is_recovered)
    assert cluster.pid(node) == pid, "the same process"
    steps = await cluster.deploy(MANIFEST_WITHOUT_SECRET.replace("web:v1", "web:v2"))
    assert steps[-1][1].outcome == "deployed"
