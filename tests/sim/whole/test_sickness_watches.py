"""The rows "during a watch" of the table of sicknesses: something happens to a node while staging
watches a release. A bad release never passes, and a good one reaches production without a person.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

import msgspec
import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Deploy, ReleaseGates, Source
from reconciler.git.reader.reader_messages import CommitManifests, PollResult
from tests.sim.whole import stories
from tests.sim.whole.helpers import send
from tests.sim.whole.process import SimProcess
from tests.sim.whole.release_gates import SimForge
from tests.sim.whole.sick_story import SickStory, run_sick_story, web
from tests.sim.whole.traffic import FAILING_USER
from tests.sim.whole.users import service
from tests.support.fault_points import sample_points

pytestmark = pytest.mark.slow

WATCH_S = 20
EARLY_S, LATE_S = 2, WATCH_S - 5
OUTAGE_S = 10
ONSET_S = WATCH_S - 1.5
"""A bad `web` fails from this time on."""
BURST_S, BURST_INTERVAL_S = 1.2, 5
"""Its requests come in bursts, of which only all nodes together see enough errors."""
WORKER_LIFETIME_S = 2.5
"""Three lifetimes must fit into one watch, with the backoffs and the slowest starts."""


class StagedForge(SimForge):
    """Has `web` and `worker` for staging, and `shop` for production."""

    defect = "none"

    async def read_commit(
        self, _: object, branch: str, path: str, commit: str = "", **__: object
    ) -> PollResult:
        version = self.find(commit).version
        user = FAILING_USER if self.defect == "errors" and version == "02" else "1"
        # A watch that waits for a new worker would find the defects of `web` only by that delay.
        worker_version = "01" if self.defect in ("errors", "web-crashes") else version
        specs = [
            web(version, replicas=2, user=user, watch_ms=WATCH_S * 1000, watch_errors=5),
            service("worker", image=f"{worker_version}/worker:ok"),
        ]
        if path == "/prod":
            specs = [service("shop", image=f"{version}/shop:ok")]
        return CommitManifests(commit, {"app.mill": msgspec.msgpack.encode(specs)})


class WatchStory(SickStory):
    """Begins when staging switches from version 01 to 02, which has the given `defect`."""

    def __init__(self, recorder: stories.StoryRecorder, role: str, defect: str) -> None:
        self.forge = StagedForge(recorder.world.rng)
        self.forge.defect = defect
        super().__init__(recorder, role)
        self.defect = defect
        self.forge.push()
        for name, gates in (("staging", ReleaseGates()), ("prod", ReleaseGates(after="staging"))):
            source = Source(name=name, url=self.url, path=f"/{name}", poll_ms=1_000, gates=gates)
            self.propose(c.PutSource(source))
        recorder.until(lambda: self.list_running("shop") == ["01"])
        self.forge.push()
        recorder.until(lambda: bool(self.state.oldest_watched_deploy_id))
        self._watched_id = self.state.oldest_watched_deploy_id
        self._switched_s = self.world.now_s

    @property
    def watched(self) -> Deploy:
        return self.state.deploys[self._watched_id]

    def propose(self, command: c.AnyCommand) -> None:
        assert send(self.recorder, lambda process: process.ledger.propose_command(command)) is None

    def list_running(self, name: str) -> list[str]:
        """Return the version of each running container of a service."""
        return [
            container.request.image.partition("/")[0]
            for node in self.world.present
            for container in node.containers.by_alloc.values()
            if container.request.service == name and container.exit_status is None
        ]

    def run_until(self, condition: Callable[[], bool]) -> None:
        def step() -> bool:
            self._show_defect()
            return condition()

        self.recorder.until(step)

    def run_for(self, duration_s: float) -> None:
        until_s = self.world.now_s + duration_s
        self.run_until(lambda: self.world.now_s >= until_s)

    def _show_defect(self) -> None:
        now_s = self.world.now_s
        has_begun = now_s >= self._switched_s + ONSET_S
        if self.defect == "errors":
            is_in_burst = (now_s - self._switched_s - ONSET_S) % BURST_INTERVAL_S < BURST_S
            self.world.traffic.clients = 20 if has_begun and is_in_burst else 0
        for node in self.world.present:
            for container in node.containers.by_alloc.values():
                age_s = now_s - container.serves_at_s
                match self.defect, container.request.image, container.exit_status:
                    case "web-crashes", "02/web:ok", None if has_begun and age_s > 2:
                        container.mark_exited(ContainerExit(1, oom=False))
                    case "worker-crashes", "02/worker:ok", None if age_s > WORKER_LIFETIME_S:
                        container.mark_exited(ContainerExit(1, oom=False))

    async def _run_source_controller(self, process: SimProcess) -> None:
        await self.forge.run_source_controller(process)


def nothing(story: WatchStory) -> None:
    """Leave the node alone, to show that the watch can detect each defect."""


def agent_restart(story: WatchStory) -> None:
    story.world.kill(story.victim)
    story.run_for(OUTAGE_S)
    story.world.restart(story.victim)


def reboot(story: WatchStory) -> None:
    story.world.crash(story.victim)
    story.run_for(OUTAGE_S)
    story.world.restart(story.victim)


def node_loss(story: WatchStory) -> None:
    story.world.crash(story.victim)


def drain(story: WatchStory) -> None:
    story.propose(c.DrainNode(story.victim.name))
    with story.within(OUTAGE_S):
        story.run_until(lambda: not list(story.state.active_allocs_on_node(story.victim.name)))


DEFECTS = ("none", "errors", "web-crashes", "worker-crashes")
EVENTS = (agent_restart, reboot, node_loss, drain)
CELLS = [
    *product(DEFECTS, [nothing], ["follower"], [0]),
    *product(DEFECTS, EVENTS, ("follower", "leader"), (EARLY_S, LATE_S)),
]


@pytest.mark.soak
@pytest.mark.parametrize(("defect", "event", "role", "delay_s"), sample_points(CELLS, 17))
def test_only_a_good_release_passes_its_watch(
    defect: str, event: Callable[[WatchStory], None], role: str, delay_s: int
) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = WatchStory(recorder, role, defect)
        allocs = story.state.active_allocs_on_node(story.victim.name)
        assert {alloc.service for alloc in allocs if alloc.live} >= {"web", "worker"}
        story.run_for(delay_s)
        event(story)
        story.run_until(lambda: story.watched.watch_result != "running")
        result, version = ("passed", "02") if defect == "none" else ("failed", "01")
        assert story.watched.watch_result == result, recorder.text()
        story.run_for(5)  # production polls
        story.run_until(
            lambda: (
                story.list_versions() == [version] * 2
                and story.list_running("worker") == story.list_running("shop") == [version]
            )
        )
        story.check_spread()

    stories.run_story(tell)


@pytest.mark.parametrize("crashes", [False, True])
def test_watch_goes_on_if_healing_needs_the_room_of_an_old_container(crashes: bool) -> None:
    def tell(story: SickStory) -> None:
        for version in ("v1", "v2"):
            deploy = story.deploy(
                web(version, replicas=2, memory_bytes=12 * 10**8, watch_ms=40_000)
            )
        story.world.crash(story.victim)
        survivors = [("v2", node.name) for node in story.others]
        story.recorder.until(lambda: sorted(story.list_serving()) == survivors)
        for node in story.others if crashes else ():
            story.crash("web", node)
        story.recorder.until(lambda: not story.state.oldest_watched_deploy_id)
        assert story.state.deploys[deploy.id].watch_result == ("failed" if crashes else "passed")
        story.recorder.until(lambda: story.list_versions() == ["v1" if crashes else "v2"] * 2)

    run_sick_story(tell)


@pytest.mark.parametrize(
    ("outage_s", "result"),
    [(60, "passed"), pytest.param(1_200, "interrupted", marks=pytest.mark.soak)],
)
def test_watch_passes_only_if_a_worker_could_be_observed(outage_s: int, result: str) -> None:
    def tell(story: SickStory) -> None:
        for version in ("v1", "v2"):
            deploy = story.deploy(
                web(version, replicas=2, watch_ms=WATCH_S * 1000),
                service("worker", image=f"{version}/worker:ok", nodes=(story.victim.name,)),
            )
        story.world.crash(story.victim)
        start_s = story.world.now_s
        for elapsed_s in range(20, outage_s + 1, 20):
            story.recorder.until(lambda s=elapsed_s: story.world.now_s >= start_s + s)
        story.world.restart(story.victim)
        story.recorder.until(lambda: not story.state.oldest_watched_deploy_id)
        assert story.state.deploys[deploy.id].watch_result == result

    run_sick_story(tell)
