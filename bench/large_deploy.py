"""Check that mill's processor time per service does not grow with the size of a deploy.

The state machine, the leader's loops and five agents are real and run in this process; containers
are entries in a dict. For real containers, see the benchmark `growth`.
"""

from __future__ import annotations

import gc
import logging
import tempfile
import time
from pathlib import Path

import structlog

from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark
from reconciler.language.spec import HealthCheckSpec
from tests.executor.world import service, world

SMALL, LARGE = 40, 400
DEPLOY_TIMEOUT_S = 3_600.0
PASSING_HEALTH_CHECK = HealthCheckSpec(
    kind="command", command=("check",), interval_ms=10_000, deadline_ms=3_600_000
)
NODES = 5
"""Each node has addresses for 253 containers."""
TIME_PER_SERVICE = Figure(
    f"processor time per service in a deploy of {LARGE:,} services",
    "s",
    (Baseline(f"in one of {SMALL}", max_ratio=1.3),),
)


async def measure_cpu_s_per_service(size: int) -> float:
    """Deploy `size` new services at once, on a new cluster."""
    gc.collect()
    with tempfile.TemporaryDirectory() as temp_dir:
        async with world(Path(temp_dir), NODES) as cluster:
            await cluster.has_ended(await cluster.deploy(service("first")))
            before_s = time.process_time()
            specs = [
                service(
                    f"s{number}", cpu_milli=1, memory_bytes=1 << 20, health=PASSING_HEALTH_CHECK
                )
                for number in range(size)
            ]
            deploy = await cluster.has_ended(
                await cluster.deploy(*specs, budget_ms=round(DEPLOY_TIMEOUT_S * 1e3)),
                DEPLOY_TIMEOUT_S,
            )
            assert deploy.outcome == "deployed", deploy.failure
            return (time.process_time() - before_s) / size


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    for number in rounds():
        sizes = in_turns(number, (LARGE, SMALL))
        seconds = {size: await measure_cpu_s_per_service(size) for size in sizes}
        TIME_PER_SERVICE.record(seconds[LARGE], seconds[SMALL])


if __name__ == "__main__":
    run_benchmark(main)
