"""Measure the memory of idle nodes, excluding Envoy and containerd: `python -m bench.idle`.

Covers the node process, the log writer and the DNS server. Memory is PSS, which divides shared
pages among the processes that use them.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, publish
from reconciler.dev.cluster import find_node_pids
from reconciler.edge.dns import control_messages
from reconciler.executor.agent import logwriter
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, run_cluster

SETTLE_S = 30.0


async def main() -> None:
    """Print the memory of each node, for clusters of one and three nodes."""
    totals_mb = []
    for count in (1, 3):
        with tempfile.TemporaryDirectory() as temp_dir:
            async with run_cluster(Path(temp_dir) / "dev", "", nodes=count) as cluster:
                await asyncio.sleep(SETTLE_S)
                for node in (f"node-{number}" for number in range(1, count + 1)):
                    memory_mb = dict(_memory_by_process(cluster, node))
                    totals_mb.append(sum(memory_mb.values()))
                    breakdown = ", ".join(f"{name} {mb:.0f}" for name, mb in memory_mb.items())
                    print(
                        f"{node} of {count}: {sum(memory_mb.values()):.0f} MB ({breakdown})",
                        flush=True,
                    )
    single_mb, *cluster_mb = totals_mb
    publish(
        Figure(
            "memory of an idle node, without Envoy and containerd",
            f"{single_mb:.0f} MB alone, {max(cluster_mb):.0f} MB in a cluster of three",
            target="100 MB",
            in_readme=True,
        )
    )


def _memory_by_process(cluster: EndToEndCluster, node: str) -> Iterator[tuple[str, float]]:
    """Yield the name and PSS in MB of the node process and its two companion processes."""
    file = cluster.dev.data_dir / node / "node.json"
    config = load_node_config(file)
    (node_pid,) = find_node_pids(str(file))
    yield "node", _pss_mb(node_pid)
    for name, companion_dir in (
        ("log", logwriter.log_writer_process_handle(Path(config.data) / "logs")),
        ("dns", control_messages.dns_process_directory(Path(config.run) / "dns")),
    ):
        process = companion_dir.find_running_process()
        assert process is not None, name
        yield name, _pss_mb(process.pid)


def _pss_mb(pid: int) -> float:
    rows = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return int(next(row for row in rows if row.startswith("Pss:")).split()[1]) / 1024


if __name__ == "__main__":
    treat_termination_as_interrupt()
    asyncio.run(main())
