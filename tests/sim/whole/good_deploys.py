"""Check that good deploys survive background errors: `python -m tests.sim.whole.good_deploys [N]`.

Each deploy runs in the whole-cluster simulation with `watch_errors = 5`, at 50 requests a second of
which 1 % fail at random. The watch is short because a false rollback is most likely in the first
200 requests: after those, 10 errors are no longer above 5 %.
"""

from __future__ import annotations

import sys
from functools import partial

from msgspec.structs import replace

from reconciler.fsm.state_records import Deploy
from tests.sim.whole import stories
from tests.sim.whole.users import service

DEPLOYS = 1_000
DEPLOYS_PER_CLUSTER = 10
"""The simulation slows down as a cluster's history grows."""
WEB = service("web", depends_on=(), watch_ms=10_000, watch_errors=5)


def deploy_versions(numbers: range, records: list[Deploy], recorder: stories.StoryRecorder) -> None:
    """Deploy one good version per number, and append each record once its watch has ended."""
    world = recorder.world
    world.traffic.rng.seed(numbers.start)
    world.traffic.background_share = 0.01
    recorder.deploy("the first version", WEB)
    recorder.wait_for_deploys()
    for number in numbers:
        recorder.deploy("a good version", replace(WEB, user=str(1000 + number)))
        recorder.until(lambda: bool(world.cluster_invariants.newest.oldest_watched_deploy_id))
        deploy = world.cluster_invariants.newest.oldest_watched_deploy_id
        recorder.until(lambda: not world.cluster_invariants.newest.oldest_watched_deploy_id)
        recorder.wait_for_deploys()
        records.append(world.cluster_invariants.newest.deploys[deploy])


def main(deploys: int) -> int:
    """Return 1 if a deploy was rolled back, or its watch saw no traffic."""
    records: list[Deploy] = []
    for start in range(0, deploys, DEPLOYS_PER_CLUSTER):
        numbers = range(start, min(deploys, start + DEPLOYS_PER_CLUSTER))
        stories.run_story(partial(deploy_versions, numbers, records))
        if len(records) % 100 == 0:
            print(f"  {len(records)} of {deploys}", flush=True)
    reverted = sum(bool(record.reverted_by) for record in records)
    requests = [record.watched_requests or 0 for record in records]
    print(
        f"{len(records)} good deploys with 1 % background errors: {reverted} rolled back, "
        f"{sum(requests)} requests watched"
    )
    return 1 if reverted or not all(requests) else 0


if __name__ == "__main__":
    raise SystemExit(main(int(sys.argv[1]) if len(sys.argv) > 1 else DEPLOYS))
