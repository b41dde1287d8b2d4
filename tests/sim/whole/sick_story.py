"""A cluster that follows a git source, with one machine on which a test injects a fault."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import msgspec

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.leader.admission.change_requests import AnyDeployRequest
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state_records import Deploy
from reconciler.language.spec import ServiceSpec, TaskSpec
from tests.sim.whole import stories
from tests.sim.whole.helpers import send
from tests.sim.whole.sicknesses import Sickness
from tests.sim.whole.source_story import SourceStory
from tests.sim.whole.users import service
from tests.sim.whole.world import SimClusterNode


def web(version: str, **changes: object) -> ServiceSpec:
    spec = service("web", depends_on=(), **changes)
    return msgspec.structs.replace(spec, image=f"{version}/web:ok")


class SickStory(SourceStory):
    """Placement prefers `victim`, because the other nodes carry ballast."""

    def __init__(self, recorder: stories.StoryRecorder, role: str) -> None:
        super().__init__(recorder)
        leader = recorder.wait_for_leader()
        nodes = self.world.present
        self.victim = next(node for node in nodes if (node is leader) == (role == "leader"))
        self.others = [node for node in nodes if node is not self.victim]
        names = tuple(node.name for node in self.others)
        self.deploy(service("ballast", replicas=2, memory_bytes=2 * 10**9, nodes=names))

    def infect(self, sickness: Sickness, node: SimClusterNode | None = None) -> None:
        node = node or self.victim
        self.recorder.record_action(f"{node.name} gets {sickness}")
        node.containers.sickness = sickness
        node.containers.sick_since_s = self.world.now_s
        node.disk.full = sickness.log == "full"
        node.disk.broken = sickness.log == "broken"
        for other in self.world.present:
            if sickness.log == "cut" and other is not node:
                self.world.cut(other.name, node.name)
                self.world.cut(node.name, other.name)

    def release(self, *services: ServiceSpec, tasks: tuple[TaskSpec, ...] = ()) -> None:
        commit = self.push(*services, tasks=tasks)
        self.recorder.until(
            lambda: any(
                (d.origin.commit, d.outcome) == (commit, "deployed")
                for d in self.state.deploys.values()
            )
        )

    def deploy(self, *services: ServiceSpec, tasks: tuple[TaskSpec, ...] = ()) -> Deploy:
        encode = msgspec.msgpack.encode
        files = {"app.mill": encode(services), "tasks.mill": encode(tasks)}
        return self.request(DeployRequest(files=files, key=f"key-{self.state.index}"))

    def request(self, request: AnyDeployRequest) -> Deploy:
        """Request a deploy, and return it once it has ended."""
        assert send(self.recorder, lambda process: process.deploys.start(request)) is None
        self.recorder.wait_for_deploys()
        return list(self.state.deploys.values())[-1]

    def crash(self, name: str, node: SimClusterNode | None = None) -> None:
        """End the newest container of a service on a node, by default the victim."""
        containers = (node or self.victim).containers.by_alloc.values()
        running = (item for item in reversed(containers) if item.exit_status is None)
        container = next(item for item in running if item.request.service == name)
        container.mark_exited(ContainerExit(137, oom=False))

    def list_serving(self) -> list[tuple[str, str]]:
        """Return the version and node of each running `web` that a healthy node routes to."""
        clusters = (item for item in self.others[-1].edge.clusters if item.service == "web")
        routed = {end.alloc for item in clusters for end in item.endpoints if not end.draining}
        return [
            (container.request.image.partition("/")[0], node.name)
            for node in self.world.present
            for alloc, container in node.containers.by_alloc.items()
            if alloc in routed and container.exit_status is None
        ]

    def list_versions(self) -> list[str]:
        return [version for version, _ in self.list_serving()]

    def list_nodes(self) -> list[str]:
        return [node for _, node in self.list_serving()]

    def check_spread(self) -> None:
        """Assert that no two replicas of `web` share a node, since two healthy nodes have room."""
        nodes = self.list_nodes()
        assert len(set(nodes)) == len(nodes), f"replicas share a node: {nodes}"

    def find_suspects(self) -> dict[str, str]:
        process = self.recorder.wait_for_leader().process
        assert process is not None
        return process.leadership.find_suspects()

    def wait_until_moved(self) -> None:
        self.recorder.until(lambda: self.list_nodes() not in ([], [self.victim.name]))

    @contextlib.contextmanager
    def within(self, limit_s: float) -> Iterator[None]:
        started_s = self.world.now_s
        yield
        assert self.world.now_s - started_s < limit_s


def run_sick_story(tell: Callable[[SickStory], None], role: str = "follower") -> None:
    """Run a story. A failure shows its events."""

    def run(recorder: stories.StoryRecorder) -> None:
        try:
            tell(SickStory(recorder, role))
        except AssertionError as error:
            error.add_note(recorder.text())
            raise

    stories.run_story(run)
