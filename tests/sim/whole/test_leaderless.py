"""A node restarts its own containers while it has no leader, within limits."""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import pytest
from msgspec.structs import replace

from reconciler.executor.agent import alloc_supervisor
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.leader.admission.change_requests import ScaleRequest
from reconciler.executor.leader.rehearsal.simulation_fakes import SimulatedContainer
from reconciler.executor.requests import DeployTrigger
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, BackupJob, VolumeBackups, VolumeMove
from reconciler.language.spec import ServiceSpec
from reconciler.node import local_restarts
from reconciler.node.restart_records import RestartRecordSyncer
from tests.sim.invariants import InvariantViolationError
from tests.sim.progress import ignore_progress
from tests.sim.whole import leaderless, stories
from tests.sim.whole.invariants import serving_endpoints
from tests.sim.whole.leaderless import DB, cut_off, reboot
from tests.sim.whole.users import service
from tests.sim.whole.world import SimClusterNode

pytestmark = pytest.mark.slow

WEB = service("web", replicas=3, depends_on=())
LONGER_THAN_ANY_WAIT_S = local_restarts.STARTUP_WAIT_S + 2


@dataclass
class DeployedService:
    """A deployed service, and one of its allocations: on a follower, if it has one there."""

    recorder: stories.StoryRecorder
    node: SimClusterNode
    alloc: str

    @property
    def state(self) -> State:
        return self.recorder.world.cluster_invariants.newest

    @property
    def record(self) -> Allocation:
        return self.state.allocations[self.alloc]

    @property
    def container(self) -> SimulatedContainer | None:
        container = self.node.containers.by_alloc.get(self.alloc)
        return container if container and container.exit_status is None else None

    @property
    def is_routed(self) -> bool:
        return self.record.address in {ip for _, ip, _ in serving_endpoints(self.node.edge)}

    def advance(self, duration_s: float) -> None:
        end_s = self.recorder.world.now_s + duration_s
        self.recorder.until(lambda: self.recorder.world.now_s >= end_s)

    def lose_quorum(self) -> None:
        for other in self.recorder.world.present:
            if other is not self.node:
                self.recorder.world.crash(other)

    def exit_container(self, code: int = 1) -> None:
        assert self.container is not None
        self.container.mark_exited(ContainerExit(code, oom=False))

    def wait_for_container(self) -> float:
        """Wait until the container runs, and return how long that took."""
        started_s = self.recorder.world.now_s
        self.recorder.until(lambda: self.container is not None)
        return self.recorder.world.now_s - started_s


def play(story: Callable[[DeployedService], None], spec: ServiceSpec = WEB) -> None:
    def run(recorder: stories.StoryRecorder) -> None:
        recorder.deploy("the service", spec)
        recorder.wait_for_deploys()
        world = recorder.world
        allocs = world.cluster_invariants.newest.allocations.values()
        alloc = min(allocs, key=lambda alloc: world.all_nodes[alloc.node].leads)
        scene = DeployedService(recorder, world.all_nodes[alloc.node], alloc.id)
        scene.advance(2)
        story(scene)

    stories.run_story(run)


def test_crashes_back_off_and_are_recorded_when_the_leader_returns() -> None:
    def story(scene: DeployedService) -> None:
        scene.lose_quorum()
        scene.advance(LONGER_THAN_ANY_WAIT_S)
        waits_s = []
        for code in (0, 1, 1):  # a planned exit needs no backoff
            scene.exit_container(code)
            waits_s.append(scene.wait_for_container())
            scene.container.serves_at_s = scene.recorder.world.now_s + 2
            scene.advance(1.5)
            assert not scene.is_routed
            scene.recorder.until(lambda: scene.is_routed)
        for wait_s, (low_s, high_s) in zip(waits_s, pairwise((0, 1, 5, 30)), strict=True):
            assert low_s <= wait_s < high_s
        container = scene.container
        scene.recorder.world.heal()
        scene.recorder.until(lambda: scene.record.local_restarts == 3 or not scene.is_routed)
        assert scene.is_routed
        assert scene.container is container
        assert "3 times without a leader: exited with code 1" in scene.recorder.text()
        scene.exit_container()
        scene.wait_for_container()
        assert (scene.record.restarts, scene.record.local_restarts) == (1, 3)

    play(story)


