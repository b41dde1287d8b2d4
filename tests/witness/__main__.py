"""Run the witness: every fault at the leader and at the database's node, and three pairs of faults.

Results and logs are kept in build/witness/. Each cluster runs in its own process, and takes the
next round that no other has taken.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import multiprocessing
import os
import random
import shutil
import statistics
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path

import msgspec

from tests.proof.real_clients.images import DEBIAN_PACKAGES_DIR
from tests.runner.parallel import ROOT, end_at_the_first_signal
from tests.witness.operations import OPERATIONS
from tests.witness.quiet import list_false_alarms
from tests.witness.rounds import Round, RoundPlan, RoundResult
from tests.witness.server_events import FAULTS, PAIRS
from tests.witness.site import run_site

POSITIONS = ("leader", "database")


def plan_rounds(seed: int) -> list[RoundPlan]:
    """Pair every fault and position with an operation, using all operations equally often."""
    chance = random.Random(seed)
    names = [name for name in OPERATIONS if name != "none"]
    operations = itertools.cycle(chance.sample(names, len(names)))
    cases = [case for case in itertools.product(FAULTS, POSITIONS) if not FAULTS[case[0]].is_pair]
    chance.shuffle(cases)
    cases.sort(key=lambda case: bool(FAULTS[case[0]].operations))  # the short rounds come last
    plans = [RoundPlan("cut-off", "migration", "deploy", seed)]
    for fault, position in cases:
        suitable = FAULTS[fault].operations
        operation = chance.choice(suitable) if suitable else next(operations)
        plans.append(RoundPlan(fault, position, operation, seed))
    return plans


def select_rounds(options: argparse.Namespace) -> list[RoundPlan]:
    """Return the rounds that the options name, or else all."""
    seed = options.seed
    pairs = [RoundPlan(fault, position, "none", seed) for fault, position in PAIRS]
    plans = [parse_round(text, seed) for text in options.rounds]
    if options.pairs:
        plans += pairs
    plans += random.Random(seed).sample(plan_rounds(seed), options.sample)
    return plans or [*pairs, *plan_rounds(seed)]


def parse_round(text: str, seed: int) -> RoundPlan:
    fault, position, operation = [*text.split(":"), "", ""][:3]
    if (
        fault not in FAULTS
        or position not in (*POSITIONS, "migration", "node-1")
        or operation not in OPERATIONS
    ):
        raise SystemExit(
            f"error: {text} is not FAULT:POSITION:OPERATION\nfaults: {', '.join(FAULTS)}\n"
            f"positions: {', '.join(POSITIONS)}, migration, node-1\n"
            f"operations: {', '.join(OPERATIONS)}"
        )
    return RoundPlan(fault, position, operation, seed)


def take_rounds(plans: list[RoundPlan], output: Path) -> Iterator[RoundPlan]:
    """Yield the rounds that no other process has taken. A round's log file marks it as taken."""
    for plan in plans:
        with contextlib.suppress(FileExistsError):
            (output / f"{plan}.log").touch(exist_ok=False)
            yield plan


def run_cluster(
    plans: list[RoundPlan], checkout: Path | None, output: Path, is_mixed: bool
) -> None:
    """Run rounds on one cluster, which is replaced only if it does not recover."""
    end_at_the_first_signal()
    site, cluster_count = None, 0
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        for plan in take_rounds(plans, output):
            with (output / f"{plan}.log").open("w") as log, contextlib.redirect_stdout(log):
                current = None
                try:
                    if site is None:
                        cluster_count += 1
                        logs = output / f"cluster-{os.getpid()}-{cluster_count}"
                        logs.mkdir()
                        site = stack.enter_context(run_site(checkout, logs, is_mixed))
                    site.log(f"round {plan}; the agents log to {logs.name}")
                    current = Round(site, plan)
                    result = current.run()
                except Exception as error:  # noqa: BLE001 - one round fails alone
                    traceback.print_exc(file=log)
                    result = current.result if current else RoundResult(plan)
                    result.violations.append(f"not completed: {error!r:.300}")
                    result.has_recovered = False
                if not result.has_recovered:
                    site = None
                    stack.close()
            (output / f"{plan}.json").write_bytes(msgspec.json.encode(result))
            print(format_result(result), flush=True)


