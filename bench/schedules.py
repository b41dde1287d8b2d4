"""Measure the leader's CPU usage with 1,000 schedules.

The leader loops, log entries and agents (over TLS) are real. The log's disk and the containers are
in memory, so only mill's own work is measured. Each task is due once an hour, at varying minutes,
and the clocks jump from one minute to the next.
"""

from __future__ import annotations

import asyncio
import logging
import tempfile
import time
from pathlib import Path

import structlog
from msgspec.structs import replace

from bench.figures import Figure, rounds, run_benchmark
from tests.executor.world import FAST_TIMINGS, ExecutorCluster, task, world

TASKS = 1_000
MINUTES_PER_ROUND = 3
COST = Figure(f"{TASKS:,} schedules, each run once in an hour", "% of a core")
CLOCK_CHECK_INTERVAL_S = 0.5
"""Sixty times as often as usual, because the simulated clocks run so fast."""
MINUTE_MS = 60_000


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with tempfile.TemporaryDirectory() as temp_dir:
        async with world(
            Path(temp_dir),
            timings=replace(FAST_TIMINGS, clock_check_interval_s=CLOCK_CHECK_INTERVAL_S),
        ) as w:
            tasks = tuple(
                task(
                    f"t{number}",
                    schedule=f"{number % 60} * * * *",
                    cpu_milli=10,
                    memory_bytes=4_000_000,
                )
                for number in range(TASKS)
            )
            await w.has_ended(await w.deploy(tasks=tasks))
            state = await w.ledger.wait_until(
                lambda s: all(t.next_due_ms for t in s.tasks.values())
            )
            at_ms = min(t.next_due_ms for t in state.tasks.values()) - MINUTE_MS
            _set_clocks(w, at_ms)
            await asyncio.sleep(2 * CLOCK_CHECK_INTERVAL_S)
            for _ in rounds():
                before_s = time.process_time()
                for _minute in range(MINUTES_PER_ROUND):
                    at_ms += MINUTE_MS
                    await _run_due_tasks(w, at_ms)
                COST.record(100 * (time.process_time() - before_s) / (60 * MINUTES_PER_ROUND))


async def _run_due_tasks(w: ExecutorCluster, now_ms: int) -> None:
    _set_clocks(w, now_ms + 1_000)
    await w.ledger.wait_until(
        lambda s: (
            all(t.next_due_ms > now_ms for t in s.tasks.values())
            and all(run.has_ended for run in s.runs.values())
        )
    )


def _set_clocks(w: ExecutorCluster, to_ms: int) -> None:
    for node in w.nodes.values():
        node.clock.step_ms += to_ms - node.clock.wall_ms()


if __name__ == "__main__":
    run_benchmark(main)
