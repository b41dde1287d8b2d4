"""Three replica processes, each on its own small disk that really fills up."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.raft.cluster import TIMEOUT_S, ProcessCluster, ReplicaProcess
from tests.raft.helpers import fill_disk

pytestmark = [pytest.mark.containers, pytest.mark.stored_data]

DISK_SIZE = "40m"
COMMAND_BYTES = 400_000


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[Path]:
    """Yield a directory with a tmpfs mounted for each node, and always unmount them afterwards."""
    with contextlib.ExitStack() as cleanup:
        for number in (1, 2, 3):
            directory = tmp_path / f"node-{number}"
            directory.mkdir()
            subprocess.run(
                ["mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE},mode=0700", "tmpfs", directory],
                check=True,
            )
            cleanup.callback(subprocess.run, ["umount", "--lazy", directory], check=True)
        yield tmp_path


async def wait_for_closed_state(process: ReplicaProcess, *, is_closed: bool) -> str:
    """Wait until the node's log is closed (or open), and return the reported reason."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            reason = str((await process.request(status=True))["closed"])
            if bool(reason) is is_closed:
                return reason
            await asyncio.sleep(0.05)


async def try_write(cluster: ProcessCluster, acked: list[bytes], attempt: int) -> None:
    command = b"%d" % attempt + bytes(COMMAND_BYTES)
    if await cluster.write(command):
        acked.append(command)


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_full_disk_closes_only_that_nodes_log_until_space_is_freed(
    disks: Path, role: str
) -> None:
    async with ProcessCluster(disks) as cluster:
        acked: list[bytes] = []
        await try_write(cluster, acked, 0)
        leader = await cluster.wait_for_leader()
        name = leader if role == "leader" else next(n for n in cluster.processes if n != leader)
        node, pid = cluster.processes[name], cluster.processes[name].pid
        ballast = fill_disk(disks / name)
        attempt = 0
        while not (await node.request(status=True))["closed"]:
            attempt += 1
            assert attempt < 30, "the journal's own reserve is long used up"
            await try_write(cluster, acked, attempt)
        reason = await wait_for_closed_state(node, is_closed=True)
        assert reason == f"No space left on device ({disks / name})"
        for request in ({"propose": base64.b64encode(b"refused").decode()}, {"read": True}):
            assert (await node.request(**request))["error"] == "LogClosedError"
        # The other nodes continue.
        for _ in range(3):
            attempt += 1
            before = len(acked)
            await try_write(cluster, acked, attempt)
            assert len(acked) == before + 1
        assert await cluster.wait_for_leader() != name
        ballast.unlink()
        await wait_for_closed_state(node, is_closed=False)
        assert node.pid == pid, "the same process"
        await try_write(cluster, acked, attempt + 1)
        for node_name in cluster.processes:
            commands = await cluster.wait_for_commands(node_name, len(acked), acked)
            assert [command for command in commands if command in set(acked)] == acked
            assert len(commands) == len(set(commands)), "none applied twice"
            assert b"refused" not in commands
