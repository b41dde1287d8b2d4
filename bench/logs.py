"""What it costs to read what containers write: `python -m bench.logs`.

A service writes 10,000 lines a second, one by one, as programs do. `mill logs -f` follows it: how
late its last lines are, and what the node and the log process take of a core. Then ten readers of
four full logs, half of whom take nothing of what they asked for: what they cost the node in memory.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from datetime import datetime
from pathlib import Path

from reconciler.dev.cluster import processes_with
from reconciler.executor.agent import logwriter
from reconciler.node.config import load
from tests.end_to_end.conftest import Cluster, running
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

LINES_S = 10_000
EVERY_MS, LONGER = 10, 1.15
"""The program pauses so long between some lines, and a pause takes longer than it is told to."""
LATE_S = 1.0
"""A person who follows sees no difference; 6.6 were measured once."""
READERS, READERS_MB = 10, 50
LOUD = '''service "loud" {
  image = "REG/web:v1"
  port = 8080
  cpu = 0.1
  memory = "64M"
  env { LOG_EVERY_MS = "%d"; LOG_AT_ONCE = "%d" }
}
service "full" {
  image = "REG/web:v1"
  port = 8080
  replicas = 4
  cpu = 0.1
  memory = "64M"
  env { LOG_LINES = "600000" }
}'''
MILL = Path(sys.executable).with_name("mill")


class Node:
    """The processes of a node that have to do with logs."""

    def __init__(self, cluster: Cluster) -> None:
        file = cluster.dev.data / "node-1" / "node.json"
        (self._own,) = processes_with(str(file))
        found = logwriter.home(Path(load(file).data) / "logs").running()
        assert found is not None
        self._processes = {"node": self._own, "log process": found.pid}

    def cpu_s(self) -> dict[str, float]:
        """Seconds of a core since their start."""
        return {name: cpu_s(pid) for name, pid in self._processes.items()}

    def memory_mb(self) -> float:
        """Of the node's own process, resident."""
        rows = Path(f"/proc/{self._own}/status").read_text().splitlines()
        return int(next(row for row in rows if row.startswith("VmRSS:")).split()[1]) / 1024


def cpu_s(process: int) -> float:
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def follow(cluster: Cluster, node: Node, seconds: float) -> float:
    """Seconds by which the latest line was late, at the end."""
    environment = {**os.environ, "MILL_ADDRESS": cluster.dev.address("node-1"),
                   "MILL_TOKEN": cluster.founding.token}
    reader = await asyncio.create_subprocess_exec(
        str(MILL), "logs", "-f", "-t", "-n", "0", "loud", env=environment,
        stdout=asyncio.subprocess.PIPE)
    assert reader.stdout is not None
    await reader.stdout.readline()
    began, before, count = time.monotonic(), node.cpu_s() | {"mill logs": cpu_s(reader.pid)}, 0
    late: list[float] = []
    while time.monotonic() - began < seconds:
        line = await reader.stdout.readline()
        count += 1
        if count % 1000 == 0:
            written = datetime.fromisoformat(line.split()[0].decode()).timestamp()
            late.append(time.time() - written)
    took = time.monotonic() - began
    after = node.cpu_s() | {"mill logs": cpu_s(reader.pid)}
    reader.kill()
    await reader.wait()
    late = late[-10:]
    cores = ", ".join(f"{name} {100 * (after[name] - before[name]) / took:.0f} %" for name in after)
    print(f"mill logs -f: {count / took:.0f} lines a second, {1000 * max(late):.0f} ms late at the "
          f"end; of a core: {cores}", flush=True)
    return max(late)


async def readers(cluster: Cluster, node: Node) -> float:
    """MB that they take."""
    port = cluster.dev.options.base_port
    before = node.memory_mb()
    most = 0.0
    async with AsyncExitStack() as stack:
        group = await stack.enter_async_context(asyncio.TaskGroup())
        for number in range(READERS):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.push_async_callback(_closed, writer)
            writer.write((f"GET /v1/logs/full?tail=10000&follow=true HTTP/1.1\r\nhost: n\r\n"
                          f"authorization: Bearer {cluster.founding.token}\r\n\r\n").encode())
            if number % 2:
                stack.callback(group.create_task(_read_all(reader)).cancel)
        for _ in range(50):
            await asyncio.sleep(0.2)
            most = max(most, node.memory_mb())
    print(f"{READERS} readers: {most - before:.0f} MB more than {before:.0f}")
    return most - before


async def _read_all(reader: asyncio.StreamReader) -> None:
    while await reader.read(1 << 16):
        pass


async def _closed(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()


async def main(lines_s: int, seconds: float) -> int:
    """1 where a limit is missed."""
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        publish_demo_images(url)
        async with running(Path(name) / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            await cluster.deploy(LOUD % (EVERY_MS, round(LONGER * lines_s * EVERY_MS / 1000)))
            node = Node(cluster)
            late = await follow(cluster, node, seconds)
            more = await readers(cluster, node)
    return int(late > LATE_S or more > READERS_MB)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--lines", type=int, default=LINES_S, help="a second")
    asked = parser.parse_args()
    raise SystemExit(asyncio.run(main(asked.lines, asked.seconds)))