def format_result(result: RoundResult) -> str:
    lines = [f"{'FAILED' if result.violations else 'passed'} {result.plan}", *result.violations]
    if result.notified_after_s is not None:
        lines[0] += f", notified after {result.notified_after_s:.0f} s"
    return "\n    ".join([*lines, *(f"ran: {command}" for command in result.advice)])


def run_rounds(plans: list[RoundPlan], options: argparse.Namespace) -> bool:
    """Run the rounds that have no result yet, print a summary, and return whether all passed."""
    output = options.output
    for plan in plans:
        if not (output / f"{plan}.json").exists():
            (output / f"{plan}.log").unlink(missing_ok=True)
    print(
        f"{len(plans)} rounds on {options.clusters} clusters; the logs are in {output}", flush=True
    )
    workers = [
        multiprocessing.get_context("fork").Process(
            target=run_cluster, args=(plans, options.checkout, output, options.mixed)
        )
        for _ in range(options.clusters)
    ]
    for worker in workers:
        worker.start()
    try:
        for worker in workers:
            worker.join()
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.join()
    paths = [output / f"{plan}.json" for plan in plans]
    results = [msgspec.json.decode(p.read_bytes(), type=RoundResult) for p in paths if p.exists()]
    failed = [result for result in results if result.violations]
    print("", *map(format_result, failed), sep="\n")
    print(f"{len(results) - len(failed)} of {len(plans)} rounds passed")
    if sent := sum(result.notifications for result in results):
        right = sum(result.right_notifications for result in results)
        print(f"{right} of {sent} notifications were right ({right / sent:.0%})")
    if delays := [r.notified_after_s for r in results if r.notified_after_s is not None]:
        print(
            f"from the first failed request to the notification, in {len(delays)} outages: "
            f"median {statistics.median(delays):.0f} s, worst {max(delays):.0f} s"
        )
    return len(results) == len(plans) and not failed


def run_quiet_period(options: argparse.Namespace) -> bool:
    logs = options.output / f"quiet-{os.getpid()}"
    logs.mkdir()
    with run_site(options.checkout, logs) as site:
        problems = list_false_alarms(site, options.quiet * 60)
    print(
        *problems, f"{options.quiet} quiet minutes: {'FAILED' if problems else 'passed'}", sep="\n"
    )
    return not problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.witness", description=__doc__)
    parser.add_argument(
        "rounds", nargs="*", metavar="FAULT:POSITION:OPERATION", help="run only these rounds"
    )
    parser.add_argument("--pairs", action="store_true", help="run the rounds of two faults")
    parser.add_argument(
        "--sample", type=int, default=0, metavar="N", help="run N other rounds, drawn by the seed"
    )
    parser.add_argument("--seed", type=int, default=0, help="chooses operations and moments")
    parser.add_argument("--clusters", type=int, default=3, help="number of parallel clusters")
    parser.add_argument("--resume", action="store_true", help="keep the last run's results")
    parser.add_argument("--checkout", type=Path, help="test the mill in this directory")
    parser.add_argument("--mixed", action="store_true", help="use --checkout only on node-1")
    parser.add_argument("--output", type=Path, default=ROOT / "build/witness")
    parser.add_argument(
        "--quiet", type=int, metavar="MINUTES", help="instead of the rounds, run without a fault"
    )
    options = parser.parse_args()
    if not (DEBIAN_PACKAGES_DIR / "psycopg").exists():
        parser.error("the application needs psycopg: apt-get install python3-psycopg")
    options.output = options.output.resolve()
    options.output.mkdir(parents=True, exist_ok=True)
    if options.quiet:
        return int(not run_quiet_period(options))
    plans = select_rounds(options)
    if not options.resume:
        for path in options.output.glob("*:*:*.json"):
            path.unlink()
        for path in options.output.glob("cluster-*"):
            shutil.rmtree(path)
    return int(not run_rounds(plans, options))


if __name__ == "__main__":
    end_at_the_first_signal()
    sys.exit(main())
