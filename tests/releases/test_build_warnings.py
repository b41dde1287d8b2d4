"""Users see a build's warnings and its wait for a build slot, however the build was started."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.builds.builder import BUILD_IMAGE_RPC, BuildProgress
from tests.releases.ordinary_stack import running_stack

WARNING = "the build cache is too small"


@pytest.mark.slow
def test_warning_of_a_build_is_shown_for_a_commit_and_a_manual_deploy(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:

        async def build(request):
            async for progress in stack._build_image(request):
                yield replace(progress, warning=WARNING)

        for process in stack.cluster.processes.values():
            process.handlers[BUILD_IMAGE_RPC] = build
        stack.user.read("mill scale web=2")  # so that the commit's plan has a warning too
        stack.push("v2", "app")
        stack.settle()
        assert WARNING in stack.user.read("mill git show prod")
        deploy = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
        assert stack.user.read(f"mill deploy-show {deploy} -f").count(WARNING) == 1
        stack.edit("fix", "app")
        assert stack.run("mill deploy --yes").text.count(f"warning: {WARNING}") == 1


@pytest.mark.slow
@pytest.mark.parametrize("end", ["start", "cancel"])
def test_wait_for_a_build_slot_is_shown_until_the_build_starts_or_is_cancelled(
    tmp_path: Path, end: str
) -> None:
    with running_stack(tmp_path) as stack:

        async def build(request):
            yield BuildProgress(wait_reason="waiting for a free build slot on node-1")
            await asyncio.sleep(60)
            yield BuildProgress(lines=("starting the build",))
            await asyncio.sleep(600)

        for process in stack.cluster.processes.values():
            process.handlers[BUILD_IMAGE_RPC] = build
        url = stack.reader.get_json("/v1/sources/prod")["url"]
        stack.reader.read(f"mill git add other {url} --path other --suspended")
        stack.push("v2", "app")
        stack.user.read("mill git sync prod")
        stack.cluster.wait(20.0)
        status = stack.reader.get_json("/v1/status")
        deploy = status["deploy"]
        commands = ("mill status", "mill git show prod", f"mill deploy-show {deploy['id']}")
        for command in commands:
            assert "web is waiting for a free build slot on node-1" in stack.user.run(command).text
        assert deploy["outcome"] == "running"
        assert stack.reader.get_json("/v1/sources/prod")["status"] == "deploying"
        assert "slot" not in stack.user.read("mill git show other")
        assert "slot" not in stack.user.read(f"mill status --at {status['index']}")
        listed = stack.reader.get_json("/v1/deploys")["deploys"]
        assert [row["id"] for row in listed if "build_wait" in row] == [deploy["id"]]
        if end == "cancel":
            stack.user.read(f"mill cancel {deploy['id']}")
        stack.cluster.wait(60.0)
        assert "build_wait" not in stack.reader.get_json(f"/v1/deploys/{deploy['id']}")
        for command in commands:
            assert "slot" not in stack.user.run(command).text
