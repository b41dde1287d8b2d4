"""Deploy 1,000 new services at once, then one more: `python -m bench.large_deploy`.

Measures mill's own CPU time and memory, neither of which may grow faster than the deploy's size.
The state machine, the leader's loops and five agents are real and run in one process; containers
are entries in a dict. For real containers, see `python -m tests.growth.many` and `bench.growth`.
"""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path

import structlog

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import compare_durations, publish
from reconciler.language.spec import HealthCheckSpec
from tests.executor.world import service, world
from tests.growth.history import rss_bytes

SIZES = (100, 1_000)
DEPLOY_TIMEOUT_S, IDLE_S = 3_600.0, 2.0
PASSING_HEALTH_CHECK = HealthCheckSpec(
    kind="command", command=("check",), interval_ms=10_000, deadline_ms=3_600_000
)
NODES = 5
"""Each node has addresses for 253 containers."""
TARGET_RATIO = 1.3
"""The target for the time per service in the largest deploy, relative to the smallest."""


async def measure_deploy_size(size: int) -> None:
    """Print the CPU milliseconds and kilobytes per service, and the milliseconds for one more
    service.
    """
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory() as temp_dir:
        async with world(Path(temp_dir), NODES) as cluster:
            await cluster.has_ended(await cluster.deploy(service("first")))
            memory, cpu_s = rss_bytes(), time.process_time()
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
            each_ms = (time.process_time() - cpu_s) * 1e3 / size
            each_kb = (rss_bytes() - memory) / 1e3 / size
            # Health checks run continuously.
            idle = await measure_cpu_s(asyncio.sleep(IDLE_S)) / IDLE_S
            started_at = time.monotonic()
            cpu_s = await measure_cpu_s(
                cluster.has_ended(await cluster.deploy(service("last")), DEPLOY_TIMEOUT_S)
            )
            additional_ms = (cpu_s - idle * (time.monotonic() - started_at)) * 1e3
            print(each_ms, each_kb, additional_ms)


async def measure_cpu_s(work: Awaitable[object]) -> float:
    """Await `work` and return the CPU seconds that the process used meanwhile."""
    cpu_s = time.process_time()
    await work
    return time.process_time() - cpu_s


def main() -> int:
    """Return 1 if the time per service grows with the size of the deploy."""
    per_service_ms = []
    for size in SIZES:  # Use a new process for each size, so that memory starts fresh.
        output = subprocess.run(
            [sys.executable, "-m", "bench.large_deploy", str(size)],
            check=True,
            stdout=subprocess.PIPE,
            text=True,
        ).stdout
        cpu_ms, kb, additional_ms = map(float, output.split())
        per_service_ms.append(cpu_ms)
        print(
            f"{size:5} services: {cpu_ms:5.1f} ms of a processor and {kb:4.0f} KB each; "
            f"one more beside them: {additional_ms:.0f} ms",
            flush=True,
        )
    print(
        f"a service of {SIZES[-1]:,} beside one of {SIZES[0]}: "
        f"{per_service_ms[-1] / per_service_ms[0]:.2f} times the time, aim {TARGET_RATIO}"
    )
    publish(
        compare_durations(
            f"processor time per service in a deploy of {SIZES[-1]:,} services",
            [per_service_ms[-1] / 1e3],
            f"in one of {SIZES[0]}",
            [per_service_ms[0] / 1e3],
            f"{TARGET_RATIO}",
        )
    )
    return 0 if per_service_ms[-1] <= TARGET_RATIO * per_service_ms[0] else 1


if __name__ == "__main__":
    treat_termination_as_interrupt()
    if len(sys.argv) > 1:
        asyncio.run(measure_deploy_size(int(sys.argv[1])))
    else:
        sys.exit(main())
