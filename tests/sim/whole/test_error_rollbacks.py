"""`watch_errors` in the whole-cluster simulation, also while leaders die."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.lifecycle.error_rate_monitor import QUERY_TIMEOUT_S
from reconciler.fsm.state_records import Deploy
from tests.sim.whole import stories
from tests.sim.whole.traffic import FAILING_USER
from tests.sim.whole.users import service

pytestmark = pytest.mark.slow

WEB = service("web", replicas=2, depends_on=(), watch_ms=15_000, watch_errors=5)


def switch_to_failing_version(recorder: stories.StoryRecorder, old_user: str = "1") -> str:
    """Deploy a version, give it traffic, replace it with a failing one, and return that deploy."""
    world = recorder.world
    recorder.deploy("the old version", replace(WEB, user=old_user))
    recorder.wait_for_deploys()
    until_s = world.now_s + 5
    recorder.until(lambda: world.now_s > until_s)
    recorder.deploy("the failing version", replace(WEB, user=FAILING_USER, memory_bytes=10**8))
    recorder.until(lambda: bool(world.cluster_invariants.newest.oldest_watched_deploy_id))
    return world.cluster_invariants.newest.oldest_watched_deploy_id


def finish_watch(recorder: stories.StoryRecorder, deploy: str) -> Deploy:
    recorder.until(lambda: not recorder.world.cluster_invariants.newest.oldest_watched_deploy_id)
    recorder.wait_for_deploys()
    return recorder.world.cluster_invariants.newest.deploys[deploy]


@pytest.mark.parametrize("fault", ["none", "kill", "crash"])
def test_failing_version_is_rolled_back_even_if_the_leader_dies(fault: str) -> None:
    def story(recorder: stories.StoryRecorder) -> None:
        world = recorder.world
        deploy = switch_to_failing_version(recorder)
        switched_s = world.now_s
        recorder.wait_for_deploys()
        assert world.cluster_invariants.newest.oldest_watched_deploy_id == deploy
        if fault != "none":
            getattr(world, fault)(recorder.wait_for_leader())
        recorder.until(lambda: not world.cluster_invariants.newest.oldest_watched_deploy_id)
        # One poll finds the errors, up to two confirm them, and each waits for a dead node.
        assert world.now_s - switched_s < (6 if fault == "none" else 6 + 3 * QUERY_TIMEOUT_S)
        state = world.cluster_invariants.newest
        record = state.deploys[deploy]
        assert record.reverted_by
        assert record.failure is not None
        assert "/checkout" in record.failure.reason
        spec = state.live_spec("web")
        assert spec is not None
        assert spec.user == "1"

    stories.run_story(story)


@pytest.mark.parametrize(
    ("clients", "old_user"),
    [
        pytest.param(0, "1", id="no traffic"),
        pytest.param(1, "1", id="one client"),
        pytest.param(20, FAILING_USER, id="old version failed equally"),
    ],
)
def test_version_stays_and_a_new_leader_records_its_requests(clients: int, old_user: str) -> None:
    def story(recorder: stories.StoryRecorder) -> None:
        recorder.world.traffic.clients = clients
        deploy = switch_to_failing_version(recorder, old_user)
        leader = recorder.wait_for_leader()
        recorder.world.kill(leader)
        recorder.until(
            lambda: any(node.leads for node in recorder.world.present if node is not leader)
        )
        recorder.world.restart(leader)
        record = finish_watch(recorder, deploy)
        assert not record.reverted_by
        assert record.watched_requests is not None
        assert 600 < record.watched_requests <= 750 if clients else record.watched_requests == 0

    stories.run_story(story)


@pytest.mark.parametrize("has_errors", [True, False])
def test_watch_waits_for_a_restarting_agent_only_if_it_has_seen_errors(has_errors: bool) -> None:
    def story(recorder: stories.StoryRecorder) -> None:
        world = recorder.world

        def serve(clients: int, duration_s: float) -> None:
            world.traffic.clients = clients
            until_s = world.now_s + duration_s
            recorder.until(lambda: world.now_s > until_s)

        serve(0, 0)
        deploy = switch_to_failing_version(recorder)
        serve(0, 10)
        allocs = world.cluster_invariants.newest.allocs_of_deploy(deploy)
        node = next(node for alloc in allocs if not (node := world.all_nodes[alloc.node]).leads)
        world.kill(node)
        serve(20 if has_errors else 0, 1)
        serve(0, 9)
        assert bool(world.cluster_invariants.newest.oldest_watched_deploy_id) == has_errors
        world.restart(node)
        assert bool(finish_watch(recorder, deploy).reverted_by) == has_errors

    stories.run_story(story)


def test_errors_of_a_deleted_service_do_not_roll_back_a_new_one_of_its_name() -> None:
    def story(recorder: stories.StoryRecorder) -> None:
        world = recorder.world

        def serve(spec, seconds: float) -> None:
            recorder.deploy("a version", spec)
            recorder.wait_for_deploys()
            until_s = world.now_s + seconds
            recorder.until(lambda: world.now_s > until_s)

        unwatched = replace(WEB, watch_ms=0, watch_errors=0)
        for user, seconds in (("1", 0), ("2", 0), (FAILING_USER, 5)):
            serve(replace(unwatched, user=user), seconds)
        recorder.deploy("the removal", prune=True)
        recorder.wait_for_deploys()
        serve(replace(unwatched, user="1"), 2)
        serve(replace(WEB, user="2"), 0)
        deploy = world.cluster_invariants.newest.oldest_watched_deploy_id
        assert not finish_watch(recorder, deploy).reverted_by

    stories.run_story(story)
