"""What plans say about a whole release: each warning once, and only what will happen."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.plan.cluster_file.read import read_cluster_file
from tests.releases.gated_world import release, world  # noqa: F401
from tests.releases.runtime import OTHER_KEY
from tests.releases.world import StoryWorld

pytestmark = pytest.mark.slow


def test_rollback_that_keeps_secrets_names_its_commit_and_repeats_nothing(
    world: StoryWorld,  # noqa: F811
) -> None:
    good = world.forge.head.sha[:7]
    release(world, web="v2", worker="v2", prod_key=OTHER_KEY)
    assert "--keep-secrets" in world.ada.read("mill git rollback prod --dry-run")
    assert "returns from" not in world.ada.read("mill git rollback prod --keep-secrets --dry-run")
    world.ada.read("mill git rollback prod --keep-secrets --reason 500s")
    world.settle()
    assert world.running_version("web") == ("v1", "a", OTHER_KEY)
    assert world.ada.read("mill services web").startswith(f"web: {good}")
    plan = world.ada.read("mill plan --source prod")
    assert (plan.count("was already rolled back"), plan.count("replaces the rollback")) == (1, 1)
    (row,) = (line for line in world.ada.read("mill git list").splitlines() if "held" in line)
    assert row.endswith(f"  held after a rollback to {good} by ada (500s)")


def test_cluster_plan_warns_of_a_variable_that_the_running_commit_lacks(
    world: StoryWorld,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def parse_in_process(_pool: object, name: str, data: bytes, _caller: str) -> object:
        return read_cluster_file(name, data)

    # The stories' event loop has no child processes.
    monkeypatch.setattr(ParserPool, "parse_cluster_file", parse_in_process)
    exported = world.admin.read("mill cluster export")

    def plan_with(name: str) -> str:
        block = 'source "prod" {\n'
        variables = f'  variables {{ {name} = "b" }}\n'
        Path("cluster.mill").write_text(exported.replace(block, block + variables))
        return world.admin.run("mill cluster plan").text

    assert "does not declare the variable color" in plan_with("color")
    assert "mode" in (plan := plan_with("mode"))
    assert "declare" not in plan


def test_kept_manual_rollback_is_not_called_a_hotfix(world: StoryWorld) -> None:  # noqa: F811
    release(world, web="v2")
    world.ada.read("mill rollback web")
    world.settle()
    plan = world.ada.read("mill plan --source prod")
    assert "web keeps its rollback: this commit does not change it" in plan
    assert "keeps its hotfix" not in plan
