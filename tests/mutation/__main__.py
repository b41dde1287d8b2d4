"""Make seeded random mistakes in the critical code, and run the tests that each could affect.

A first run records which tests make each condition true or false. A mutant is killed if mypy
rejects it, or if such a test fails with it and passes without it. Mutants cannot mount or use
the network, and can write only to a disposable directory, so container tests kill none.
"""

import argparse
import ast
import contextlib
import hashlib
import json
import os
import queue
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, zip_longest
from pathlib import Path

import pytest

from tests.mutation.areas import AREAS, find_changed_lines, list_area_files
from tests.mutation.mutants import Mutant, add_probes, find_mutants
from tests.mutation.probe import SELECTION_ENV, TRACE_ENV
from tests.runner.parallel import CORES, ROOT
from tests.support.conda_programs import require_program

TEST_DIRECTORIES = (
    "alarms",
    "api",
    "cli",
    "edge",
    "executor",
    "fsm",
    "git",
    "importers",
    "language",
    "machines",
    "net",
    "node",
    "oci",
    "plan",
    "raft",
    "releases",
    "side_effects",
    "sim",
    "ui",
    "util",
)
FILE_CAPABILITIES = ("CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID")
"""Tests of volumes set owners. None of these allows a write to a read-only mount."""
SANDBOX_ATTEMPTS = 3
"""bwrap fails if another program unmounts something while it starts."""
FIRST_FILES = 5
"""Most mutants die in the closest test files, which are quick to collect."""


class Sandbox:
    """A copy of the checkout, whose tests see the rest of the machine read-only."""

    def __init__(self, directory: Path) -> None:
        self.tree = directory / "mill"
        ignored = shutil.ignore_patterns(".venv", ".git", ".mill-dev", ".soak", "build", "dist")
        shutil.copytree(ROOT, self.tree, ignore=ignored, symlinks=True)

    def write(self, file: str, source: str) -> None:
        path = self.tree / file
        path.write_text(source)
        for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
            bytecode.unlink()

    def run_module(self, *arguments: str, **env: str) -> subprocess.CompletedProcess:
        with tempfile.TemporaryDirectory(dir=self.tree.parent) as scratch:
            argv = [
                *("bwrap", "--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc"),
                *(
                    "--tmpfs",
                    "/run",
                    "--bind",
                    scratch,
                    "/tmp",
                    "--ro-bind",
                    sys.prefix,
                    sys.prefix,
                ),
                *("--bind", self.tree, self.tree, "--chdir", self.tree, "--cap-drop", "ALL"),
                *chain(*(("--cap-add", name) for name in FILE_CAPABILITIES)),
                *("--unshare-net", "--unshare-pid", "--unshare-ipc", "--die-with-parent"),
                "--new-session",
                *(sys.executable, "-m", *arguments),
            ]
            env |= {"PATH": os.environ["PATH"], "HOME": "/tmp", "PYTHONPATH": str(self.tree)}
            for _ in range(SANDBOX_ATTEMPTS):
                result = subprocess.run(argv, env=env, capture_output=True, text=True, check=False)
                if not result.stderr.startswith("bwrap: "):
                    return result
            raise RuntimeError(f"cannot start the sandbox: {result.stderr}")

    def run_files(self, *arguments: str, **env: str) -> list[dict]:
        """Run pytest, and return the probe's row for each test."""
        trace = self.tree / "trace.jsonl"
        trace.write_text("")
        result = self.run_module(
            *("pytest", "-q", "--tb=line", "-p", "tests.mutation.probe"),
            *("-m", "not (containers or browser or soak)", *arguments),
            **env | {TRACE_ENV: str(trace)},
        )
        if not trace.read_text():
            print(f"no test ran: {result.stdout[-500:]}{result.stderr[-500:]}", flush=True)
        return [json.loads(line) for line in trace.read_text().splitlines()]

    def find_failure(self, tests: list[str]) -> str:
        """Return the first of the tests that fails, or ""."""
        selection = self.tree / "selection.json"
        selection.write_text(json.dumps(tests))
        files = dict.fromkeys(map(file_of, tests))
        rows = self.run_files("-x", "--timeout=40", *files, **{SELECTION_ENV: str(selection)})
        return next((row["test"] for row in rows if row["failed"]), "")

    def trace(self, test_files: list[str], probed_files: set[str]) -> list[dict]:
        sources = {file: (self.tree / file).read_text() for file in probed_files}
        for file, source in sources.items():
            self.write(file, add_probes(file, source))
        rows = self.run_files("--continue-on-collection-errors", *test_files)
        for file, source in sources.items():
            self.write(file, source)
        failed = [row["test"] for row in rows if row["failed"]]
        print(f"traced {len(rows)} tests; left out, as they fail here: {failed}", flush=True)
        return [row for row in rows if row["outcomes"] and not row["failed"]]

    def find_killer(self, mutant: Mutant, rows: list[dict]) -> str:
        """Return the test or check that notices a mutant, or "" if it survives."""
        source = (self.tree / mutant.file).read_text()
        for tests in select_tests(mutant, rows):
            while tests:
                self.write(mutant.file, mutant.apply(source))
                failed = self.find_failure(tests)
                self.write(mutant.file, source)
                if not failed:
                    break
                if not self.find_failure([failed]):
                    return failed
                tests.remove(failed)
        self.write(mutant.file, mutant.apply(source))
        errors = self.run_module("mypy").stdout
        self.write(mutant.file, source)
        return "mypy" if f"{mutant.file}:" in errors else ""


def file_of(test: str) -> str:
    return test.partition("::")[0]


