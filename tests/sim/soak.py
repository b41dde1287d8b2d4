"""Run many seeds of all simulations, across invocations: `python -m tests.sim.soak --goal 10000`.

Each invocation resumes where the last one stopped. `.soak/seeds.json` records each range of seeds
with the hash of the code that ran it, so seeds of other code are not counted by mistake. A failing
seed is printed with the command that replays it, and the run continues. The exit status is 1 if any
seed has failed with the current code.
"""

from __future__ import annotations

import argparse
import hashlib
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import msgspec

from tests.sim import run as raft_simulation
from tests.sim.whole import run as cluster_simulation

ROOT = Path(__file__).parents[2]
STATE_FILE = ROOT / ".soak" / "seeds.json"
SEEDS_PER_BATCH = 10
"""Seeds of one simulation to run before switching to the next."""


@dataclass(frozen=True)
class SimulationKind:
    """One simulation. `replay` is its command line, to which the seed is added."""

    name: str
    run: Callable[[int], object]
    replay: str


def _raft_scenario(flag: str = "") -> SimulationKind:
    """Return the Raft simulation with the given scenario flag, if any."""
    kinds = {flag.replace("-", "_"): True} if flag else {}
    option = f" --{flag}" if flag else ""
    return SimulationKind(
        f"log {flag}".strip(),
        lambda seed: raft_simulation.run_seed(seed, **kinds),
        f"tests.sim.run{option} --seeds",
    )


SIMULATIONS = (
    _raft_scenario(),
    SimulationKind("whole", cluster_simulation.run, "tests.sim.whole.run --seeds"),
    *map(
        _raft_scenario,
        (
            "bad-disks",
            "lost-disks",
            "membership",
            "stale-acks",
            "rivals",
            "lost-names",
            "stale-reads",
            "old-disks",
        ),
    ),
)


class SeedRange(msgspec.Struct, omit_defaults=True):
    """Seeds [first, end) of one simulation, run with the code whose hash is `code`."""

    kind: str
    code: str
    first: int
    end: int
    failed: list[int] = []


class SoakHistory:
    """The persistent record of all seeds run in this checkout."""

    def __init__(self, path: Path, code: str) -> None:
        self._path, self.code = path, code
        self.ranges: list[SeedRange] = []
        if path.exists():
            self.ranges = msgspec.json.decode(path.read_bytes(), type=list[SeedRange])

    def next_seed(self, kind: str) -> int:
        """Return the first seed that has not been run."""
        return max((r.end for r in self.ranges if r.kind == kind), default=0)

    def add(self, kind: str, first: int, end: int, failed: list[int]) -> None:
        """Record a range of seeds and save the history."""
        last = next((r for r in reversed(self.ranges) if r.kind == kind), None)
        if last is not None and last.code == self.code and last.end == first:
            last.end = end
            last.failed.extend(failed)
        else:
            self.ranges.append(SeedRange(kind, self.code, first, end, failed))
        self._path.parent.mkdir(exist_ok=True)
        temp_path = self._path.with_suffix(".new")
        temp_path.write_bytes(msgspec.json.format(msgspec.json.encode(self.ranges)))
        temp_path.replace(self._path)

    def count(self, *, current_code: bool = False, kind: str = "") -> int:
        """Count the seeds that were run, optionally only with the current code or of one
        simulation.
        """
        return sum(r.end - r.first for r in self._filter_ranges(current_code, kind))

    def failures(self, *, current_code: bool = False) -> list[tuple[str, int]]:
        """Return the simulation name and seed of each failure."""
        return [(r.kind, seed) for r in self._filter_ranges(current_code, "") for seed in r.failed]

    def _filter_ranges(self, current_code: bool, kind: str) -> list[SeedRange]:
        return [
            r
            for r in self.ranges
            if (not current_code or r.code == self.code) and kind in ("", r.kind)
        ]


def code_hash(root: Path) -> str:
    """Hash all project files that the simulations run. They have no lazy imports, so `sys.modules`
    is complete.
    """
    files = {
        Path(module.__file__)
        for name, module in sys.modules.items()
        if name not in ("__main__", "__mp_main__", __name__) and getattr(module, "__file__", None)
    }
    digest = hashlib.sha256()
    for path in sorted(files):
        if path.is_relative_to(root) and "site-packages" not in path.parts:
            digest.update(f"{path.relative_to(root)}\0".encode())
            digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]


SeedBatch = tuple[int, int, int]
"""A batch of seeds: the index in SIMULATIONS, the first seed, and the end."""


def run_batch(batch: SeedBatch) -> list[int]:
    """Run a batch, print each failure immediately, and return the failed seeds."""
    number, first, end = batch
    logging.disable(logging.CRITICAL)
    kind, failed = SIMULATIONS[number], []
    for seed in range(first, end):
        try:
            kind.run(seed)
        except Exception as error:  # noqa: BLE001  # a failing seed is a result
            failed.append(seed)
            print(f"{kind.name} seed {seed} FAILED: {type(error).__name__}: {error}")
            print(f"  replay: python -m {kind.replay} {seed}", flush=True)
    return failed


def next_batches(soak: SoakHistory, goal: int) -> list[SeedBatch]:
    """Return the batches that remain until `goal` seeds have run with the current code.

    The simulations take turns.
    """
    batches: list[SeedBatch] = []
    remaining = goal - soak.count(current_code=True)
    next_seeds = [soak.next_seed(kind.name) for kind in SIMULATIONS]
    while remaining > 0:
        number = len(batches) % len(SIMULATIONS)
        first, size = next_seeds[number], min(SEEDS_PER_BATCH, remaining)
        batches.append((number, first, first + size))
        next_seeds[number] += size
        remaining -= size
    return batches


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--goal", type=int, default=10_000, help="how many seeds to run in total")
    parser.add_argument(
        "--minutes", type=float, default=float("inf"), help="stop after this many minutes"
    )
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="processes")
    parser.add_argument("--state", type=Path, default=STATE_FILE)
    options = parser.parse_args(arguments)
    soak = SoakHistory(options.state, code_hash(ROOT))
    ends_at = time.monotonic() + options.minutes * 60
    batches = next_batches(soak, options.goal)
    pool = ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork"))
    try:
        # All batches are queued at once, so that no process waits for the slowest simulation.
        for (number, first, end), failed in zip(batches, pool.map(run_batch, batches), strict=True):
            soak.add(SIMULATIONS[number].name, first, end, failed)
            if number == len(SIMULATIONS) - 1:
                print(f"{soak.count(current_code=True)} of {options.goal} seeds", flush=True)
            if time.monotonic() >= ends_at:
                break
    finally:
        pool.shutdown(cancel_futures=True)
    _print_summary(soak)
    return 1 if soak.failures(current_code=True) else 0


def _print_summary(soak: SoakHistory) -> None:
    for kind in SIMULATIONS:
        print(
            f"{kind.name}: {soak.count(kind=kind.name)} seeds, "
            f"{soak.count(current_code=True, kind=kind.name)} of them with the current code"
        )
    version_count = len({r.code for r in soak.ranges})
    print(
        f"{soak.count()} seeds, {soak.count(current_code=True)} of them with the current code "
        f"({soak.code}); {version_count} versions of the code in total; failed: "
        f"{len(soak.failures())}, with the current code {len(soak.failures(current_code=True))}"
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
