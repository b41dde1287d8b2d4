"""A source's hold across backup and restore, and the commit column in tables."""

from __future__ import annotations

import pytest

from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state_records import DeployTrigger, SourceDeployHold
from reconciler.plan.obstacle_json import ObstacleRow
from tests.api.cluster import ApiTestCluster
from tests.api.conftest import empty_cluster, fast_key_derivation
from tests.cli.conftest import CliRunner
from tests.cli.source_commits import GOOD_COMMIT, deploy_new_digest, deploy_two_commits
from tests.ui.conftest import sign_in

__all__ = ["empty_cluster", "fast_key_derivation"]


async def test_hold_survives_a_restore_and_the_first_resume(
    mill: CliRunner, cluster: ApiTestCluster, empty_cluster: ApiTestCluster
) -> None:
    await deploy_two_commits(cluster)
    await deploy_new_digest(
        cluster,
        "a",
        DeployTrigger(kind="rollback", author="ada"),
        SourceDeployHold(
            source="shop", by="ada", reason="500s", commit=GOOD_COMMIT, services=("web",)
        ),
    )
    hold = cluster.nodes[0].state.sources["shop"].hold
    assert hold is not None
    assert (await mill.run_async("backup", "b")).code == 0
    mill.address = empty_cluster.nodes[0].url
    restored = await mill.run_async("restore", "b")
    assert restored.code == 0, restored.err
    assert "still held after a rollback" in (await mill.run_async("git", "resume", "shop")).out
    source = empty_cluster.nodes[0].state.sources["shop"]
    assert (source.status, source.applied, source.hold) == ("held", GOOD_COMMIT, hold)


async def test_commit_is_the_last_column(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await deploy_two_commits(cluster)
    for command in ("services", "status"):
        lines = (await mill.run_async(command)).lines
        header_index = next(
            number for number, line in enumerate(lines) if line.startswith("SERVICE")
        )
        assert lines[header_index].split() == [
            "SERVICE",
            "IMAGE",
            "REVISION",
            "HEALTHY",
            "OWNER",
            "COMMIT",
        ]
        assert lines[header_index + 1].endswith("bbbbbbb Break prices")


async def test_web_ui_says_that_a_release_deploys_the_head(cluster: ApiTestCluster) -> None:
    await deploy_two_commits(cluster)
    await deploy_new_digest(
        cluster,
        "a",
        DeployTrigger(kind="rollback"),
        SourceDeployHold(source="shop", services=("web",)),
    )
    cluster.nodes[0].deploys.planned_obstacles = (ObstacleRow("hold", "held", ""),)
    page = await (await sign_in(cluster)).get("/sources")
    assert "This ends the hold" in page.text
    assert "Release bbbbbbb to shop" in page.text


@pytest.mark.parametrize(
    "origin",
    [
        DeployTrigger(kind="git", source="shop"),  # the removal of a source's services
        DeployTrigger(kind="rollback", source="shop", commit=GOOD_COMMIT),
    ],
)
async def test_cancel_advises_no_revert_unless_a_push_started_the_deploy(
    mill: CliRunner, cluster: ApiTestCluster, origin: DeployTrigger
) -> None:
    request = DeployRequest(files={"web.mill": b"service web"}, origin=origin)
    result = await mill.run_async("cancel", await cluster.nodes[0].deploys.start(request))
    assert (result.code, result.err) == (0, "")
