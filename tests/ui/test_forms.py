"""Every form of the web UI does what it names or is refused, and its page shows which."""

from __future__ import annotations

import asyncio
import inspect
import json
import re
from typing import Any

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.ui import app, form_actions
from reconciler.ui.form_actions import build_form_call
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.cluster import ApiTestCluster
from tests.ui.browser import BrowserTab
from tests.ui.conftest import same_origin_headers, sign_in
from tests.ui.form_cases import REASON, FormCase, FormCluster
from tests.ui.gated_source import FIRST
from tests.ui.sample_cluster import SampleCluster

# The browser fetches and parses the pages without drawing them, which would take ten times as long.
HELPERS_JS = """
window.parse = async response => new DOMParser().parseFromString(await response.text(), "text/html");
window.signIn = token => fetch("/login", {method: "POST", body: new URLSearchParams({token}), redirect: "manual"});
window.findForms = async (paths, followsLinks) => {
  const found = {}, pages = new Set(paths), kinds = new Set();
  for (const path of pages) {
    const page = await parse(await fetch(path));
    for (const link of followsLinks ? page.querySelectorAll("a[href^='/']") : []) {
      const target = link.getAttribute("href").split(/[?#]/)[0];
      // Of the pages of finished deploys, runs, nodes and manifests, one of each kind is enough.
      const kind = target.replace(/^(.deploys|.nodes).+|^.services.+(manifest)$|^(.tasks).+-\\d+$/, "$1$2$3/*");
      if (!kinds.has(kind)) pages.add(target);
      kinds.add(kind);
    }
    for (const form of page.querySelectorAll("main form[method=post]")) {
      for (const input of form.querySelectorAll("[pattern]")) input.value = input.pattern;
      if (form.reason) form.reason.value = %s;
      if (form.replicas) form.replicas.stepUp();
      const fields = new URLSearchParams(new FormData(form, form.querySelector("button")));
      found[form.getAttribute("action")] ??= {page: path, text: form.textContent, body: `${fields}`};
    }
  }
  return found;
};
window.submit = async (path, body, follows) => {
  const response = await fetch(path, {method: "POST", body: new URLSearchParams(body), redirect: follows ? "follow" : "manual"});
  const result = (await parse(response)).getElementById("form-result");
  return {status: response.status, url: response.url, role: result?.role, subject: result?.parentElement.dataset.resultOf};
};
"""  # noqa: E501


async def call_js(tab: BrowserTab, function: str, *arguments: object) -> Any:
    return await asyncio.to_thread(tab.evaluate, f"{function}(...{json.dumps(arguments)})")


def get_action(path: str) -> tuple[str, str]:
    section, *rest = path.strip("/").split("/")
    return section, rest[2 if section == "settings" else 1]


async def check_form(
    world: FormCluster, tab: BrowserTab, case: FormCase, path: str, body: str
) -> None:
    """Submit a form that the user may submit: once fresh, and once after the cluster changed."""
    assert not case.has_acted(world.node.state)
    fresh = await call_js(tab, "submit", path, body, True)
    assert (fresh["status"], bool(case.has_acted(world.node.state))) == (200, True)
    assert fresh.get("role") == "status" or "/deploys/d-" in fresh["url"]
    if case.replace_target:
        world.restore()
        await case.replace_target()
    else:  # The change is that someone else has just submitted this form.
        body = body.replace("view=", "view=1")
        if path.startswith("/services/"):
            await world.admission.finish_deploy(fresh["url"].partition("/deploys/")[2])
            await world.sample.finish_stopping_allocations()
    before = world.node.state
    stale = await call_js(tab, "submit", path, body, False)
    if stale["status"] == 0:  # a redirect
        assert case.has_acted(world.node.state)
    else:
        assert (stale["status"] in (404, 409), stale["role"]) == (True, "alert")
        assert stale["subject"] == "" or path.startswith(f"{stale['subject']}/")
        after = replace(world.node.state, index=before.index, time_ms=before.time_ms)
        assert (after == before, world.node.sources.synced) == (True, [])


