"""Explore every order of release events for some minutes: `python -m tests.releases.exhaust`.

With `--mutants`, check instead that the search finds each fault of `mutants.py`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import structlog

from tests.releases.bug_model import (
    HELD_BEHIND_GATES,
    BugWorld,
    HotfixTableWorld,
    HotfixWorld,
    run_events,
)
from tests.releases.model import Exploration, World, create_world, explore
from tests.releases.mutants import MUTANTS

MAX_DEPTH, MAX_COMMITS = 30, 5


def drop_event(*_: object) -> None:
    raise structlog.DropEvent


STARTS: dict[str, Callable[[], Awaitable[World]]] = {
    "without gates": partial(create_world, is_gated=False),
    "with gates": partial(create_world, is_gated=True),
    "bugs without gates": partial(create_world, is_gated=False, kind=BugWorld),
    "bugs with gates": partial(run_events, HELD_BEHIND_GATES),
    "bugs with hotfixes": partial(create_world, is_gated=False, kind=HotfixWorld),
    "the table for hotfixes": partial(create_world, is_gated=False, kind=HotfixTableWorld),
}


def _choose_start(mutant: str) -> str:
    if mutant.startswith("table"):
        return "the table for hotfixes"
    if mutant.startswith("forget"):
        return "bugs with hotfixes"
    if mutant.startswith(("release", "restore_without_watches")):
        return "bugs with gates"
    if mutant.startswith(("mark", "restore", "end_hold", "end_watch_by", "pass", "revert")):
        return "bugs without gates"
    return "with gates" if mutant.startswith(("offer", "keep", "promote")) else "without gates"


async def _explore_for(duration_s: float, depth: int, commits: int, name: str) -> Exploration:
    start, started_s = await STARTS[name](), time.process_time()
    result = await explore(
        start, depth, commits, lambda: time.process_time() > started_s + duration_s
    )
    print(
        f"  {name}: {result.worlds} states, complete to depth "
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
    structlog.configure(processors=[drop_event])
    gc.freeze()
    gc.set_threshold(100_000)
    limits = options.minutes * 60 / len(STARTS), options.depth, options.commits
    if not options.mutants:
        results = [await _explore_for(*limits, name) for name in STARTS]
        return any(result.failure for result in results)
    survivors = 0
    for name, mutate in MUTANTS.items():
        print(name, flush=True)
        with pytest.MonkeyPatch.context() as patch:
            mutate(patch)
            survivors += not (await _explore_for(*limits, _choose_start(name))).failure
    return survivors


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
