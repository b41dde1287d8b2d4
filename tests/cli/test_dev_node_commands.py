"""When `mill dev start` and `mill dev kill` refuse to act on a node."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from reconciler.dev import cluster
from reconciler.dev.cluster import DevCluster, DevClusterOptions
from reconciler.errors import MillError
from tests.cli.conftest import CliRunner


async def test_unknown_or_running_node_is_refused(tmp_path: Path) -> None:
    dev = DevCluster(DevClusterOptions(data=tmp_path), pytest.fail)
    # Nodes are recognized by their arguments. This process ends when its input is closed.
    node = await asyncio.create_subprocess_exec(
        "sh",
        "-c",
        "echo; read line",
        "reconciler.node",
        dev.data_dir / "node-1/node.json",
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        await node.stdout.readline()
        for operation, name, reason in (
            (dev.start, "node-1", "node-1 is already running"),
            (dev.start, "node-4", "node node-4 not found"),
            (dev.kill_node, "node-4", "node node-4 not found"),
        ):
            with pytest.raises(MillError, match=reason):
                await operation(name)
    finally:
        node.stdin.close()
        await node.wait()
    assert not list(dev.data_dir.iterdir())


@pytest.mark.parametrize(("status", "code"), [(404, 5), (409, 6)])
async def test_refusal_by_mill_dev_fails_the_command(
    offline: CliRunner, status: int, code: int
) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b'{"what": "the cause", "hint": "the fix", "status": %d}\n' % status)
        writer.close()

    offline.monkeypatch.setattr(cluster, "control_socket_path", lambda _data: Path("dev.sock"))
    async with await asyncio.start_unix_server(refuse, "dev.sock"):
        result = await offline.run_async("dev", "start", "node-1", "--data", ".")
    assert (result.code, result.out, result.err) == (code, "", "error: the cause\nhint: the fix\n")
