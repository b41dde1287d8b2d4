"""Measure the cost of reading container logs.

A service writes 10,000 lines a second, one at a time, while `mill logs -f` follows it. This
measures the lag of the lines. Then ten clients request four full logs, and half of them never read.
This measures the node's memory.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from datetime import datetime
from pathlib import Path

from bench.figures import Figure, rounds, run_benchmark
from bench.processes import memory_mb
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

LINES_PER_S = 10_000
BURST_INTERVAL_MS, SLEEP_OVERSHOOT_FACTOR = 10, 1.15
"""The service sleeps this long between bursts of lines, and each sleep overshoots by this factor.
"""
LINES_PER_ROUND = 2 * LINES_PER_S
READERS, READING_S = 10, 3
LAG = Figure(
    f"the delay of `mill logs -f` on a service that writes {LINES_PER_S:,} lines a second",
    "s",
    limit=1,
)
READER_MEMORY = Figure(
    f"a node's memory for {READERS} readers of four logs of 28 MB, half of which are stalled",
    "MB",
    limit=50,
)
LOGGING_MANIFEST = """service "loud" {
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
}"""
MILL_EXECUTABLE = Path(sys.executable).with_name("mill")


async def measure_follow_lag(cluster: EndToEndCluster) -> None:
    """Follow the log without a break, and record the highest lag of each round's lines."""
    environment = {
        **os.environ,
        "MILL_ADDRESS": cluster.dev.api_url("node-1"),
        "MILL_TOKEN": cluster.bootstrap.token,
    }
    reader = await asyncio.create_subprocess_exec(
        str(MILL_EXECUTABLE),
        "logs",
        "-f",
        "-t",
        "-n",
        "0",
        "loud",
        env=environment,
        stdout=asyncio.subprocess.PIPE,
    )
    assert reader.stdout is not None
    await reader.stdout.readline()
    for _ in rounds():
        lag_s = 0.0
        for count in range(LINES_PER_ROUND):
            line = await reader.stdout.readline()
            assert line, f"mill logs -f ended with exit code {await reader.wait()}"
            if count % 1000 == 0:
                written_at = datetime.fromisoformat(line.split()[0].decode()).timestamp()
                lag_s = max(lag_s, time.time() - written_at)
        LAG.record(lag_s)
    reader.kill()
    await reader.communicate()


async def measure_peak_mb_with_readers(cluster: EndToEndCluster) -> float:
    """Return the node's highest memory while several clients read logs."""
    port, pid = cluster.dev.options.base_port, cluster.pid("node-1")
    peak_mb = 0.0
    async with AsyncExitStack() as stack:
        group = await stack.enter_async_context(asyncio.TaskGroup())
        for number in range(READERS):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.push_async_callback(_close_writer, writer)
            writer.write(
                (
                    f"GET /v1/logs/full?tail=10000&follow=true HTTP/1.1\r\nhost: n\r\n"
                    f"authorization: Bearer {cluster.bootstrap.token}\r\n\r\n"
                ).encode()
            )
            if number % 2:
                stack.callback(group.create_task(_read_all(reader)).cancel)
        for _ in range(5 * READING_S):
            await asyncio.sleep(0.2)
            peak_mb = max(peak_mb, memory_mb(pid))
    return peak_mb


async def _read_all(reader: asyncio.StreamReader) -> None:
    while await reader.read(1 << 16):
        pass


async def _close_writer(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        publish_demo_images(url)
        async with run_cluster(Path(name) / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            steps = await cluster.deploy(
                LOGGING_MANIFEST
                % (
                    BURST_INTERVAL_MS,
                    round(SLEEP_OVERSHOOT_FACTOR * LINES_PER_S * BURST_INTERVAL_MS / 1000),
                )
            )
            assert steps[-1][0] == "done", steps[-1]
            await measure_follow_lag(cluster)
            # Read once, because the node may keep the memory of an earlier round.
            before_mb = memory_mb(cluster.pid("node-1"))
            for _ in rounds():
                READER_MEMORY.record(await measure_peak_mb_with_readers(cluster) - before_mb)


if __name__ == "__main__":
    run_benchmark(main)
