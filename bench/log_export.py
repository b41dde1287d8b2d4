"""Measure the cost of exporting logs: `python -m bench.log_export`.

A service writes 1,000 lines a second. This compares the CPU time of the node process with and
without a `log_export` block, whose receiver runs in the benchmark's process.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, publish
from bench.logs import cpu_s
from tests.end_to_end.conftest import run_cluster
from tests.images.build import push_image, server_image
from tests.images.registry import local_registry
from tests.log_export.fake_receiver import FakeReceiver
from tests.support.wait import wait_until

LINES_PER_S = 1_000
MAX_CORE_PERCENT = 2
BASELINE_S, EXPORT_S = 6.0, 16.0
"""Multiples of the export's interval of 2 s."""
SERVICE = """service "loud" {
  image = "REG/web:v1"
  port = 8080
  env { LOG_EVERY_MS = "100"; LOG_AT_ONCE = "100"; LOG_SUFFIX = "${var.text}" }
}
variables {
  text = " level=info method=GET path=/api/orders/12345 status=200 duration=12ms user=someone"
}"""


async def measure_core_percent(pid: int, duration_s: float) -> float:
    started_at, before_s = time.monotonic(), cpu_s(pid)
    await asyncio.sleep(duration_s)
    return 100 * (cpu_s(pid) - before_s) / (time.monotonic() - started_at)


async def main() -> int:
    """Return 1 if the export costs more than its target."""
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        push_image(url, "web", "v1", server_image("v1"))
        async with (
            FakeReceiver().listen() as receiver,
            run_cluster(Path(name) / "dev", url.removeprefix("http://"), nodes=1) as cluster,
        ):
            await cluster.deploy(SERVICE)
            pid = cluster.pid("node-1")
            baseline = await measure_core_percent(pid, BASELINE_S)
            await cluster.deploy(f'log_export "bench" {{ url = "{receiver.url}" }}')
            # The earlier lines are sent first, at once.
            await wait_until(
                lambda: receiver.records and time.time_ns() - receiver.records[-1].time_ns < 1e9
            )
            count_before = len(receiver.records)
            exporting = await measure_core_percent(pid, EXPORT_S)
            lines_per_s = (len(receiver.records) - count_before) / EXPORT_S
    print(
        f"{lines_per_s:.0f} lines a second: {exporting:.2f} % of a core; {baseline:.2f} % without"
    )
    percent = max(exporting - baseline, 0) * LINES_PER_S / lines_per_s
    publish(
        Figure(
            f"a node's CPU for exporting {LINES_PER_S:,} log lines a second, in % of a core",
            f"{percent:.1f} %",
            target=f"{MAX_CORE_PERCENT} %",
        )
    )
    return int(percent > MAX_CORE_PERCENT)


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(asyncio.run(main()))
