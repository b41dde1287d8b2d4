"""A push that needs a build succeeds while the node that built last has a fault."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from reconciler.errors import Unavailable
from reconciler.executor.builds.builder import BuildImageRequest, BuildProgress
from reconciler.executor.leader.builds import BuildCoordinator
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.fsm.commands import PushImage
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.git.reader.reader_messages import PollResult, RepositoryUnreachable
from reconciler.language.build_block import built_image_name
from reconciler.language.spec import ImageBuildSpec, ServiceSpec
from reconciler.node.outside_handover import OutsideHandover
from reconciler.node.outside_probe import PROBE_OUTSIDE_RPC, OutsideProbe
from tests.sim.whole import stories
from tests.sim.whole.process import SimProcess, digest_of
from tests.sim.whole.sick_story import SickStory, web
from tests.sim.whole.sicknesses import SICKNESSES
from tests.support.fault_points import sample_points

DIAGNOSIS_S = 35
LIMIT_S = 65


def built_web(version: int) -> ServiceSpec:
    build = ImageBuildSpec(content=f"{version:064}")
    return msgspec.structs.replace(web("", replicas=2), build=build, image=built_image_name(build))


class BuildStory(SickStory):
    """Adds BuildKit, the calls between nodes, and a forge that a sick node may not reach."""

    url = "https://forge.example.com/app"

    def __init__(self, recorder: stories.StoryRecorder, role: str) -> None:
        self.builders: list[str] = []
        recorder.world.build = self._run_builds
        recorder.world.leader_loops["outside"] = self._run_handover
        super().__init__(recorder, role)

    async def call(self, node: str, method: object, request: Any, _timeout_s: float = 0) -> Any:
        if method is PROBE_OUTSIDE_RPC:
            return await self._create_probe(self.world.all_nodes[node].process).probe(request)
        return b""  # It keeps no files.

    async def _poll_from(self, process: SimProcess, *arguments: Any, **_: object) -> PollResult:
        if process.node.containers.sickness.lacks_forge:
            return RepositoryUnreachable("the forge is not responding")
        return await self._poll(*arguments)

    def _create_probe(self, process: SimProcess) -> OutsideProbe:
        poller = SimpleNamespace(poll=partial(self._poll_from, process))
        return OutsideProbe(process.ledger, poller, lambda _: None, process._resolve, self)

    async def _run_handover(self, process: SimProcess) -> None:
        await asyncio.sleep(0.1)  # The source controller starts first.
        probe = self._create_probe(process)
        handover = OutsideHandover(
            process.ledger, process.replica, self, probe, process.deploys.builds
        )
        await handover.run(process.leadership.agents, process.leadership.sources, None)

    async def _run_builds(self, ctx: DeployContext, term: int) -> None:
        async def read_context(*_: object) -> AsyncGenerator[bytes]:
            yield b"files"

        client = SimpleNamespace(call=self.call, call_streaming=partial(self._build, ctx))
        await BuildCoordinator(SimpleNamespace(rpc_client=client), read_context).run(ctx, term)

    async def _build(
        self, ctx: DeployContext, node: str, _method: object, request: BuildImageRequest
    ) -> AsyncGenerator[BuildProgress]:
        self.builders.append(node)
        sickness = self.world.all_nodes[node].containers.sickness
        await asyncio.sleep(1 + sickness.delay_s)
        if "download" in sickness.failing_calls:
            yield BuildProgress(error=sickness.error, outside=True, unable=True)
        elif sickness.lacks_registry:
            yield BuildProgress(error="cannot pull the base image", outside=True)
        elif sickness.log == "cut":
            raise Unavailable(f"{node} cannot record the image")
        else:
            repository, _, tag = strip_cluster_registry_prefix(request.image).partition(":")
            digest = digest_of(tag)
            await ctx.ledger.propose_command(
                PushImage(
                    repository=repository, tag=tag, digest=digest, size_bytes=1, nodes=(node,)
                )
            )
            yield BuildProgress(digest=digest)


CELLS = list(product(SICKNESSES, ("follower", "leader"), (0, DIAGNOSIS_S)))


@pytest.mark.slow
@pytest.mark.parametrize(("sickness", "role", "delay_s"), sample_points(CELLS, 42))
def test_push_with_build_succeeds_beside_a_sick_node(
    sickness: str, role: str, delay_s: int
) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = BuildStory(recorder, role)
        story.release(built_web(1))
        assert story.builders == [story.victim.name]
        story.infect(SICKNESSES[sickness])
        story.wait(delay_s)
        with story.within(LIMIT_S):
            story.release(built_web(2))
        images = [
            container.request.image
            for node in story.world.present
            for container in node.containers.by_alloc.values()
            if container.exit_status is None
        ]
        assert images.count(built_web(2).image) == 2
        story.check_spread()
        assert story.find_suspects().keys() <= {story.victim.name}

    stories.run_story(tell)