def test_rebooted_node_never_routes_to_the_container_that_it_lost() -> None:
    def story(scene: DeployedService) -> None:
        scene.lose_quorum()
        reboot(scene.recorder.world, scene.node)
        scene.recorder.until(lambda: scene.is_routed or scene.container is not None)
        assert scene.node.edge.hosts
        assert not scene.is_routed

    play(story)


def test_reboot_starts_the_service_and_leader_waits_until_it_is_healthy() -> None:
    def story(scene: DeployedService) -> None:
        scene.lose_quorum()
        reboot(scene.recorder.world, scene.node)
        assert scene.wait_for_container() >= local_restarts.STARTUP_WAIT_S
        assert not any(mount.new for mount in scene.container.request.mounts)
        scene.recorder.world.heal()
        scene.container.serves_at_s = scene.recorder.world.now_s + 4
        scene.recorder.until(lambda: scene.record.status != "healthy" or scene.is_routed)
        assert not scene.is_routed
        scene.recorder.until(lambda: scene.record.status == "healthy" and scene.is_routed)

    play(story, DB)


def test_replicas_that_all_refuse_connections_are_restarted_one_at_a_time() -> None:
    def story(scene: DeployedService) -> None:
        scene.lose_quorum()
        scene.advance(LONGER_THAN_ANY_WAIT_S)
        containers = scene.node.containers.by_alloc
        old = dict(containers)
        assert len(old) == 2

        def count_restarted() -> int:
            return sum(containers.get(alloc) is not old[alloc] for alloc in old)

        for container in old.values():
            container.serves_at_s = float("inf")
        scene.recorder.until(lambda: count_restarted() > 0)
        (first,) = (alloc for alloc in old if containers.get(alloc) is not old[alloc])
        scene.recorder.until(lambda: first in containers)
        containers[first].serves_at_s = scene.recorder.world.now_s + 3
        scene.advance(2.5)
        assert count_restarted() == 1
        scene.recorder.until(lambda: count_restarted() == 2)

    health = replace(WEB.health, kind="tcp", command=())
    play(story, replace(WEB, replicas=2, nodes=("n1",), health=health))


def _lose_election(scene: DeployedService) -> None:
    scene.recorder.world.kill(scene.recorder.wait_for_leader())


def _fill_disk(scene: DeployedService) -> None:
    scene.node.disk.full = True
    scene.node.close()


def _lose_raft_traffic(scene: DeployedService) -> None:
    cut_off(scene.recorder.world, scene.node, raft=True, agents=False)


@pytest.mark.parametrize("fault", [_lose_election, _fill_disk, _lose_raft_traffic])
def test_node_leaves_restarts_to_a_leader_that_reaches_its_agent(
    fault: Callable[[DeployedService], None],
) -> None:
    def story(scene: DeployedService) -> None:
        scene.advance(local_restarts.STARTUP_WAIT_S)
        fault(scene)
        for _ in range(2):
            scene.exit_container()
            scene.wait_for_container()
            scene.advance(4)
        assert (
            scene.record.restarts,
            scene.recorder.world.leaderless_invariants.local_restarts,
        ) == (2, 0)

    play(story, replace(WEB, per_node=True))  # any other replica would leave a suspect node


