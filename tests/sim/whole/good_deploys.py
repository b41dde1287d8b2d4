"""Check that good deploys survive background errors: `python -m tests.sim.whole.good_deploys [N]`.

Each deploy runs in the whole-cluster simulation, and replaces `web` and `api`. They call each
other, and no check of the home page may meet two versions. Of 50 requests a second, 1 % fail.
Half the deploys have the default watch, and the others `watch_errors = 5`. Their watch is short,
because a false rollback is most likely in the first 200 requests: after those, 10 errors are not
above 5 %.
"""

from __future__ import annotations

import sys
from functools import partial

from msgspec.structs import replace

from reconciler.fsm.state_records import Deploy
from reconciler.language.spec import HealthCheckSpec, ServiceSpec
from tests.sim.whole import stories
from tests.sim.whole.users import service

DEPLOYS = 1_000
DEPLOYS_PER_CLUSTER = 10
"""The simulation slows down as a cluster's history grows."""
API = service("api", depends_on=())
HEALTH = HealthCheckSpec(kind="tcp", interval_ms=1_000, timeout_ms=500, deadline_ms=5_000)
SPECS = {
    "explicit": service("web", health=HEALTH, watch_ms=10_000, watch_errors=5),
    "default": service("web", depends_on=(), health=HEALTH),
}


def deploy_versions(
    web: ServiceSpec, numbers: range, records: list[Deploy], recorder: stories.StoryRecorder
) -> None:
    """Deploy one good version per number, and append each record once its watch has ended."""
    world = recorder.world
    world.traffic.rng.seed(numbers.start)
    world.traffic.background_share = 0.01
    world.traffic.has_backend = True
    recorder.deploy("the first version", web, API)
    recorder.wait_for_deploys()
    for number in numbers:
        recorder.deploy(
            "a good version", *(replace(s, user=str(1000 + number)) for s in (web, API))
        )
        recorder.until(lambda: bool(world.cluster_invariants.newest.oldest_watched_deploy_id))
        deploy = world.cluster_invariants.newest.oldest_watched_deploy_id
        recorder.until(lambda: not world.cluster_invariants.newest.oldest_watched_deploy_id)
        recorder.wait_for_deploys()
        records.append(world.cluster_invariants.newest.deploys[deploy])
    assert not world.traffic.mixed_checks, world.traffic.mixed_checks


def main(deploys: int) -> int:
    """Return 1 if a deploy did not pass its watch, or the watch saw no traffic."""
    records: list[Deploy] = []
    for start in range(0, deploys, DEPLOYS_PER_CLUSTER):
        numbers = range(start, min(deploys, start + DEPLOYS_PER_CLUSTER))
        web = [*SPECS.values()][start // DEPLOYS_PER_CLUSTER % 2]
        stories.run_story(partial(deploy_versions, web, numbers, records))
        if len(records) % 100 == 0:
            print(f"  {len(records)} of {deploys}", flush=True)
    reverted = sum(bool(record.reverted_by) for record in records)
    by_default = sum(record.has_default_watch for record in records)
    requests = [record.watched_requests or 0 for record in records]
    print(
        f"{len(records)} good deploys with 1 % background errors, {by_default} of them with the "
        f"default watch: {reverted} rolled back, {sum(requests)} requests watched"
    )
    return int(any(record.watch_result != "passed" for record in records) or not all(requests))


if __name__ == "__main__":
    raise SystemExit(main(int(sys.argv[1]) if len(sys.argv) > 1 else DEPLOYS))
