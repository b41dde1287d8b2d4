"""Run all benchmarks, and write their figures into docs/internals/benchmarks.md and the README.

Each runs in its own process. The pages are written only when every benchmark has published its
figures for the same code, also if some missed their targets.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from bench.cleanup import run_and_clean_up, treat_termination_as_interrupt
from bench.figures import FIGURES_FILE_ENV, load_figures
from bench.tables import describe_machine, write_tables

ROOT = Path(__file__).resolve().parents[1]
EXIT_INTERRUPTED = 130
BENCHMARKS = (
    "language",
    "plan",
    "log",
    "edge",
    "proxies",
    "certificates",
    "slow_clients",
    "cli",
    "deploy",
    "sources",
    "reverts",
    "error_reverts",
    "false_reverts",
    "backups",
    "recovery",
    "moves",
    "pushes",
    "builds",
    "push_to_response",
    "logs",
    "log_export",
    "idle",
    "schedules",
    "screen",
    "large_deploy",
    "growth",
    "forward",
    "service_names",
    "idle_pool",
)
"""Ordered from pure functions to end-to-end scenarios."""


def describe_code() -> str:
    """Return the last commit that changed the product, marked if there are uncommitted changes."""

    def git(*args: str) -> str:
        command = ["git", *args, "--", "reconciler", "requirements.lock"]
        return subprocess.check_output(command, cwd=ROOT, text=True).strip()

    return git("log", "-1", "--format=%h") + ("-dirty" if git("status", "--porcelain") else "")


def run_benchmark(name: str, results: Path) -> int:
    """Run one benchmark, keep its figures in `results`, and return its exit code."""
    partial = results / f"{name}.partial"
    partial.unlink(missing_ok=True)
    started_at = time.monotonic()
    exit_code = run_and_clean_up(
        [sys.executable, "-m", f"bench.{name}"],
        ROOT,
        {**os.environ, FIGURES_FILE_ENV: str(partial)},
    )
    # Benchmarks publish after their last measurement, so one that crashed has no figures.
    if partial.exists() and exit_code >= 0:
        partial.rename(results / f"{name}.jsonl")
    print(f"({time.monotonic() - started_at:.0f} s)", flush=True)
    return exit_code


def main() -> int:
    """Return 1 if a benchmark failed or missed its target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--resume", action="store_true", help="skip the benchmarks that the last run completed"
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="run only these benchmarks, and keep the last run's figures of the others",
    )
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(BENCHMARKS)):
        parser.error(f"no benchmark {unknown[0]}; choose from: {', '.join(BENCHMARKS)}")
    code = describe_code()
    results = ROOT / "build" / "bench" / code
    if not (options.resume or options.names):
        shutil.rmtree(results, ignore_errors=True)
    results.mkdir(parents=True, exist_ok=True)
    for name in options.names:
        (results / f"{name}.jsonl").unlink(missing_ok=True)
    nonzero_exits = set()
    for number, name in enumerate(BENCHMARKS, start=1):
        if name in (options.names or BENCHMARKS) and not (results / f"{name}.jsonl").exists():
            print(f"\n== {name} ({number} of {len(BENCHMARKS)})", flush=True)
            if run_benchmark(name, results):
                nonzero_exits.add(name)
    figures = {name: load_figures(results / f"{name}.jsonl") for name in BENCHMARKS}
    if failed := [name for name, published in figures.items() if not published]:
        print(
            "error: the pages are unchanged, because these benchmarks have no figures for this "
            f"code: {', '.join(failed)}\n"
            "hint: fix any errors above, then run: python -m bench --resume",
            file=sys.stderr,
        )
        return 1
    conditions = f"Commit `{code}`, on {time.strftime('%Y-%m-%d')}.\nMachine: {describe_machine()}."
    write_tables(ROOT, conditions, figures)
    print("\nwrote docs/internals/benchmarks.md and README.md")
    unsuccessful = [
        name
        for name, published in figures.items()
        if name in nonzero_exits or any(figure.misses_target for figure in published)
    ]
    if unsuccessful:
        print(f"missed their targets: {', '.join(unsuccessful)}", file=sys.stderr)
    return 1 if unsuccessful else 0


if __name__ == "__main__":
    treat_termination_as_interrupt()
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("interrupted; to continue, run: python -m bench --resume", file=sys.stderr)
        sys.exit(EXIT_INTERRUPTED)