def stop_unknown_to_the_local_log(scene: DeployedService) -> None:
    """Stop an allocation whose node receives no log entries, and cut the power during the stop."""
    world = scene.recorder.world
    _lose_raft_traffic(scene)
    process = scene.recorder.wait_for_leader().process
    process.loop.create_task(
        process.deploys.start(ScaleRequest("web", 0, DeployTrigger(), "scale"), ignore_progress)
    )
    scene.recorder.until(lambda: world.leaderless_invariants.has_stop_begun(scene.alloc))
    scene.lose_quorum()
    reboot(world, scene.node)
    scene.advance(LONGER_THAN_ANY_WAIT_S)
    assert scene.node.process.ledger.state.allocations[scene.alloc].live
    assert scene.container is None


def reboot_during_deploy(scene: DeployedService) -> None:
    scene.recorder.deploy("a new version", replace(WEB, user="7", bake_ms=60_000))
    scene.recorder.until(lambda: len(scene.node.containers.by_alloc) == 2)
    scene.advance(2)
    scene.lose_quorum()
    reboot(scene.recorder.world, scene.node)
    scene.advance(LONGER_THAN_ANY_WAIT_S)
    assert list(scene.node.containers.by_alloc) == [scene.alloc]


def reboot_stays_down(scene: DeployedService) -> None:
    scene.lose_quorum()
    reboot(scene.recorder.world, scene.node)
    scene.advance(LONGER_THAN_ANY_WAIT_S)
    assert not scene.node.containers.by_alloc


def test_allocation_that_was_told_to_stop_does_not_return() -> None:
    play(stop_unknown_to_the_local_log)


def test_reboot_during_a_deploy_starts_only_the_old_version() -> None:
    play(reboot_during_deploy)


def test_singleton_is_not_started_without_a_leader() -> None:
    play(reboot_stays_down, service("clock"))


def test_node_whose_log_lost_its_last_state_starts_and_routes_nothing() -> None:
    def story(scene: DeployedService) -> None:
        position = scene.node.process.position
        position.path.write_bytes(struct.pack("<qq", position.index + 5, position.time_ms))
        scene.node.restart_records.sync(position.path)
        reboot_stays_down(scene)
        assert not scene.node.edge.hosts

    play(story)


def test_allocation_is_not_started_on_a_volume_that_is_moving_or_being_restored() -> None:
    def story(scene: DeployedService) -> None:
        build = partial(local_restarts.build_local_start_request, alloc=scene.record, term=1)
        assert build(scene.state) is not None
        moving = replace(scene.state.volumes["db"], move=VolumeMove(to="n9", folder="db.2"))
        assert build(replace(scene.state, volumes={"db": moving})) is None
        restoring = VolumeBackups(job=BackupJob(id="job", kind="restore"))
        assert build(replace(scene.state, backups={"db": restoring})) is None

    play(story, DB)


def test_invariants_hold_in_a_random_outage() -> None:
    """Not every outage needs a restart, and any change of timing changes which ones do."""
    assert any(leaderless.run_seed(seed, rounds=1) for seed in range(3, 9))


async def _skip_sync(_self: RestartRecordSyncer, _alloc: str) -> None:
    pass


@pytest.mark.parametrize(
    ("mutation", "story", "noticed"),
    [
        (
            (alloc_supervisor, "mark_as_stopped", lambda *_: None),
            stop_unknown_to_the_local_log,
            "which it was told to stop",
        ),
        (
            (RestartRecordSyncer, "sync_stop_mark", _skip_sync),
            stop_unknown_to_the_local_log,
            "which it was told to stop",
        ),
        (
            (local_restarts, "is_in_service", lambda _alloc: True),
            reboot_during_deploy,
            "which it knows to be out of service",
        ),
    ],
    ids=["stop_not_marked", "stop_mark_not_synced", "any_allocation_restarted"],
)
def test_simulation_detects_mutant(
    monkeypatch: pytest.MonkeyPatch,
    mutation: tuple[object, str, object],
    story: Callable[[DeployedService], None],
    noticed: str,
) -> None:
    monkeypatch.setattr(*mutation)
    monkeypatch.setattr(local_restarts, "has_unfinished_deploy", lambda *_: False)
    with pytest.raises(InvariantViolationError, match=noticed):
        play(story)