def select_tests(mutant: Mutant, rows: list[dict]) -> tuple[list[str], list[str]]:
    """Return the tests in which a mutant changes a value: those of the best files, and the others.

    Quick tests and those of a file with a similar name come first. Each further test of a file
    counts as slower, so that one large table does not use up the time.
    """
    outcomes = mutant.changed_outcomes
    affected = [row for row in rows if not outcomes.isdisjoint(row["outcomes"])]
    words = [word.rstrip("s") for word in Path(mutant.file).stem.split("_")]
    counts = Counter()
    costs = {}
    for row in sorted(affected, key=lambda row: row["duration_s"]):
        file = file_of(row["test"])
        counts[file] += 1
        similarity = 4 ** sum(word in file for word in words)
        costs[row["test"]] = row["duration_s"] * counts[file] ** 0.5 / similarity
    tests = sorted(costs, key=costs.get)
    best = list(dict.fromkeys(map(file_of, tests)))[:FIRST_FILES]
    first = [test for test in tests if file_of(test) in best]
    return first, [test for test in tests if file_of(test) not in best]


def shuffle_mutants(mutants: list[Mutant], seed: int) -> None:
    mutants.sort(key=lambda mutant: hashlib.sha256(f"{seed} {mutant.id}".encode()).digest())


def draw_changed_mutants(seed: int, commit: str) -> list[Mutant]:
    """Return the mutants of all lines that changed since a commit, in a random order."""
    mutants = []
    for file, lines in find_changed_lines(ROOT, commit).items():
        in_file = find_mutants(file, ast.parse((ROOT / file).read_text()))
        mutants += [mutant for mutant in in_file if mutant.node.lineno in lines]
    shuffle_mutants(mutants, seed)
    return mutants


def draw_mutants(seed: int) -> list[Mutant]:
    """Return all mutants in a random order, in which the areas take turns."""
    by_area = {area: [] for area in AREAS}
    for file, area in list_area_files(ROOT).items():
        by_area[area] += find_mutants(file, ast.parse((ROOT / file).read_text()))
    for mutants in by_area.values():
        shuffle_mutants(mutants, seed)
    return [mutant for mutant in chain(*zip_longest(*by_area.values())) if mutant]


def trace_tests(run_all, probed_files: set[str], cache: Path) -> list[dict]:
    """Return the probe's rows. Only the test files that changed since the `cache` are run.

    The rows only select tests, so outdated ones can let a mutant survive, but cannot kill one.
    """
    hashes = {
        str(path.relative_to(ROOT)): hashlib.sha256(path.read_bytes()).hexdigest()
        for directory in TEST_DIRECTORIES
        for path in sorted(ROOT.glob(f"tests/{directory}/**/test_*.py"))
    }
    old_hashes, rows = json.loads(cache.read_text()) if cache.exists() else ({}, [])
    current = {file for file in hashes if hashes[file] == old_hashes.get(file)}
    stale = [file for file in hashes if file not in current]
    rows = [row for row in rows if file_of(row["test"]) in current]
    print(f"tracing {len(stale)} test files", flush=True)
    batches = [stale[i : i + 30] for i in range(0, len(stale), 30)]
    rows += chain(*run_all(lambda sandbox, batch: sandbox.trace(batch, probed_files), batches))
    cache.parent.mkdir(parents=True, exist_ok=True)
    cache.write_text(json.dumps([hashes, rows]))
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("ids", nargs="*", help="mutants to run instead of random ones")
    parser.add_argument("--seed", type=int, default=3)
    parser.add_argument("--since", metavar="COMMIT", help="draw from the lines changed since then")
    parser.add_argument("--count", type=int, default=50)
    parser.add_argument("--jobs", type=int, default=CORES + 1)
    parser.add_argument("--retrace", action="store_true", help="also trace unchanged test files")
    options = parser.parse_args()
    if options.since:
        drawn = draw_changed_mutants(options.seed, options.since)
    else:
        drawn = draw_mutants(options.seed)
    known = {mutant.id: mutant for mutant in drawn}
    if unknown := set(options.ids) - set(known):
        parser.error(f"no such mutant: {' '.join(unknown)}")
    mutants = [known[name] for name in options.ids or list(known)[: options.count]]
    lines = Path(__file__).with_name("equivalent.txt").read_text().splitlines()
    equivalent = {line.partition(" ")[0] for line in lines}
    with contextlib.suppress(pytest.skip.Exception):  # the sandbox cannot install it
        os.environ["PATH"] += f":{require_program('sops').parent}"
    cache = ROOT / f"build/mutation-trace-{options.since or 'areas'}.json"
    if options.retrace:
        cache.unlink(missing_ok=True)
    totals = Counter(killed=0, equivalent=0, survived=0)
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(options.jobs) as pool:
        idle = queue.SimpleQueue()
        for number in range(options.jobs):
            idle.put(Sandbox(Path(directory, str(number))))

        def run_all(work, items):
            def run(item):
                sandbox = idle.get()
                try:
                    return work(sandbox, item)
                finally:
                    idle.put(sandbox)

            return pool.map(run, items)

        rows = trace_tests(run_all, {mutant.file for mutant in drawn}, cache)
        killers = run_all(lambda sandbox, mutant: sandbox.find_killer(mutant, rows), mutants)
        for mutant, killer in zip(mutants, killers, strict=True):
            result = "equivalent" if mutant.id in equivalent else "survived"
            detail = f"{sum(map(len, select_tests(mutant, rows)))} tests selected"
            if killer:
                result, detail = "killed", killer
            totals[result] += 1
            print(f"{result}: {mutant} ({detail})", flush=True)
    summary = ", ".join(f"{count} {result}" for result, count in totals.items())
    print(f"seed {options.seed}, {len(mutants)} of {len(known)} mutants: {summary}")
    return int(10 * totals["survived"] > totals["killed"] + totals["survived"])


if __name__ == "__main__":
    raise SystemExit(main())
