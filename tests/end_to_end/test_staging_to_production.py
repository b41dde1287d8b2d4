"""`examples/repo` goes from a push to production and back, with a real Gitea and the CLI."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.plans import PlanSourceRollback
from reconciler.api.calls.releases import ListReleases
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.types.rows import SetSecretRequest
from tests.end_to_end.conftest import EndToEndCluster
from tests.end_to_end.gitea_team import Team, gitea
from tests.end_to_end.task_helpers import run_mill
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.helpers import EXAMPLE_REPO_DIR
from tests.images.compile import compile_server
from tests.support.gitea import USER, Gitea

__all__ = ["gitea"]
pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

CHECK = "mill / manifests (push)"
"""The status that Gitea Actions reports for the example's workflow. There is no runner, so it
stays pending until the test reports a result.
"""
BUILT_SERVICE = """service "docs" {
  build { context = "docs" }
  port = 3000; cpu = 0.1; memory = "64M"
}"""
"""The example has only images from a registry, and a built one is promoted too."""
DOCKERFILE = 'FROM scratch\nCOPY --chmod=755 server /server\nENTRYPOINT ["/server"]\n'


async def test_commit_goes_through_staging_checks_and_approval_to_production_and_back(
    cluster: EndToEndCluster, gitea: Gitea, tmp_path: Path
) -> None:
    clone = GitWorkTree(tmp_path / "app")
    team = Team(cluster, gitea, clone, gitea.create_private_repository("app"))
    shutil.copytree(EXAMPLE_REPO_DIR, clone.directory, dirs_exist_ok=True)
    for name, tag in (("api", "v1"), ("web", "v1"), ("web", "v2")):
        team.publish_image(name, tag, tag)
    async with cluster.client() as client:
        await client.call(SetSecret("forge.token", SetSecretRequest(gitea.token)))
    # Staging never polls, so it learns of a push only from Gitea's webhook.
    await team.add_source(
        "staging",
        "--poll 1h --environment staging --environment-host staging.example.com --var replicas=1",
    )
    await team.add_source("prod", "--poll 1s --suspended")
    await team.mill("git gate prod --checks manifests --after staging --approval")
    await team.mill("git resume prod")
    builds_before = await team.count_builds()

    # The repository alone starts both environments, and production takes staging's build.
    always_built = BUILT_SERVICE.replace("port =", 'pull = "always"; port =')
    files = {"docs.mill": always_built, "docs/Dockerfile": DOCKERFILE}
    clone.commit({**files, "docs/server": compile_server()}, "Add the shop")
    first = await team.push()
    await team.wait_for_status(first, "staging", "success")
    await team.expect_version("staging.example.com", "v1")
    await team.wait_for_status(first, "prod", "pending", having="check manifests is pending")
    gitea.set_status("app", first, CHECK, "success")
    await team.mill(f"git approve prod --commit {first[:7]}")
    await team.wait_for_status(first, "prod", "success")
    first_digests = await team.read_digests()
    assert first_digests == await team.read_digests("-staging")
    assert await team.count_builds() == builds_before + 1

    # The next commit runs on staging, and waits for its check and then for an approval.
    web = (clone.directory / "web.mill").read_text().replace("web:v1", "web:v2")
    clone.commit({"web.mill": web, "docs.mill": BUILT_SERVICE}, "Release web 2")
    second = await team.push()
    await team.wait_for_status(second, "prod", "pending", having="check manifests is pending")
    gitea.set_status("app", second, CHECK, "failure")
    await team.wait_for_status(second, "staging", "success")
    await team.wait_for_status(
        second, "prod", "pending", having="check manifests failed", lacking=("staging",)
    )
    assert "prod: gated" in await team.mill("git show prod")
    gitea.set_status("app", second, CHECK, "success")
    await team.wait_for_status(second, "prod", "pending", having="approval", lacking=("check",))
    await team.expect_version("staging.example.com", "v2")
    await team.expect_version("app.example.com", "v1")

    # The tag moves while production waits, and production still gets what staging ran.
    moved = team.publish_image("web", "v2", "untested")
    staged = await team.read_digests("-staging")
    plan = await team.mill(f"plan --source prod --commit {second}")
    assert staged["web"][7:19] in plan
    assert f"1 commit since {first[:7]}" in plan
    assert "may be incomplete" not in plan
    gitea.call("PATCH", f"repos/{USER}/app", private=False)  # a token cannot open its pages
    links = re.findall(r"http://\S+/(?:commit|compare)/\S+", plan)
    async with httpx.AsyncClient(trust_env=False, verify=False) as browser:
        for link in links:
            assert "Release web 2" in (await browser.get(link)).text
    assert len(links) == 2

    # Only an approver lets it through, and only once staging has served requests.
    await team.mill("git gate prod --after-requests 5 --approvers ada --protected")
    token = json.loads(await team.mill("--json token create --name ada"))["token"]
    code, _, stderr = await run_mill(cluster, "--token", token, "scale", "web=0")
    assert (code != 0, "source prod is protected" in stderr) == (True, True)
    await team.mill(f"--token {token} git approve prod --commit {second[:7]}")
    await team.wait_for_status(second, "prod", "pending", having="5 successful requests")
    for _ in range(5):
        await team.expect_version("staging.example.com", "v2")
    await team.mill(f"git wait prod --commit {second} --watch")
    await team.wait_for_status(second, "prod", "success")
    assert await team.read_digests() == staged
    assert moved not in staged.values()
    await team.expect_version("app.example.com", "v2")

    # A rollback passes no gate, and leaves staging alone.
    async with team.cluster.client() as client:
        preview = await client.call(PlanSourceRollback("prod"))
        await team.mill(f"--token {token} git rollback prod --reason 'checkout fails'")
        releases = {row.id: row for row in (await client.call(ListReleases("prod"))).releases}
    assert (preview.target.commit, releases[preview.target.id].state) == (first, "live")
    assert releases[preview.release].reason == "checkout fails"
    assert await team.read_digests() == first_digests
    await team.expect_version("app.example.com", "v1")
    await team.expect_version("staging.example.com", "v2")
    await team.wait_for_status(second, "prod", "failure", having="held")

    # The revert takes the same path, and ends the hold.
    git(clone.directory, "revert", "--no-edit", second)
    revert = await team.push()
    await team.wait_for_status(revert, "staging", "success")
    gitea.set_status("app", revert, CHECK, "success")
    await team.mill("git gate prod --after-requests 0 --no-approvers")
    await team.mill(f"git approve prod --commit {revert[:7]}")
    await team.wait_for_status(revert, "prod", "success")
    assert await team.read_digests() == await team.read_digests("-staging")

    for source in ("prod", "staging"):
        await team.mill(f"git remove {source} --prune")
    await team.mill("token revoke ada")
