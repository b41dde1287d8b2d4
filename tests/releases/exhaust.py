"""Explore every order of release events for some minutes: `python -m tests.releases.exhaust`.

With `--mutants`, check instead that the search finds each fault of `mutants.py`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
import time

import pytest
import structlog

from tests.releases.model import Exploration, create_world, explore
from tests.releases.mutants import MUTANTS

MAX_DEPTH, MAX_COMMITS = 30, 5


def _drop_event(*_: object) -> None:
    raise structlog.DropEvent


async def _explore_for(
    duration_s: float, depth: int, commits: int, *, is_gated: bool
) -> Exploration:
    start, started_s = await create_world(is_gated=is_gated), time.process_time()
    result = await explore(
        start, depth, commits, lambda: time.process_time() > started_s + duration_s
    )
    print(
        f"  {'with' if is_gated else 'without'} gates: {result.worlds} states, complete to depth "
        f"{result.depth}, {time.process_time() - started_s:.0f} s; {result.failure or 'passed'}",
        flush=True,
    )
    return result


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="of processor time")
    parser.add_argument("--depth", type=int, default=MAX_DEPTH)
    parser.add_argument("--commits", type=int, default=MAX_COMMITS)
    parser.add_argument("--mutants", action="store_true")
    options = parser.parse_args()
    structlog.configure(processors=[_drop_event])
    gc.freeze()
    gc.set_threshold(100_000)
    limits = options.minutes * 30, options.depth, options.commits
    if not options.mutants:
        results = [await _explore_for(*limits, is_gated=is_gated) for is_gated in (False, True)]
        return any(result.failure for result in results)
    survivors = 0
    for name, mutate in MUTANTS.items():
        print(name, flush=True)
        with pytest.MonkeyPatch.context() as patch:
            mutate(patch)
            is_gated = name.startswith(("offer", "keep", "promote"))
            survivors += not (await _explore_for(*limits, is_gated=is_gated)).failure
    return survivors


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