@pytest.mark.slow
@pytest.mark.browser
@MODULE_EVENT_LOOP
async def test_every_form_on_every_page_acts_or_is_refused_for_each_role_fresh_and_stale(
    admission_cluster: AdmissionCluster,  # noqa: F811
    chromium: BrowserTab,
    subtests: pytest.Subtests,
) -> None:
    world, tested, found = FormCluster(admission_cluster), set(), set()
    await asyncio.to_thread(chromium.navigate, f"{world.node.url}/login")
    await asyncio.to_thread(chromium.evaluate, HELPERS_JS % json.dumps(REASON) + "null")
    for prepare in (world.prepare_calm_day, world.prepare_incident):
        cases = await prepare()
        world.save()
        await call_js(chromium, "signIn", world.tokens["admin"])
        running = [f"/deploys/{deploy.id}" for deploy in world.node.state.running_deploys()]
        forms = await call_js(chromium, "findForms", ["/", *running], True)
        found |= set(map(get_action, forms))
        paths = {
            case: path for case in cases for path in reversed(forms) if path.startswith(case.path)
        }
        assert [case.path for case in cases if case not in paths] == []
        pages = sorted({forms[path]["page"] for path in paths.values()})
        for role, token in world.tokens.items():
            await call_js(chromium, "signIn", token)
            shown = forms if role == "admin" else await call_js(chromium, "findForms", pages, False)
            assert role != "read" or not shown
            for case, path in paths.items():
                with subtests.test(form=path, role=role):
                    assert (path in shown) == (role in case.roles)
                    if role in case.roles:
                        await check_form(world, chromium, case, path, shown[path]["body"])
                    else:
                        refused = await call_js(
                            chromium, "submit", path, forms[path]["body"], False
                        )
                        assert (refused["status"], refused["role"]) == (403, "alert")
                        assert not case.has_acted(world.node.state)
                world.restore()
        for case, path in paths.items():
            tested.add(get_action(path))
            names_target = re.search(r"\b[0-9a-f]{7}|--(to|at) ", forms[path]["text"])
            assert case.replace_target or not names_target or "/revoke" in path, path
    await asyncio.to_thread(chromium.reset)
    assert tested == found
    assert len(tested) == len(re.findall(r"case \[", inspect.getsource(form_actions))), (
        "add each form of form_actions.py to form_cases.py, in a state in which a page shows it"
    )


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/services/web/rollback", {"hold": "1"}),
        ("/services/web/rollback", {"expected": ""}),
        ("/services/web/scale", {"replicas": "-1"}),
        ("/sources/shop/rollback/d-4/", {}),
        (f"/sources/shop/approve/{FIRST}", {}),
        (f"/sources/shop/release/{FIRST}", {}),
        ("/sources/shop/withdraw/", {}),
        ("/volumes/db/restore", {"typed": "db"}),
        ("/volumes/db/restore", {"typed": "db", "expected": ""}),
        ("/volumes/db/restore", {"typed": "other", "expected": "s0"}),
        ("/volumes/db/verify", {}),
        ("/volumes/db/forget", {"typed": "other"}),
        ("/settings/tokens/t-1/revoke", {"typed": "other"}),
    ],
)
def test_form_without_its_safety_argument_is_rejected(path: str, fields: dict[str, str]) -> None:
    assert build_form_call(path, fields) is None


async def test_form_of_revoked_token_leads_to_login_page(cluster: ApiTestCluster) -> None:
    cluster.add_token("deploy")
    client = await sign_in(cluster, "deploy")
    await cluster.nodes[0].ledger.propose_command(c.RevokeToken("t-deploy"))
    response = await client.post("/services/web/restart", headers=same_origin_headers(client))
    assert (response.status_code, 'action="/login"' in response.text) == (401, True)
    assert "Nothing was changed." in response.text


@pytest.mark.slow
@MODULE_EVENT_LOOP
async def test_second_tab_scales_to_its_own_number_and_double_click_acts_once(
    admission_cluster: AdmissionCluster,  # noqa: F811
) -> None:
    await admission_cluster.deploy('service "web" { image = "web:1" }')
    client, deploys = await sign_in(admission_cluster.cluster), []
    for replicas in ("2", "2", "3"):
        form = {"replicas": replicas, "view": "9"}
        response = await client.post(
            "/services/web/scale", data=form, headers=same_origin_headers(client)
        )
        deploy = response.headers["location"].removeprefix("/deploys/")
        if deploy not in deploys:
            await admission_cluster.finish_deploy(deploy)
            deploys.append(deploy)
    assert len(deploys) == 2
    assert admission_cluster.cluster.nodes[0].state.live_spec("web").replicas == 3
    assert "Scaled web to 3\u00a0replicas" in (await client.get("/deploys")).text


