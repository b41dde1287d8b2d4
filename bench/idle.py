"""Measure the memory of mill's own processes on an idle node.

Covers the node process, the log writer and the DNS server. Memory is PSS, which divides shared
pages among the processes that use them, so a single node is the worst case. Each round starts a
new node.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure, rounds, run_benchmark
from bench.processes import memory_mb
from reconciler.edge.dns import control_messages
from reconciler.executor.agent import logwriter
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, run_cluster

SETTLE_S = 3.0
MEMORY = Figure("memory of an idle node, without Envoy and containerd", "MB", limit=120)


def find_mill_pids(cluster: EndToEndCluster) -> Iterator[int]:
    """Yield the node process and its two companion processes."""
    config = load_node_config(cluster.dev.data_dir / "node-1" / "node.json")
    yield cluster.pid("node-1")
    for companion_dir in (
        logwriter.log_writer_process_handle(Path(config.data) / "logs"),
        control_messages.dns_process_directory(Path(config.run) / "dns"),
    ):
        process = companion_dir.find_running_process()
        assert process is not None, companion_dir
        yield process.pid


async def main() -> None:
    for _ in rounds():
        with tempfile.TemporaryDirectory() as directory:
            async with run_cluster(Path(directory, "dev"), "", nodes=1) as cluster:
                await asyncio.sleep(SETTLE_S)
                MEMORY.record(sum(memory_mb(pid, "Pss") for pid in find_mill_pids(cluster)))


if __name__ == "__main__":
    run_benchmark(main)
