"""The sources page shows what a commit waits for and its plan, and approves exactly that commit."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import GitTag, SourceDeployHold
from reconciler.plan.plan_json import FieldChange, ServicePlan
from reconciler.ui.release_gates import _list_workload_rows
from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.releases.html import parse_html
from tests.ui.conftest import same_origin_headers, sign_in
from tests.ui.gated_source import FIRST, GATES, SECOND, add_source, hold_at_gates, sign_in_as


def approved_commits(cluster: ApiTestCluster) -> list[str]:
    source = cluster.nodes[0].state.sources["prod"]
    return [approval.commit for approval in source.gate_progress.approvals]


async def test_waiting_commit_is_shown_with_its_gates_and_plan(cluster: ApiTestCluster) -> None:
    await add_source(cluster, gates=GATES)
    await hold_at_gates(cluster, FIRST)
    cluster.nodes[0].sources.commits[FIRST] = b"service search"
    page = (await (await sign_in_as(cluster, "deploy")).get("/sources")).text
    assert "opens on Monday at 09:00" in page
    assert page.count("The commit still waits: ") == 1  # for the window, once it is approved
    assert "registry.test/search:v1@" in page
    assert f'action="/sources/prod/approve/{FIRST}"' in page
    assert "<script>alert" not in page
    read_only_page = (await (await sign_in_as(cluster, "read")).get("/sources")).text
    assert "registry.test/search:v1@" in read_only_page
    assert "/approve/" not in read_only_page
    assert ["may not approve" in text for text in (page, read_only_page)] == [False, True]


async def test_approval_of_suspended_source_does_not_promise_a_deploy(
    cluster: ApiTestCluster,
) -> None:
    await add_source(cluster, gates=GATES)
    await hold_at_gates(cluster, FIRST)
    await cluster.nodes[0].ledger.propose_command(c.SuspendSource("prod", "ada"))
    page = (await (await sign_in(cluster)).get("/sources")).text
    assert "The commit still waits: source prod is suspended" in page


async def test_plan_that_fails_is_explained(cluster: ApiTestCluster) -> None:
    await add_source(cluster, gates=GATES)
    await hold_at_gates(cluster, FIRST)
    cluster.nodes[0].sources.fetch_error = "git.example.com refused the connection"
    page = (await (await sign_in(cluster)).get("/sources")).text
    assert "cannot be planned" in page
    assert "refused the connection" in page


async def test_approve_button_needs_permission_and_approves_only_the_commit_shown(
    cluster: ApiTestCluster,
) -> None:
    await add_source(cluster, gates=GATES)
    await hold_at_gates(cluster, FIRST)
    await hold_at_gates(cluster, SECOND)
    reader, deployer = await sign_in_as(cluster, "read"), await sign_in_as(cluster, "deploy")
    headers, path = same_origin_headers(deployer), f"/sources/prod/approve/{SECOND}"
    form = {"expected": ""}
    assert (await reader.post(path, headers=headers, data=form)).status_code == 403
    assert (await deployer.post(path, data=form)).status_code == 403  # not sent by a page of the UI
    outdated = await deployer.post(f"/sources/prod/approve/{FIRST}", headers=headers, data=form)
    assert (outdated.status_code, approved_commits(cluster)) == (409, [])
    assert (await deployer.post(path, headers=headers, data=form)).status_code == 303
    assert approved_commits(cluster) == [SECOND]
    assert "/approve/" not in (await deployer.get("/sources")).text


async def test_environment_and_tags_of_a_source_are_shown(cluster: ApiTestCluster) -> None:
    tags = (GitTag("v1.0.0", FIRST), GitTag("v1.1.0", SECOND))
    await add_source(cluster, environment="staging", tags="v*.*.*", seen_tags=tags, applied=FIRST)
    page = (await (await sign_in(cluster)).get("/sources")).text
    assert "Environment <b>staging</b>" in page
    assert "tags v*.*.* of https://git.example.com/app.git" in page
    assert "Runs tag <b>v1.0.0</b>. The highest tag is <b>v1.1.0</b>." in page


@pytest.mark.parametrize(("state", "tag"), [("held", "h1"), ("waiting for approval", "li")])
async def test_home_page_leads_with_a_hold_but_only_lists_an_approval(
    cluster: ApiTestCluster, state: str, tag: str
) -> None:
    await complete_deploy(cluster)
    if state == "held":
        hold = SourceDeployHold(source="prod", by="ada", services=("web",), commit=FIRST)
        await add_source(cluster, status="held", hold=hold)
    else:
        await add_source(cluster, gates=GATES)
        await hold_at_gates(cluster, FIRST)
    browser = await sign_in(cluster)
    page = (await browser.get("/")).text
    main = parse_html(page[page.index("<main") :])
    mentions = [item.tag for item in main.find_all("h1", "li") if f" is {state}" in item.text]
    assert mentions == [tag], main.text
    assert "alarm-banner" not in (await browser.get("/nodes")).text


@pytest.mark.parametrize(
    ("action", "image", "fields"),
    [
        ("create", "web:1", ["image", "user"]),
        ("create", "", ["user"]),
        ("update", "web:1", ["user"]),
    ],
)
def test_plan_shows_an_image_row_only_for_a_new_service_that_has_an_image(
    action: str, image: str, fields: list[str]
) -> None:
    plan = ServicePlan("web", action, (FieldChange("user", "", "7"),), "surge", "", image, ())
    assert [row.field for row in _list_workload_rows(plan)] == fields
