"""Define the figures of a benchmark, and record the raw values of each round.

A benchmark only measures. `bench.verdicts` computes medians and checks targets, so a benchmark
fails only by raising an exception, which it does for a wrong result. A complete benchmark:

    DEPLOY = Figure("a deploy", "s", (Baseline("`ctr run`", max_ratio=1.3),), limit=2.0)
    FAILED = Figure("requests that fail during a deploy", COUNT, limit=0)

    async def main() -> None:
        for number in rounds(budget_s=30):
            DEPLOY.record(await time_mill(), await time_ctr())
            FAILED.record_count(failed, among=sent)

    if __name__ == "__main__":
        run_benchmark(main)

Add its name to `BENCHMARKS` in `bench/runs.py`. Debug it with `python -m bench.NAME --trial`.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import msgspec

from bench.cleanup import treat_termination_as_interrupt

ROUNDS_FILE_ENV, TRIAL_ENV = "MILL_BENCH_ROUNDS_FILE", "MILL_BENCH_TRIAL"
MIN_ROUNDS = 6
"""The median of fewer rounds has no distribution-free 95 % interval."""
TRIAL_ROUNDS = 2
"""The second round shows whether the first has left everything ready for another."""
SLOW_ROUND_S = 2.0
EXIT_SKIPPED = 77
COUNT = "count"
"""The unit of events that add up over all rounds, instead of having a median."""


class Baseline(msgspec.Struct, frozen=True):
    """A system that does the same work, with the targets for mill's value divided by its value."""

    name: str
    max_ratio: float | None = None
    min_ratio: float | None = None


class Figure(msgspec.Struct, frozen=True):
    """A quantity that a benchmark measures in each round."""

    what: str
    """The description in the table, which also identifies the figure within its benchmark."""
    unit: str
    """`s` for seconds, `COUNT`, or any text that follows the number, such as `MB`."""
    baselines: tuple[Baseline, ...] = ()
    limit: float | None = None
    """The target for mill's own value, as a maximum."""
    is_headline: bool = False
    """True for the few figures that begin the page. The README repeats some of them."""
    short_name: str = ""
    """The description in the README, if `what` is too long to read at a glance."""

    def record(self, measured: float, *baselines: float | None) -> None:
        """Store mill's value of one round, and each baseline's, or None if it did not run."""
        if self.unit == COUNT or len(baselines) != len(self.baselines):
            raise ValueError(f"cannot record {self.what!r}: the values do not match the figure")
        if not all(value is None or math.isfinite(value) for value in (measured, *baselines)):
            raise ValueError(f"cannot record {self.what!r}: a value is not a finite number")
        _append_round(Round(self, measured, baselines))

    def record_count(self, events: int, *, among: int) -> None:
        """Store the events of one round, and the number of attempts in which they could occur."""
        if self.unit != COUNT or self.baselines:
            raise ValueError(f"cannot record {self.what!r}: it is not a count without baselines")
        _append_round(Round(self, events, attempts=among))


class Round(msgspec.Struct, frozen=True):
    """The values of one figure in one round."""

    figure: Figure
    measured: float
    baselines: tuple[float | None, ...] = ()
    attempts: int = 0


def _append_round(values: Round) -> None:
    # Written at once, so that a benchmark that crashes later cannot discard the round.
    with Path(os.environ[ROUNDS_FILE_ENV]).open("ab") as file:
        file.write(msgspec.json.encode(values) + b"\n")


def rounds(budget_s: float = 0.0, *, at_least: int = MIN_ROUNDS) -> Iterator[int]:
    """Yield round numbers from 0: `at_least` of them, and more until `budget_s` has passed.

    With `--trial`, yields only two. Prints the duration of slow rounds, to show progress.
    """
    if os.environ.get(TRIAL_ENV):
        budget_s, at_least = 0.0, min(at_least, TRIAL_ROUNDS)
    deadline = time.monotonic() + budget_s
    for number in itertools.count():
        started_at = time.monotonic()
        yield number
        if (elapsed_s := time.monotonic() - started_at) >= SLOW_ROUND_S:
            print(f"round {number + 1}: {elapsed_s:.1f} s", flush=True)
        if number + 1 >= at_least and time.monotonic() >= deadline:
            return


def in_turns[T](number: int, contenders: Sequence[T]) -> list[T]:
    """Return the contenders in their order for a round, so that each is first equally often."""
    first = number % len(contenders)
    return [*contenders[first:], *contenders[:first]]


def skip_benchmark(reason: str) -> NoReturn:
    """End a benchmark whose peer is not installed. The tables are written without its figures."""
    print(f"skipped: {reason}", flush=True)
    sys.exit(EXIT_SKIPPED)


def run_benchmark(main: Callable[[], object]) -> None:
    """Run a benchmark's `main`, which may be a coroutine function.

    A benchmark that was started by itself is restarted under `bench.runs`, which stores its rounds,
    prints its figures and cleans up after it.
    """
    if ROUNDS_FILE_ENV not in os.environ and not {"-h", "--help"} & set(sys.argv):
        name = Path(sys.argv[0]).stem
        os.execv(sys.executable, [sys.executable, "-m", "bench.runs", name, *sys.argv[1:]])
    treat_termination_as_interrupt()
    if inspect.iscoroutine(result := main()):
        asyncio.run(result)
