"""One source whose builds and pulls fail on chosen nodes, for reasons that mill cannot see."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.builds.builder import BuildImageRequest, BuildProgress
from reconciler.executor.rpc.messages import Heartbeat, MachineFault
from tests.releases.cluster import ADMIN_TOKEN, PEERS, NodeProcess, StoryCluster, running_cluster
from tests.releases.forge import FORGE_URL, Files, StoryCommit
from tests.releases.runtime import OracleRuntime
from tests.releases.user import User

NODES = tuple(peer.name for peer in PEERS)
DNS_FAULT = MachineFault("dns", "the DNS servers do not answer")
STEP_FAILURE = BuildProgress(error=f"RUN {'install a-package ' * 30}: exit status 1")


class RetryWorld:
    """`builds` has the version and node of each build. `denied` are images that get a 403."""

    cluster: StoryCluster
    user: User

    def __init__(self) -> None:
        self.builds: list[tuple[str, str]] = []
        self.build_failures: dict[str, BuildProgress] = {}
        self.without_dns: set[str] = set()
        self.denied: set[str] = set()

    def add_faults_to_fakes(self, patch: pytest.MonkeyPatch) -> None:
        build_image = NodeProcess._build_image
        build_heartbeat = NodeProcess._build_heartbeat
        simulate_operation = OracleRuntime.simulate_operation

        async def build(process: Any, request: BuildImageRequest) -> AsyncIterator[BuildProgress]:
            self.builds.append((request.folder.decode(), process.peer.name))
            if process.peer.name in self.build_failures:
                yield self.build_failures[process.peer.name]
                return
            async for progress in build_image(process, request):
                yield progress

        def report(process: NodeProcess) -> Heartbeat:
            faults = (DNS_FAULT,) * (process.peer.name in self.without_dns)
            return msgspec.structs.replace(build_heartbeat(process), faults=faults)

        async def operate(runtime: Any, operation: Any, request: Any, *rest: float) -> None:
            await simulate_operation(runtime, operation, request, *rest)
            if operation == "pull" and request.image in self.denied:
                raise ContainerStartError("denied", node_fault=False)

        patch.setattr(NodeProcess, "_build_image", build)
        patch.setattr(NodeProcess, "_build_heartbeat", report)
        patch.setattr(OracleRuntime, "simulate_operation", operate)

    def set_up(self, cluster: StoryCluster) -> None:
        self.cluster = cluster
        self.user = User(cluster, "root", ADMIN_TOKEN)
        cluster.has_traffic = False
        cluster.forge.push("Add the shop", Files(is_built=True)).check = "success"
        Path("alarm.mill").write_text('alarm "team" { slack = "chat" }')
        forge = "--forge gitea --forge-token forge"
        for command in (
            "mill secret set forge token",
            f"mill secret set chat {FORGE_URL}/chat",
            "mill deploy alarm.mill",
            f"mill git add prod {FORGE_URL}/team/app.git {forge} --poll 10s --suspended",
            "mill git key prod",
            "mill git resume prod",
        ):
            self.user.read(command)
        cluster.wait(10)
        assert self.list_tags() == {"v1"}

    def push(self, check: str = "success", **changes: Any) -> StoryCommit:
        """Push a commit, and wait for a poll and its deploy."""
        forge = self.cluster.forge
        commit = forge.push("Change the shop", replace(forge.head.files, **changes))
        commit.check = check
        self.cluster.wait(20)
        return commit

    def fail_builds(self, result: BuildProgress = STEP_FAILURE) -> None:
        self.build_failures = dict.fromkeys(NODES, result)

    def list_builders(self, version: str) -> list[str]:
        return [node for built, node in self.builds if built == version]

    def list_tags(self, service: str = "web") -> set[str]:
        return {version.tag for version in self.cluster.list_versions(service)}

    def describe_source(self) -> str:
        source = self.user.get_json("/v1/sources/prod")
        return f"{source['status']}: {source.get('reason', '')}"


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RetryWorld]:
    world = RetryWorld()
    world.add_faults_to_fakes(monkeypatch)
    with running_cluster(tmp_path) as cluster:
        world.set_up(cluster)
        yield world
        assert not cluster.loop.errors
