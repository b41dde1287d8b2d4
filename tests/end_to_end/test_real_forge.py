"""A patched base image, and the CI guide's workflow, go through a real Gitea."""

from __future__ import annotations

import shutil
from pathlib import Path

import httpx
import pytest

from tests.docs.pages import ROOT, find_fenced_blocks
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.gitea_team import WAIT_TIMEOUT_S, Team, gitea
from tests.git.git_fixtures import GitWorkTree, git
from tests.support.gitea import USER, Gitea
from tests.support.gitea_runner import Runner

__all__ = ["gitea"]
pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow, pytest.mark.soak]

REPOSITORY = f"repos/{USER}/app"
MANIFEST = """variables { registry = ""; watch = "" }
service "web" {
  %s
  port = 3000; memory = "64M"
  route "app.example.com" { }
}
"""
PRODUCTION = "app.example.com"
STAGING = "staging.example.com"
PREVIEW = "feature.p.example.com"


@pytest.fixture
def team(cluster: EndToEndCluster, gitea: Gitea, tmp_path: Path) -> Team:
    return Team(
        cluster, gitea, GitWorkTree(tmp_path / "app"), gitea.create_private_repository("app")
    )


async def is_serving(team: Team, host: str, code: str, base: str) -> bool:
    url = f"http://127.0.0.1:{team.cluster.http_port()}/"
    async with httpx.AsyncClient(trust_env=False, verify=False) as client:
        response = await client.get(url, headers={"host": host})
    return f" version={code}-{base} " in response.text


async def release(team: Team, code: str, base: str) -> None:
    """Push main, and check what production serves once it runs that commit."""
    await team.mill(f"git wait prod --commit {await team.push()} --timeout 4m")
    assert await is_serving(team, PRODUCTION, code, base)


async def rebuild(team: Team, source: str, host: str, code: str, base: str) -> None:
    team.publish_image("base", "v1", base)
    await team.mill(f"git sync {source} --no-cache")
    await eventually(lambda: is_serving(team, host, code, base), WAIT_TIMEOUT_S)
    await team.mill(f"git wait {source}")


async def test_patch_outlasts_a_merged_preview_a_promotion_and_a_revert(team: Team) -> None:
    clone = team.clone
    dockerfile = f"FROM {team.cluster.registry}/shop/base:v1\nENV VERSION=%s-$VERSION\n"
    team.publish_image("base", "v1", "unpatched")
    clone.commit({"app.mill": MANIFEST % "build { }", "Dockerfile": dockerfile % "old"})
    await team.mill(f"secret set forge.token {team.gitea.token}")
    await team.add_source(
        "staging", f"--poll 1h --environment staging --environment-host {STAGING}"
    )
    await team.add_source("prod", "--poll 1h --suspended")
    await team.mill("git gate prod --after staging")
    await team.mill("git resume prod")
    await team.mill("git previews prod --host *.p.example.com --max 1")
    await release(team, "old", "unpatched")

    git(clone.directory, "checkout", "-qb", "feature")
    feature = clone.commit({"Dockerfile": dockerfile % "new"})
    await team.wait_for_status(await team.push("feature"), "prod-feature", "success")
    assert await is_serving(team, PREVIEW, "new", "unpatched")
    team.gitea.call("POST", f"{REPOSITORY}/pulls", head="feature", base="main", title="New code")
    git(clone.directory, "checkout", "-qb", "next")
    clone.commit({"NOTES": ""})
    await team.wait_for_status(await team.push("next"), "prod-next", "success", having="free place")
    await team.push(":next")

    await rebuild(team, "prod", PRODUCTION, "old", "patched")
    team.gitea.call("POST", f"{REPOSITORY}/pulls/1/merge", Do="merge")
    git(clone.directory, "checkout", "-q", "main")
    git(clone.directory, "pull", "-q", team.gitea.add_credentials(team.url), "main")
    await release(team, "new", "patched")
    team.gitea.call("DELETE", f"{REPOSITORY}/branches/feature")
    clone.commit({"README": "The shop"})
    await release(team, "new", "patched")

    await rebuild(team, "staging", STAGING, "new", "newer")
    clone.commit({"README": "The new shop"})
    await release(team, "new", "newer")
    clone.commit({"Dockerfile": dockerfile % "old", "README": None}, f"revert {feature}")
    await release(team, "old", "newer")
    statuses = team.gitea.call("GET", f"{REPOSITORY}/commits/{feature}/statuses")
    assert {status["status"] for status in statuses} <= {"pending", "success"}
    for source in ("prod", "staging"):
        await team.mill(f"git remove {source} --prune")


async def test_workflow_of_the_ci_guide_passes_with_a_private_copy_of_mill(
    team: Team, gitea: Gitea, tmp_path: Path
) -> None:
    copy = GitWorkTree(tmp_path / "mill")
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "reconciler", copy.directory / "reconciler", ignore=ignored)
    copy.commit({"pyproject.toml": (ROOT / "pyproject.toml").read_text()})
    git(
        copy.directory,
        "push",
        "-q",
        gitea.add_credentials(gitea.create_private_repository("mill")),
        "main",
    )
    await team.mill("git add app")
    token = await team.mill("token create --role deploy")
    for name, value in (("MILL_TOKEN", token), ("INSTALL_TOKEN", f"{gitea.token}\n")):
        gitea.call("PUT", f"{REPOSITORY}/actions/secrets/{name}", data=value)
    address = team.cluster.dev.api_url("node-2")
    gitea.call("POST", f"{REPOSITORY}/actions/variables/MILL_ADDRESS", value=address)
    (workflow,) = (f.text for f in find_fenced_blocks("yaml") if f.page.name == "ci.md")
    workflow = workflow.replace("git+https", "git+http")
    workflow = workflow.replace("git.example.com", gitea.url.removeprefix("http://"))
    team.publish_image("web", "v1", "web-v1")
    manifest = MANIFEST % f'image = "{team.cluster.registry}/shop/web:v1"'
    team.clone.commit(
        {".github/workflows/deploy.yml": workflow, "app.mill": manifest, "Makefile": "test:\n"}
    )
    await team.push()
    assert await Runner(gitea).execute_job(tmp_path)
    assert await is_serving(team, PRODUCTION, "web", "v1")
    await team.mill("git remove app --prune")
