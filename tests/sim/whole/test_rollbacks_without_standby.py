"""The automatic rollback with `standby = false`, while leaders die and room is short."""

from __future__ import annotations

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.leader.admission.change_requests import RollbackRequest
from reconciler.fsm.state_records import DeployTrigger
from tests.sim.whole.sick_story import SickStory, run_sick_story, web
from tests.sim.whole.sicknesses import SICKNESSES, Sickness
from tests.sim.whole.traffic import FAILING_USER
from tests.sim.whole.users import service

pytestmark = pytest.mark.slow

WATCHED = {"watch_ms": 30_000, "watch_errors": 5, "standby": False}


def list_containers(story: SickStory, version: str) -> list[str]:
    return [
        alloc
        for node in story.world.present
        for alloc, container in node.containers.by_alloc.items()
        if container.request.image == f"{version}/web:ok" and container.exit_status is None
    ]


def release_without_traffic(story: SickStory, **changes: object) -> None:
    story.world.traffic.clients = 0
    story.deploy(web("v1", **WATCHED, **changes))
    story.deploy(web("v2", user=FAILING_USER, **WATCHED, **changes))
    assert not list_containers(story, "v1")


def wait_for_old_version(story: SickStory, replicas: int) -> None:
    def is_back() -> bool:
        assert story.list_versions(), "web is down"
        return story.list_versions() == ["v1"] * replicas

    story.recorder.until(is_back)


@pytest.mark.parametrize("fault", ["kill", pytest.param("crash", marks=pytest.mark.soak)])
def test_new_leader_finishes_the_rollback_although_it_sees_no_errors(fault: str) -> None:
    def tell(story: SickStory) -> None:
        release_without_traffic(story, replicas=2)
        story.world.traffic.clients = 20
        story.recorder.until(lambda: bool(list_containers(story, "v1")))
        assert story.list_versions() == ["v2", "v2"]
        story.world.traffic.clients = 0
        getattr(story.world, fault)(story.victim)
        wait_for_old_version(story, 2)

    run_sick_story(tell, "leader")


@pytest.mark.parametrize(
    "sickness", ["read-only-containers", pytest.param("hung-containerd", marks=pytest.mark.soak)]
)
def test_old_version_starts_elsewhere_if_its_node_is_sick(sickness: str) -> None:
    def tell(story: SickStory) -> None:
        release_without_traffic(story, replicas=2)
        story.infect(SICKNESSES[sickness])
        story.world.traffic.clients = 20
        wait_for_old_version(story, 2)

    run_sick_story(tell)


def test_rollback_switches_at_once_without_room() -> None:
    def tell(story: SickStory) -> None:
        size = {"memory_bytes": 15 * 10**8, "nodes": (story.victim.name,)}
        release_without_traffic(story, **size)
        story.deploy(service("filler", **size))
        story.world.traffic.clients = 20
        with story.within(10):
            story.recorder.until(lambda: story.list_versions() == ["v1"])

    run_sick_story(tell)


def test_rollback_switches_at_once_if_no_new_replica_is_healthy() -> None:
    def tell(story: SickStory) -> None:
        release_without_traffic(story)
        story.crash("web")
        story.recorder.until(lambda: bool(list_containers(story, "v1")))
        assert any(deploy.reverted_by for deploy in story.state.deploys.values())

    run_sick_story(tell)


def test_crash_during_the_start_of_the_old_version_does_not_repeat_that_start() -> None:
    def tell(story: SickStory) -> None:
        release_without_traffic(story)
        story.world.traffic.clients = 20
        story.recorder.until(lambda: bool(list_containers(story, "v1")))
        (old,) = list_containers(story, "v1")
        (new,) = list_containers(story, "v2")
        containers = story.victim.containers.by_alloc
        containers[old].serves_at_s = story.world.now_s + 2
        containers[new].mark_exited(ContainerExit(1, oom=False))
        with story.within(1):
            story.recorder.until(lambda: not story.state.oldest_watched_deploy_id)
        story.recorder.until(lambda: story.list_versions() == ["v1"])
        assert list_containers(story, "v1") == [old]

    run_sick_story(tell)


@pytest.mark.parametrize(("first", "second"), [(True, False), (False, True)])
def test_manual_rollback_keeps_no_standby_if_either_version_says_so(
    first: bool, second: bool
) -> None:
    def tell(story: SickStory) -> None:
        story.deploy(web("v1", watch_ms=30_000, standby=first))
        story.deploy(web("v2", watch_ms=30_000, standby=second))
        assert bool(list_containers(story, "v1")) == second
        story.request(RollbackRequest("web", None, DeployTrigger(kind="rollback")))
        assert story.list_versions() == ["v1"]
        assert not list_containers(story, "v2")

    run_sick_story(tell)


def test_rollback_waits_for_the_room_of_the_containers_that_are_stopping() -> None:
    def tell(story: SickStory) -> None:
        size = {"memory_bytes": 15 * 10**8, "nodes": (story.victim.name,)}
        story.deploy(web("v1", **WATCHED, **size))
        story.recorder.deploy("v2", web("v2", user=FAILING_USER, **WATCHED, **size))
        story.recorder.until(lambda: bool(list_containers(story, "v2")))
        story.infect(Sickness(delay_s=6))
        story.recorder.until(lambda: story.list_versions() == ["v2"])
        wait_for_old_version(story, 1)

    run_sick_story(tell)
