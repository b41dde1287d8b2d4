"""Run release stories: `python -m tests.releases.run --seeds 0..1000`.

The first story that violates each check is shrunk and printed as commands. To repeat one, pass its
steps: `python -m tests.releases.run --story 'push web; approve; rollback-source prod'`.
"""

from __future__ import annotations

import argparse
import gc
import re
import sys
import time
from functools import lru_cache, partial

import pytest

from tests.releases.mutants import MUTANTS
from tests.releases.story import draw_story, run_story, shrink_story

GC_THRESHOLD = 100_000

_run_once = lru_cache(256)(run_story)


def _violates(check: str, steps: list[str]) -> bool:
    return check in _run_once(tuple(steps)).checks


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="0..1000", help="a range, without its end")
    parser.add_argument("--story", help="steps, separated by semicolons")
    parser.add_argument("--no-shrink", action="store_true", help="print only the violations")
    parser.add_argument("--only", default="", help="report only the checks that match this pattern")
    parser.add_argument("--mutant", choices=MUTANTS, help="restore an old fault first")
    options = parser.parse_args()
    if options.mutant:
        MUTANTS[options.mutant](pytest.MonkeyPatch())
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    if options.story:
        result = run_story([step.strip() for step in options.story.split(";")])
        print(result)
        return bool(result.violations)
    seeds = range(*map(int, options.seeds.split("..")))
    failed_seeds: dict[str, list[int]] = {}
    for seed in seeds:
        steps = draw_story(seed)
        messages = dict(reversed(run_story(steps).violations))
        for check, message in messages.items():
            if not re.match(options.only, check):
                continue
            failed_seeds.setdefault(check, []).append(seed)
            if options.no_shrink:
                print(f"seed {seed}: {check}: {message}", flush=True)
            elif failed_seeds[check] == [seed]:
                shrunk = shrink_story(steps, partial(_violates, check))
                print(f"seed {seed} violates {check}: --story '{'; '.join(shrunk)}'")
                print(_run_once(tuple(shrunk)), end="\n\n", flush=True)
        if (seed + 1 - seeds.start) % 100 == 0:
            print(f"{seed + 1 - seeds.start} of {len(seeds)} seeds have run", flush=True)
    for check, failed in sorted(failed_seeds.items()):
        print(f"{check}: {len(failed)} seeds, such as {failed[:10]}")
    failures = len({seed for failed in failed_seeds.values() for seed in failed})
    print(f"{len(seeds)} seeds, {failures} failed, {time.process_time():.0f} s of processor time")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
