"""Time one additional service with 0 and with N running containers, for mill and plain containerd.

Usage: `python -m bench.growth [--beside 400] [--runs 21]`

containerd and the kernel also slow down with each container, so the result is mill's slowdown
relative to the baseline's, measured alternately in the same run.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
from dataclasses import replace
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.ctr_baseline import CtrClient, small_workloads
from bench.deploy import DeployTimer, benchmark_cluster
from bench.figures import Figure, format_ratio, publish
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

TARGET_RATIO = 1.1
SERVICES_PER_DEPLOY = 50
"""The batch size in which the background services are deployed."""
TINY_WORKLOAD = replace(small_workloads(1)[0], cpu=0.01, memory_mib=8)


async def time_additional_service(
    mill: DeployTimer, ctr: CtrClient, registry: str, runs: int, label: str
) -> tuple[float, float]:
    """Return the median seconds to start one more service with mill and with plain containerd."""
    mill_samples, baseline_samples = [], []
    for number in range(runs):
        workload = replace(TINY_WORKLOAD, name=f"one-{label}{number}")
        mill_samples.append((await mill.deploy([workload]))["done"])
        baseline_samples.append(await ctr.time_until_ready(registry, [workload]))
    return statistics.median(mill_samples), statistics.median(baseline_samples)


async def measure_relative_slowdown(existing_count: int, runs: int) -> float:
    """Return mill's slowdown on a full cluster, divided by plain containerd's."""
    with tempfile.TemporaryDirectory() as temporary, local_registry(Path(temporary) / "r") as url:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with benchmark_cluster(Path(temporary) / "dev", registry, cpu_milli=8_000) as (
            mill,
            ctr,
        ):
            empty_times = await time_additional_service(mill, ctr, registry, runs, "a")
            for first in range(0, existing_count, SERVICES_PER_DEPLOY):
                batch = [
                    replace(TINY_WORKLOAD, name=f"crowd{n}")
                    for n in range(first, first + SERVICES_PER_DEPLOY)
                ]
                await mill.deploy(batch)
                print(f"{first + SERVICES_PER_DEPLOY} containers are running", flush=True)
            full_times = await time_additional_service(mill, ctr, registry, runs, "b")
            await mill.remove_services()
    growth = [after / before for before, after in zip(empty_times, full_times, strict=True)]
    print(
        f"one more service, ms: mill {empty_times[0] * 1e3:.0f}, beside {existing_count} "
        f"{full_times[0] * 1e3:.0f}"
        f" ({growth[0]:.2f}x); floor {empty_times[1] * 1e3:.0f}, {full_times[1] * 1e3:.0f}"
        f" ({growth[1]:.2f}x)"
    )
    publish(
        Figure(
            f"slowdown of one more service beside {existing_count} containers",
            f"{growth[0]:.2f} times",
            f"`ctr run`: {growth[1]:.2f} times",
            format_ratio(growth[:1], growth[1:]),
            f"{TARGET_RATIO}",
        )
    )
    return growth[0] / growth[1]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beside", type=int, default=400)
    parser.add_argument("--runs", type=int, default=21)
    options = parser.parse_args()
    ratio = asyncio.run(measure_relative_slowdown(options.beside, options.runs))
    print(f"mill's growth over the floor's: {ratio:.2f}, aim {TARGET_RATIO}")
    return 0 if ratio <= TARGET_RATIO else 1


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main())
