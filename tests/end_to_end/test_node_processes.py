"""`mill dev` recognizes a node process that it did not start: it can kill it, does not start a
second one, and stops it with the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.errors import Conflict, MillError
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]


def find_node_pids(cluster: EndToEndCluster, name: str) -> list[int]:
    """Return the processes whose arguments include the node's name and this cluster's directory."""
    pids = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            argv = (entry / "cmdline").read_bytes().split(b"\0") if entry.name.isdigit() else []
            if name.encode() in argv and any(
                word.startswith(str(cluster.dev.data_dir).encode()) for word in argv
            ):
                pids.append(int(entry.name))
    return pids


async def is_serving(cluster: EndToEndCluster) -> bool:
    try:
        async with cluster.client() as client:
            await client.call(ShowStatus())
    except MillError:
        return False
    return True


@contextlib.asynccontextmanager
async def restart_outside_dev(
    cluster: EndToEndCluster,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Kill node-1's process and rerun its command line directly."""
    (pid,) = find_node_pids(cluster, "node-1")
    argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[:-1]
    os.kill(pid, signal.SIGKILL)
    await eventually(lambda: not find_node_pids(cluster, "node-1"))
    child = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        await eventually(lambda: is_serving(cluster))
        yield child
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()


@pytest.mark.soak
async def test_manually_restarted_node_is_still_managed_by_mill_dev(
    tmp_path: Path, registry: str
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
            async with restart_outside_dev(cluster) as child:
                with pytest.raises(Conflict, match="is already running"):
                    await cluster.dev.start("node-1")
                await cluster.dev.kill_node("node-1")
                assert await child.wait() == -signal.SIGKILL
            await cluster.dev.start("node-1")
            await eventually(lambda: is_serving(cluster))
            # Stopping `mill dev` stops this process too, like its own children.
            last = await stack.enter_async_context(restart_outside_dev(cluster))
        assert await asyncio.wait_for(last.wait(), 30) == 0


async def test_node_data_is_accessible_only_to_root(tmp_path: Path, registry: str) -> None:
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        await cluster.deploy('service "web" { image = "REG/web:v1"; port = 3000 }')
        open_to_others = [
            str(path)
            for path in cluster.dev.data_dir.rglob("*")
            # Users inside containers read these files; their parent directories are private.
            if path.is_file()
            and path.stat().st_mode & 0o077
            and path.name not in ("hosts", "resolv.conf", "hostname")
            and "containerd/root" not in str(path)
            and "containerd/state" not in str(path)
        ]
        assert open_to_others == []
        directories = [
            cluster.dev.data_dir,
            *(p for p in (cluster.dev.data_dir / "node-1").rglob("*") if p.is_dir()),
        ]
        assert {oct(p.stat().st_mode & 0o777) for p in directories} == {"0o700"}
