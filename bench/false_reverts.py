"""Count false rollbacks among good deploys.

Simulated requests pass through the real counters of three nodes and the real decision, once a
second. `tests.sim.whole.good_deploys` does the same with a whole cluster, and takes longer.
"""

from __future__ import annotations

import random

from bench.figures import COUNT, Figure, rounds, run_benchmark
from reconciler.executor.agent.http_error_counts import RecentResponseCounter, ResponseCountsQuery
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.plan.error_rate_rollback import (
    ERROR_WINDOW_S,
    exceeds_error_limit,
    merge_response_counts,
)

DEPLOYS_PER_ROUND, ROUNDS = 100, 5
REQUESTS_PER_S = 50
ERROR_SHARE = 0.01
LIMIT_PERCENT = 5
WATCH_S = 60
CLIENTS = tuple(f"192.0.2.{number}" for number in range(20))
FALSE_ROLLBACKS = Figure(
    f"simulated good deploys with {100 * ERROR_SHARE:g} % background errors that are rolled back",
    COUNT,
    limit=0,
)


def count_rollbacks(deploys: int, seed: int) -> int:
    """Deploy versions back to back, so that each one's traffic is the baseline of the next."""
    rng = random.Random(seed)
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
                new_allocs=(str(version),),
                old_allocs=(str(version - 1),),
                switch_age_s=age_s,
                with_visitors=True,
            )
            reports = [node.report(query, now_s) for node in nodes]
            if exceeds_error_limit(
                merge_response_counts(report.new for report in reports),
                merge_response_counts(report.old for report in reports),
                LIMIT_PERCENT,
            ):
                rolled_back.add(version)
    return len(rolled_back)


def main() -> None:
    for _ in rounds(at_least=ROUNDS):
        seed = random.getrandbits(32)  # With a fixed seed, a repeat would count the same deploys.
        if rollbacks := count_rollbacks(DEPLOYS_PER_ROUND, seed):
            print(f"{rollbacks} rolled back with the seed {seed}")
        FALSE_ROLLBACKS.record_count(rollbacks, among=DEPLOYS_PER_ROUND)


if __name__ == "__main__":
    run_benchmark(main)
