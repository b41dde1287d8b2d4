"""The failures that make a node suspect, and the workloads that must stay on a suspect node."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.suspect_nodes import SUSPICION_S
from reconciler.executor.leader.tasks.on_demand_runs import TaskOperations
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.fsm import commands as c
from reconciler.language.spec import Volume
from tests.sim.whole.helpers import send
from tests.sim.whole.sick_story import SickStory, run_sick_story, web
from tests.sim.whole.sicknesses import HEALTHY, SICKNESSES, Sickness, report_disk
from tests.sim.whole.users import task
from tests.support.fault_points import sample_points

DNS_FAULT = Sickness(reported=SICKNESSES["no-dns"].reported)
CANNOT_CREATE = Sickness(("start",), "input/output error")
Story = Callable[[SickStory], None]
STORIES: list[Story] = []


def case(tell: Story) -> Story:
    STORIES.append(tell)
    return tell


@case
def singleton_stays_without_proof_of_its_end(story: SickStory) -> None:
    story.deploy(web("v1", singleton=True))
    story.infect(Sickness(("start", "stop"), "unknown service", reported=DNS_FAULT.reported))
    (container,) = story.victim.containers.by_alloc.values()
    container.serves_at_s = float("inf")
    story.wait(45)
    assert story.list_serving() == []
    story.infect(DNS_FAULT)
    story.wait_until_moved()


@case
def singleton_moves_once_its_node_confirms_the_stop(story: SickStory) -> None:
    story.deploy(web("v1", singleton=True))
    story.infect(CANNOT_CREATE)
    story.crash("web")
    story.wait_until_moved()


@case
def singletons_deploy_leaves_a_node_that_cannot_create_it(story: SickStory) -> None:
    story.deploy(web("v1", singleton=True))
    story.infect(CANNOT_CREATE)
    assert story.deploy(web("v2", singleton=True)).outcome == "deployed"


@case
def moved_replica_is_spread_among_those_of_its_own_version(story: SickStory) -> None:
    story.deploy(web("v1", replicas=2))
    story.infect(CANNOT_CREATE)
    story.deploy(web("v2", replicas=2))
    assert sorted(story.list_nodes()) == [node.name for node in story.others]


@case
def suspicion_ends_and_nothing_moves_back(story: SickStory) -> None:
    story.infect(SICKNESSES["no-room"])
    story.deploy(web("v1"))
    assert "could not pull" in story.find_suspects()[story.victim.name]
    story.infect(HEALTHY)
    story.deploy(web("v2", replicas=3))
    serving = story.list_serving()
    assert story.victim.name not in story.list_nodes()
    for _ in range(2):
        story.wait(SUSPICION_S / 2)
    assert (story.find_suspects(), story.list_serving()) == ({}, serving)


@case
def bad_images_exits_and_a_filling_disk_make_no_suspect(story: SickStory) -> None:
    story.infect(Sickness(reported=report_disk(100 << 20)))
    for tag in ("exits", "sick"):
        bad = replace(web("v1"), image=f"registry/web:{tag}")
        story.deploy(bad)
    story.deploy(web("v1", replicas=3))
    story.crash("web")
    story.wait(10)
    assert story.find_suspects() == {}
    assert story.victim.name in story.list_nodes()


@case
def pull_that_fails_everywhere_names_the_node_and_makes_no_suspect(story: SickStory) -> None:
    for node in story.world.present:
        story.infect(SICKNESSES["no-room"], node)
    failure = story.deploy(web("v1")).failure
    assert failure is not None
    assert f"cannot pull v1/web:ok on {failure.node}: " in failure.reason
    for node in story.world.present:
        story.infect(HEALTHY, node)
    assert story.deploy(web("v1")).outcome == "deployed"
    assert story.find_suspects() == {}


@case
def service_with_a_volume_restarts_and_deploys_on_a_suspect(story: SickStory) -> None:
    volumes = (Volume(name="data", path="/data", size_bytes=10**9),)
    story.deploy(web("v1", volumes=volumes))
    story.infect(DNS_FAULT)
    story.recorder.until(lambda: bool(story.find_suspects()))
    story.crash("web")
    story.recorder.until(lambda: bool(story.list_serving()))
    story.deploy(web("v2", volumes=volumes))
    assert story.list_serving() == [("v2", story.victim.name)]


@case
def cluster_of_only_suspects_spreads_and_restarts_in_place(story: SickStory) -> None:
    for node in story.world.present:
        story.infect(DNS_FAULT, node)
    story.recorder.until(lambda: len(story.find_suspects()) == 3)
    story.deploy(web("v1", replicas=3))
    allocs = set(story.state.allocations)
    story.crash("web")
    story.recorder.until(lambda: len(set(story.list_nodes())) == 3)
    assert set(story.state.allocations) == allocs


@case
def suspect_gets_what_fits_nowhere_else(story: SickStory) -> None:
    story.infect(DNS_FAULT)
    story.recorder.until(lambda: bool(story.find_suspects()))
    story.deploy(web("v1", per_node=True))
    assert len(set(story.list_nodes())) == 3
    story.deploy(web("v2", memory_bytes=3 * 10**9))
    assert story.list_serving() == [("v2", story.victim.name)]


@case
def replica_that_no_node_can_create_does_not_circle(story: SickStory) -> None:
    story.deploy(web("v1"))
    for node in story.world.present:
        story.infect(CANNOT_CREATE, node)
    story.crash("web")
    for _ in range(3):
        story.wait(SUSPICION_S / 2)
    assert sum(alloc.service == "web" for alloc in story.state.allocations.values()) == 3
    assert story.find_suspects() == {}


@case
def drain_leaves_out_a_node_that_fails_the_replacement(story: SickStory) -> None:
    story.deploy(web("v1", replicas=2))
    (drained,) = set(story.list_nodes()) - {story.victim.name}
    (spare,) = (node for node in story.others if node.name != drained)
    story.infect(CANNOT_CREATE, spare)
    send(story.recorder, lambda process: process.ledger.propose_command(c.DrainNode(drained)))
    story.recorder.until(lambda: story.list_nodes() == [story.victim.name] * 2)


@case
def rolling_deploy_passes_a_replica_that_cannot_be_stopped(story: SickStory) -> None:
    story.deploy(web("v1", replicas=3))
    story.infect(SICKNESSES["damaged-containerd"])
    assert story.deploy(web("v2", replicas=3, strategy="rolling")).outcome == "deployed"
    assert story.list_versions() == ["v2"] * 3


@case
def migration_runs_once_on_another_node(story: SickStory) -> None:
    story.infect(SICKNESSES["no-registry"])
    assert story.deploy(tasks=(task("migrate", run="before"),)).outcome == "deployed"
    assert story.world.cluster_invariants.runs == 1


@case
def requested_run_moves_before_its_request_returns(story: SickStory) -> None:
    story.deploy(tasks=(task("report"),))
    story.infect(CANNOT_CREATE)
    leader = story.recorder.wait_for_leader().process
    assert leader is not None
    operations = TaskOperations(leader.ledger, leader.deploys.admission, leader.leadership.agents)
    request = operations.start_on_demand_run(StartTaskRunRequest(task="report"), "t", "key")
    response = leader.loop.create_task(request)
    story.recorder.until(response.done)
    assert response.result().node != story.victim.name


@case
def pull_that_never_ends_leaves_a_suspect(story: SickStory) -> None:
    story.infect(Sickness(delay_s=1e6, reported=DNS_FAULT.reported, reported_after_s=5))
    assert story.deploy(web("v1")).outcome == "deployed"


@case
def retry_finds_the_only_healthy_node(story: SickStory) -> None:
    story.infect(CANNOT_CREATE)
    story.infect(CANNOT_CREATE, story.others[0])
    story.release(web("v1"))
    assert story.list_nodes() == [story.others[1].name]


@case
def new_leader_finishes_a_moved_pull(story: SickStory) -> None:
    story.infect(SICKNESSES["no-room"])
    story.recorder.deploy("web is deployed", web("v1", replicas=3))
    story.recorder.until(
        lambda: any(a.status == "failed" for a in story.state.allocations.values())
    )
    leader = story.recorder.wait_for_leader()
    story.world.kill(leader)
    story.world.restart(leader)
    story.recorder.wait_for_deploys()
    assert story.list_versions() == ["v1"] * 3


@case
def watch_rolls_back_a_release_that_crashes_on_a_suspect(story: SickStory) -> None:
    story.deploy(web("v1"))
    story.deploy(web("v2", watch_ms=60_000))
    story.infect(DNS_FAULT)
    story.recorder.until(lambda: bool(story.find_suspects()))
    story.crash("web")
    story.recorder.until(lambda: story.list_versions() == ["v1"])


@case
def singleton_that_cannot_be_stopped_keeps_serving_through_a_deploy(story: SickStory) -> None:
    story.deploy(web("v1", singleton=True))
    story.infect(SICKNESSES["dead-containerd"])
    story.recorder.until(lambda: bool(story.find_suspects()))
    assert story.deploy(web("v2", singleton=True)).outcome == "rolled_back"
    assert story.list_serving() == [("v1", story.victim.name)]


@case
def outage_of_the_registry_makes_no_suspect_if_one_node_has_the_image(story: SickStory) -> None:
    story.deploy(web("v1", nodes=(story.others[0].name,)))
    for node in story.world.present:
        story.infect(SICKNESSES["no-registry"], node)
    assert story.deploy(web("v1", replicas=3)).outcome == "deployed"
    assert story.deploy(web("v2")).outcome == "rolled_back"
    assert story.find_suspects() == {}


@case
def crashing_program_leaves_a_suspect_only_once(story: SickStory) -> None:
    story.deploy(web("v1"))
    story.infect(DNS_FAULT)
    story.recorder.until(lambda: bool(story.find_suspects()))
    for _ in range(4):
        story.crash("web", story.world.all_nodes[story.list_nodes()[0]])
        story.recorder.until(lambda: bool(story.list_serving()))
    assert sum(alloc.service == "web" for alloc in story.state.allocations.values()) == 2
    assert list(story.find_suspects()) == [story.victim.name]


@pytest.mark.slow
@pytest.mark.parametrize("tell", sample_points(STORIES, 17, 1))
def test_suspect_node(tell: Story) -> None:
    run_sick_story(tell)


@pytest.mark.slow
def test_singleton_is_not_replaced_while_its_slow_stop_lasts() -> None:
    def tell(story: SickStory) -> None:
        story.deploy(web("v1", singleton=True))
        story.infect(Sickness(delay_s=8, reported=DNS_FAULT.reported))
        (container,) = story.victim.containers.by_alloc.values()
        container.serves_at_s = float("inf")
        story.recorder.until(
            lambda: any(
                other.request.service == "web"
                for node in story.others
                for other in node.containers.by_alloc.values()
            )
        )
        assert container.exit_status is not None

    run_sick_story(tell)
