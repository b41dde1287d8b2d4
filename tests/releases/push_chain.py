"""Measure what a push costs in a chain in which each one ends the watch of the one before it.

    python -m tests.releases.push_chain

A shared machine changes its speed within seconds. So two clusters take turns, one early in its
chain and one late, and each push of the late one is compared with the early one's beside it.
"""

from __future__ import annotations

import gc
import multiprocessing
import statistics
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path

from tests.releases.plain_site import PlainSite, running_plain_site
from tests.side_effects.outside import run_git

EARLY = 20
LATE = 200
SAMPLES = 20
"""The pushes around each of those numbers that are measured."""


def push(site: PlainSite, number: int) -> float:
    """Push a commit, and return the processor seconds until it is deployed."""
    (site.stack.checkout / "app" / "v1").write_text(f"{number}\n")
    commit = site.stack.push("v2", "app", *["blog"] * (number == 1))
    run_git(site.stack.cluster.directory / "app.git", "repack", "-adq")  # as a forge does
    started_s = time.process_time()
    site.wait_until(
        lambda: site.state.sources["prod"].applied == commit and not site.state.running_deploys()
    )
    assert site.state.deploys_in_post_deploy_watch()
    return time.process_time() - started_s


def _run_chain(middle: int, turns: Connection) -> None:
    first = middle - SAMPLES // 2
    with tempfile.TemporaryDirectory() as directory, running_plain_site(Path(directory)) as site:
        for number in range(1, first):
            push(site, number)
        gc.collect()
        gc.freeze()  # the simulation keeps its whole log, which a node does not
        turns.send(None)
        for number in range(first, first + SAMPLES):
            turns.recv()
            turns.send(push(site, number))


def measure_growth() -> float:
    """Return the processor time of a late push, as a multiple of an early one's."""
    context = multiprocessing.get_context("fork")
    chains = []
    for middle in (EARLY, LATE):
        ours, theirs = context.Pipe()
        process = context.Process(target=_run_chain, args=(middle, theirs), daemon=True)
        process.start()
        theirs.close()
        chains.append((ours, process))
    for turns, _ in chains:
        turns.recv()
    ratios = []
    for _ in range(SAMPLES):
        early_s, late_s = (turns.send(None) or turns.recv() for turns, _ in chains)
        ratios.append(late_s / early_s)
    for _, process in chains:
        process.join()
    return statistics.median(ratios)


if __name__ == "__main__":
    print(f"push {LATE} costs {measure_growth():.2f} times as much as push {EARLY}")
