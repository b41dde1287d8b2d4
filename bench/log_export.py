"""Measure the cost of exporting logs.

A service writes 1,000 lines a second. This compares the CPU time of the node process with and
without a `log_export` block, whose receiver runs in the benchmark's process.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from functools import partial
from pathlib import Path

from bench.figures import Figure, rounds, run_benchmark
from bench.processes import cpu_s, measure_extra_core_percent
from tests.end_to_end.conftest import run_cluster
from tests.images.build import push_image, server_image
from tests.images.registry import local_registry
from tests.log_export.fake_receiver import FakeReceiver
from tests.support.wait import wait_until

LINES_PER_S = 1_000
EXPORT_S = 4.0
"""A multiple of the export's interval of 2 s."""
EXPORT_COST = Figure(f"exporting {LINES_PER_S:,} log lines a second", "% of a core", limit=2)
SERVICE = """service "loud" {
  image = "REG/web:v1"
  port = 8080
  env { LOG_EVERY_MS = "100"; LOG_AT_ONCE = "100"; LOG_SUFFIX = "${var.text}" }
}
variables {
  text = " level=info method=GET path=/api/orders/12345 status=200 duration=12ms user=someone"
}"""


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        push_image(url, "web", "v1", server_image("v1"))
        registry = url.removeprefix("http://")
        async with (
            FakeReceiver().listen() as receiver,
            run_cluster(Path(name, "exporting"), registry, nodes=1) as cluster,
            run_cluster(Path(name, "plain"), registry, nodes=1) as plain,
        ):
            await asyncio.gather(cluster.deploy(SERVICE), plain.deploy(SERVICE))
            clocks = [partial(cpu_s, item.pid("node-1")) for item in (cluster, plain)]
            await cluster.deploy(f'log_export "bench" {{ url = "{receiver.url}" }}')
            # The earlier lines are sent first, at once.
            await wait_until(
                lambda: receiver.records and time.time_ns() - receiver.records[-1].time_ns < 1e9
            )
            for _ in rounds():
                count_before = len(receiver.records)
                percent = await measure_extra_core_percent(*clocks, EXPORT_S)
                lines_per_s = (len(receiver.records) - count_before) / EXPORT_S
                EXPORT_COST.record(percent * LINES_PER_S / lines_per_s)


if __name__ == "__main__":
    run_benchmark(main)
