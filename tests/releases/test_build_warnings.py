"""A build's warning reaches the user once, whoever has started the build."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.builds.builder import BUILD_IMAGE_RPC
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
        assert stack.run("mill deploy").text.count(f"warning: {WARNING}") == 1
