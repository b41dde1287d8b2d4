"""Run the benchmarks, and write their figures into the manual and the READMEs.

Every run adds its rounds to those that already ran on the same commit of the product. The pages
are written once every benchmark has run on that commit, also if some failed or missed a target.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from bench.cleanup import treat_termination_as_interrupt
from bench.runs import BENCHMARKS, EXIT_INTERRUPTED, TRIAL_FLAG, has_missed_target, run_and_store
from bench.store import RoundStore
from bench.tables import ROOT, write_tables


def main(arguments: Sequence[str], store: RoundStore, benchmarks: Sequence[str]) -> int:
    """Return 1 if a target is missed, or if the latest run of a benchmark failed."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument(
        "--resume", action="store_true", help="skip the benchmarks whose latest run finished"
    )
    parser.add_argument(
        TRIAL_FLAG, action="store_true", help="run two rounds for debugging, which do not count"
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these benchmarks")
    options = parser.parse_args(arguments)
    if unknown := sorted(set(options.names) - set(benchmarks)):
        parser.error(f"no benchmark {unknown[0]}; choose from: {', '.join(benchmarks)}")
    selected = [store.load_results(name) for name in options.names or benchmarks]
    if options.resume:
        selected = [item for item in selected if not item.runs or item.has_last_run_failed]
        selected.sort(key=lambda item: item.runs)  # One that keeps failing goes last.
    successes = []
    for number, item in enumerate(selected, start=1):
        print(f"\n== {item.name} ({number} of {len(selected)})", flush=True)
        successes.append(run_and_store(store, item.name, [TRIAL_FLAG] if options.trial else []))
    if options.trial:
        return 0 if all(successes) else 1
    if RoundStore(store.root).commit != store.commit:
        raise SystemExit(
            "error: the pages are unchanged, because the product changed during the run\n"
            "hint: run the benchmarks again, in a checkout that nobody edits"
        )
    return publish_results(store, benchmarks)


def publish_results(store: RoundStore, benchmarks: Sequence[str]) -> int:
    """Write the pages if every benchmark has run, list the problems, and return the exit code."""
    results = [store.load_results(name) for name in benchmarks]
    if missing := [item.name for item in results if not item.runs]:
        print(
            f"\nthe pages are unchanged, because these benchmarks have not run on {store.commit}: "
            f"{', '.join(missing)}\nhint: to run them, use: python -m bench --resume"
        )
    else:
        write_tables(store.root, store.commit, results)
        print("\nwrote README.md, bench/README.md and docs/internals/benchmarks.md")
    if missed := [item.name for item in results if has_missed_target(item.summaries)]:
        print(f"error: these benchmarks missed a target: {', '.join(missed)}", file=sys.stderr)
    if failed := [item.name for item in results if item.has_last_run_failed]:
        print(
            f"error: these benchmarks failed: {', '.join(failed)}\n"
            "hint: fix the errors above, then run: python -m bench --resume",
            file=sys.stderr,
        )
    return 1 if missed or failed else 0


if __name__ == "__main__":
    treat_termination_as_interrupt()
    try:
        sys.exit(main(sys.argv[1:], RoundStore(ROOT), BENCHMARKS))
    except KeyboardInterrupt:
        print("interrupted; to continue, run: python -m bench --resume", file=sys.stderr)
        sys.exit(EXIT_INTERRUPTED)
