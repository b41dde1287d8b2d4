"""Count false rollbacks among good deploys: `python -m bench.false_reverts [N]`.

Simulated requests pass through the real counters of three nodes and the real decision, once a
second. `tests.sim.whole.good_deploys` does the same with a whole cluster, and takes longer.
"""

from __future__ import annotations

import random
import sys

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, publish
from reconciler.executor.agent.http_error_counts import RecentResponseCounter, ResponseCountsQuery
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.plan.error_rate_rollback import (
    ERROR_WINDOW_S,
    exceeds_error_limit,
    merge_response_counts,
)

DEPLOYS = 1_000
REQUESTS_PER_S = 50
ERROR_SHARE = 0.01
LIMIT_PERCENT = 5
WATCH_S = 60
CLIENTS = tuple(f"192.0.2.{number}" for number in range(20))


def count_rollbacks(deploys: int) -> int:
    """Deploy versions back to back, so that each one's traffic is the baseline of the next."""
    rng = random.Random(0)
    nodes = [RecentResponseCounter() for _ in range(3)]

    def serve(version: int, now_s: int) -> None:
        for node in rng.choices(nodes, k=REQUESTS_PER_S):
            node.record(
                now_s,
                AccessLogEntry(
                    alloc=str(version),
                    visitor=rng.choice(CLIENTS),
                    path="/",
                    status=500 if rng.random() < ERROR_SHARE else 200,
                ),
            )

    for now_s in range(ERROR_WINDOW_S):
        serve(0, now_s)
    rolled_back = set()
    for version in range(1, deploys + 1):
        for age_s in range(WATCH_S):
            now_s += 1
            serve(version, now_s)
            query = ResponseCountsQuery(
                new_allocs=(str(version),), old_allocs=(str(version - 1),), switch_age_s=age_s
            )
            reports = [node.report(query, now_s) for node in nodes]
            if exceeds_error_limit(
                merge_response_counts(report.new for report in reports),
                merge_response_counts(report.old for report in reports),
                LIMIT_PERCENT,
            ):
                rolled_back.add(version)
    return len(rolled_back)


def main(deploys: int) -> int:
    """Return 1 if any deploy would have been rolled back."""
    rollbacks = count_rollbacks(deploys)
    print(
        f"{deploys} good deploys with {ERROR_SHARE:.0%} background errors, each watched for "
        f"{WATCH_S} s at {REQUESTS_PER_S} requests a second: {rollbacks} rolled back"
    )
    publish(
        Figure(
            f"rollbacks among {deploys:,} simulated good deploys with {100 * ERROR_SHARE:g} % "
            "background errors",
            str(rollbacks),
            target="0",
        )
    )
    return 1 if rollbacks else 0


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main(int(sys.argv[1]) if len(sys.argv) > 1 else DEPLOYS))