@pytest.mark.slow
@MODULE_EVENT_LOOP
async def test_volume_is_marked_as_lost_only_on_the_node_that_the_page_showed(
    admission_cluster: AdmissionCluster,  # noqa: F811
) -> None:
    world = FormCluster(admission_cluster)
    await world.prepare_calm_day()
    await world.prepare_incident()
    client = await sign_in(admission_cluster.cluster)
    page = (await client.get("/volumes")).text.partition("/volumes/thumbs/forget")[2]
    shown = re.search(r'name="expected" value="(.*?)"', page)[1]
    for expected, status in ((shown.replace("node-3", "node-2"), 409), (shown, 303)):
        assert world.node.state.volumes["thumbs"].node == "node-3"
        form = {"typed": "thumbs", "expected": expected}
        response = await client.post(
            "/volumes/thumbs/forget", data=form, headers=same_origin_headers(client)
        )
        assert response.status_code == status


async def test_form_returns_only_to_a_page_of_the_web_ui(cluster: ApiTestCluster) -> None:
    await SampleCluster(cluster).populate()
    client = await sign_in(cluster)
    for page, location in (
        ("/sources/shop", "/sources/shop"),
        ("/sources?environment=production&x=1", "/sources?environment=production"),
        ("//other.example.com", "/sources"),
        ("/\\other.example.com", "/sources"),
        ("/v1/status", "/sources"),
    ):
        response = await client.post(
            "/sources/shop/sync", data={"page": page}, headers=same_origin_headers(client)
        )
        assert response.headers["location"] == location


async def test_volume_shows_its_running_job_and_then_its_failure(cluster: ApiTestCluster) -> None:
    await SampleCluster(cluster).populate()
    client, propose = await sign_in(cluster), cluster.nodes[0].ledger.propose_command
    await propose(c.BeginBackupJob(job="r", kind="restore", volume="db", node="node-2"))
    assert "A restore is running." in (await client.get("/volumes")).text
    await propose(c.EndBackupJob(job="r", volume="db", error="no backup found"))
    page = (await client.get("/volumes")).text
    assert re.search("The last restore failed.*: no backup found", page)
    assert "data replaced" not in page


async def test_unconfirmed_form_or_one_that_cannot_be_checked_changes_nothing(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "LEADER_WAIT_TIMEOUT_S", 0.0)
    client = await sign_in(cluster)
    before = cluster.nodes[0].state
    for typed, has_quorum, status, message in (
        ("yes", True, 404, "form is incomplete, or has an invalid value"),
        ("data", False, 503, "once the cluster has a leader"),
    ):
        cluster.log.has_quorum = has_quorum
        form = {"typed": typed, "expected": "lost node-2", "page": "/volumes"}
        response = await client.post(
            "/volumes/data/forget", data=form, headers=same_origin_headers(client)
        )
        assert (response.status_code, message in response.text) == (status, True), response.text
    assert replace(cluster.nodes[0].state, index=before.index) == before


@pytest.mark.slow
@MODULE_EVENT_LOOP
async def test_earlier_backup_can_be_restored(
    admission_cluster: AdmissionCluster,  # noqa: F811
) -> None:
    world = FormCluster(admission_cluster)
    await world.prepare_calm_day()
    await world.back_up_again()
    client = await sign_in(admission_cluster.cluster)
    page = (await client.get("/volumes")).text
    offered = re.findall(r'/volumes/db/restore".*?name="expected" value="(.*?)"', page)
    assert set(offered) == {item.id for item in world.node.state.backups["db"].snapshots}
    form = {"typed": "db", "expected": offered[-1]}
    await client.post("/volumes/db/restore", data=form, headers=same_origin_headers(client))
    assert world.node.state.backups["db"].job.snapshot == offered[-1] != "newer"
