"""Measure the cost of reading container logs: `python -m bench.logs`.

A service writes 10,000 lines a second, one at a time, while `mill logs -f` follows it. This
measures the lag of the last lines, and the CPU usage of the node and the log writer. Then ten
clients request four full logs, and half of them never read. This measures the node's memory.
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

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, format_duration, publish
from reconciler.dev.cluster import find_node_pids
from reconciler.executor.agent import logwriter
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

LINES_PER_S = 10_000
BURST_INTERVAL_MS, SLEEP_OVERSHOOT_FACTOR = 10, 1.15
"""The service sleeps this long between bursts of lines, and each sleep overshoots by this factor.
"""
MAX_LAG_S = 1.0
"""A user who follows the log does not notice this lag."""
READERS, MAX_READERS_MB = 10, 50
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


class LogProcessMonitor:
    """Reads the resource usage of a node process and its log writer."""

    def __init__(self, cluster: EndToEndCluster) -> None:
        file = cluster.dev.data_dir / "node-1" / "node.json"
        (self._node_pid,) = find_node_pids(str(file))
        log_writer = logwriter.log_writer_process_handle(
            Path(load_node_config(file).data) / "logs"
        ).find_running_process()
        assert log_writer is not None
        self._processes = {"node": self._node_pid, "log process": log_writer.pid}

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds of each process since it started."""
        return {name: cpu_s(pid) for name, pid in self._processes.items()}

    def memory_mb(self) -> float:
        """Return the resident memory of the node process in MB."""
        rows = Path(f"/proc/{self._node_pid}/status").read_text().splitlines()
        return int(next(row for row in rows if row.startswith("VmRSS:")).split()[1]) / 1024


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure_follow_lag(
    cluster: EndToEndCluster, node: LogProcessMonitor, seconds: float
) -> float:
    """Follow the log and return the highest lag of the last lines, in seconds."""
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
    started_at, before, count = time.monotonic(), node.cpu_s() | {"mill logs": cpu_s(reader.pid)}, 0
    lag_s: list[float] = []
    while time.monotonic() - started_at < seconds:
        line = await reader.stdout.readline()
        count += 1
        if count % 1000 == 0:
            written_at = datetime.fromisoformat(line.split()[0].decode()).timestamp()
            lag_s.append(time.time() - written_at)
    elapsed_s = time.monotonic() - started_at
    after = node.cpu_s() | {"mill logs": cpu_s(reader.pid)}
    reader.kill()
    await reader.wait()
    lag_s = lag_s[-10:]
    cores = ", ".join(
        f"{name} {100 * (after[name] - before[name]) / elapsed_s:.0f} %" for name in after
    )
    print(
        f"mill logs -f: {count / elapsed_s:.0f} lines a second, {1000 * max(lag_s):.0f} ms late at "
        f"the end; of a core: {cores}",
        flush=True,
    )
    return max(lag_s)


async def measure_reader_memory(cluster: EndToEndCluster, node: LogProcessMonitor) -> float:
    """Return the MB of node memory that concurrent log readers use."""
    port = cluster.dev.options.base_port
    before = node.memory_mb()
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
        for _ in range(50):
            await asyncio.sleep(0.2)
            peak_mb = max(peak_mb, node.memory_mb())
    print(f"{READERS} readers: {peak_mb - before:.0f} MB more than {before:.0f}")
    return peak_mb - before


async def _read_all(reader: asyncio.StreamReader) -> None:
    while await reader.read(1 << 16):
        pass


async def _close_writer(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()


async def main(lines_per_s: int, seconds: float) -> int:
    """Return 1 if the lag or the memory exceeds its limit."""
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        publish_demo_images(url)
        async with run_cluster(Path(name) / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            await cluster.deploy(
                LOGGING_MANIFEST
                % (
                    BURST_INTERVAL_MS,
                    round(SLEEP_OVERSHOOT_FACTOR * lines_per_s * BURST_INTERVAL_MS / 1000),
                )
            )
            node = LogProcessMonitor(cluster)
            lag_s = await measure_follow_lag(cluster, node, seconds)
            extra_mb = await measure_reader_memory(cluster, node)
    publish(
        Figure(
            f"the delay of `mill logs -f` on a service that writes {lines_per_s:,} lines a second",
            format_duration([lag_s]),
            target=f"{MAX_LAG_S:g} s",
        )
    )
    publish(
        Figure(
            f"a node's memory for {READERS} readers of four logs of 28 MB, half of which are "
            "stalled",
            f"{extra_mb:.0f} MB",
            target=f"{MAX_READERS_MB} MB",
        )
    )
    return int(lag_s > MAX_LAG_S or extra_mb > MAX_READERS_MB)


if __name__ == "__main__":
    treat_termination_as_interrupt()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--lines", type=int, default=LINES_PER_S, help="a second")
    options = parser.parse_args()
    raise SystemExit(asyncio.run(main(options.lines, options.seconds)))
