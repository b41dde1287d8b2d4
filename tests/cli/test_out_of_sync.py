"""The CLI and the web UI after a service of a source was rolled back."""

from __future__ import annotations

import json

from reconciler.api.types.rows import RollbackServiceRequest
from reconciler.fsm.state_records import DeployTrigger, SourceDeployHold
from reconciler.plan.obstacle_json import ObstacleRow
from reconciler.ui.form_actions import build_form_call
from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.cli.source_commits import BAD_COMMIT, GOOD_COMMIT, deploy_new_digest, deploy_two_commits
from tests.ui.conftest import sign_in


async def test_rollback_is_shown_as_out_of_sync(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await deploy_two_commits(cluster)
    assert (await mill.run_async("git", "wait", "shop", "--commit", BAD_COMMIT[:7])).code == 0
    assert (
        await mill.run_async("git", "wait", "shop", "--commit", "ffff", "--timeout", "1ms")
    ).code
    await deploy_new_digest(cluster, "a", DeployTrigger(kind="rollback", author="ada"))
    for command in (("git", "show", "shop"), ("git", "list"), ("status",)):
        shown = (await mill.run_async(*command)).out
        assert "drift" in shown
        assert "web (rolled back by ada)" in shown
    source = json.loads((await mill.run_async("git", "show", "shop", "--json")).out)
    assert (source["status"], source["out_of_sync"][0]["name"]) == ("synced", "web")
    waited = await mill.run_async("git", "wait", "shop")
    assert waited.code
    assert "drift: web" in waited.err
    assert (
        (await mill.run_async("services", "web")).lines[0].startswith('web: aaaaaaa "Add prices"')
    )
    assert "aaaaaaa Add prices" in (await mill.run_async("services")).lines[1]


async def test_web_ui_offers_the_hold_and_shows_it(cluster: ApiTestCluster) -> None:
    await deploy_two_commits(cluster)
    browser = await sign_in(cluster)
    page = (await browser.get("/services/web")).text
    assert 'name="hold" type="checkbox" value="1" checked' in page
    assert "Roll back to aaaaaaa" in page
    await deploy_new_digest(
        cluster,
        "a",
        DeployTrigger(kind="rollback", author="ada"),
        SourceDeployHold(source="shop", by="ada", services=("web",)),
    )
    cluster.nodes[0].deploys.planned_obstacles = (ObstacleRow("hold", "held", ""),)
    page = (await browser.get("/sources")).text
    assert "ada rolled back web" in page
    assert "/sources/shop/release/" in page
    assert "<span>aaaaaaa</span>" in (await browser.get("/services/web")).text


async def test_rollback_dialog_shows_and_submits_the_servers_target(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await deploy_two_commits(cluster)
    shown = (await mill.run_async("git", "show", "shop", "--json")).out
    live, previous = (json.loads(shown)[key] for key in ("release", "rollback_to"))
    assert (live["commit"], previous["commit"]) == (BAD_COMMIT, GOOD_COMMIT)
    browser = await sign_in(cluster)
    page = (await browser.get("/services/web")).text
    assert "mill rollback web --to 2 --hold" in page
    assert 'name="expected" value="2"' in page
    call = build_form_call("/services/web/rollback", {"expected": "2", "hold": "1"})
    assert call.body == RollbackServiceRequest(hold=True, expected_to=2)
    await deploy_new_digest(cluster, "a", DeployTrigger(kind="rollback", author="ada"))
    assert "Roll back to bbbbbbb" not in (await browser.get("/services/web")).text
