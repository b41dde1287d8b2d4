"""Run incidents on mill and behind nginx, and print the share of right responses on both sides."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.proof.incidents.runner import Result, run_incidents
from tests.proof.incidents.table import INCIDENTS


def print_result(result: Result) -> None:
    verdict = f"FAILED, {result.violation}" if result.violation else "passed"
    print(f"{time.strftime('%X')} {result.name}: {verdict} ({result.summary})", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.proof.incidents", description=__doc__)
    parser.add_argument("--incidents", nargs="+", choices=INCIDENTS, default=list(INCIDENTS))
    parser.add_argument("--nodes", type=int, default=3, help="the number of nodes; default: 3")
    parser.add_argument("--mill", type=Path, metavar="CHECKOUT", help="another version to test")
    options = parser.parse_args()
    incidents = {name: INCIDENTS[name] for name in options.incidents}
    print(f"running {len(incidents)} incidents; all of them take about 20 minutes", flush=True)
    with tempfile.TemporaryDirectory() as directory:
        tree = options.mill and options.mill.resolve()
        results = run_incidents(incidents, options.nodes, Path(directory), tree, print_result)
    passed = sum(not result.violation for result in results)
    print(f"{passed} of {len(results)} incidents passed")
    return int(passed < len(results))


if __name__ == "__main__":
    sys.exit(main())
