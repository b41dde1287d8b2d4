"""Measure the leader's CPU usage with 1,000 schedules: `python -m bench.schedules`.

The leader loops, log entries and agents (over TLS) are real. The log's disk and the containers are
in memory, so only mill's own work is measured. Each task is due once an hour, at varying minutes,
and a simulated hour takes half a minute.
"""

from __future__ import annotations

import asyncio
import logging
import tempfile
import time
from pathlib import Path

import structlog
from msgspec.structs import replace

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, publish
from tests.executor.world import FAST_TIMINGS, ExecutorCluster, task, world

TASKS = 1_000
IDLE_S = 2.0
CLOCK_CHECK_INTERVAL_S = 0.5
"""Sixty times as often as usual, because the simulated clocks run so fast."""
HOUR_MS = 3_600_000
MINUTE_MS = 60_000


async def main() -> None:
    """Print the CPU usage while idle and during an hour of runs."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with tempfile.TemporaryDirectory() as temp_dir:
        async with world(
            Path(temp_dir),
            timings=replace(FAST_TIMINGS, clock_check_interval_s=CLOCK_CHECK_INTERVAL_S),
        ) as w:
            baseline = await _measure_idle_cpu()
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
            print(
                f"{TASKS} schedules, none due: {await _measure_idle_cpu():.1%} of a core for three "
                f"nodes, {baseline:.1%} without any"
            )
            start_cpu_s, runs = time.process_time(), 0
            for minute in range(1, 61):
                _set_clocks(w, at_ms + minute * MINUTE_MS + 1_000)
                now_ms = at_ms + minute * MINUTE_MS
                state = await w.ledger.wait_until(
                    lambda s, now=now_ms: (
                        all(t.next_due_ms > now for t in s.tasks.values())
                        and all(run.has_ended for run in s.runs.values())
                    )
                )
                runs = len(state.runs)
            cpu_s = time.process_time() - start_cpu_s
            print(
                f"{runs} runs in an hour of them: {cpu_s:.1f} s of processor time, "
                f"{cpu_s * 1000 / HOUR_MS:.2%} of a core"
            )
    publish(
        Figure(
            f"{TASKS:,} schedules, each run once in an hour",
            f"{100 * cpu_s * 1000 / HOUR_MS:.2f} % of a core",
        )
    )


async def _measure_idle_cpu() -> float:
    """Return the fraction of a core that this process uses while idle."""
    start_cpu_s = time.process_time()
    await asyncio.sleep(IDLE_S)
    return (time.process_time() - start_cpu_s) / IDLE_S


def _set_clocks(w: ExecutorCluster, to_ms: int) -> None:
    for node in w.nodes.values():
        node.clock.step_ms += to_ms - node.clock.wall_ms()


if __name__ == "__main__":
    treat_termination_as_interrupt()
    asyncio.run(main())
