"""Each form of the web UI, filled in as its page rendered it, makes the call that it announces."""

from __future__ import annotations

import inspect
import re

import pytest

from reconciler.api.calls import (
    alarms,
    backups,
    deploys,
    nodes,
    sources,
    task_runs,
    tokens,
    volumes,
)
from reconciler.api.types.alarms import SilenceAlarmRequest
from reconciler.api.types.rows import RollbackServiceRequest, ScaleServiceRequest
from reconciler.api.types.sources import RollbackSourceRequest
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.fsm import commands as c
from reconciler.ui import form_actions
from reconciler.ui.form_actions import build_form_call
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.cluster import upgrade_node_format
from tests.releases.html import Element, parse_html
from tests.ui.conftest import same_origin_headers, sign_in
from tests.ui.sample_cluster import SampleCluster
from tests.ui.test_detail_pages import add_receiver
from tests.ui.test_release_gates import FIRST, GATES, add_source, approved_commits, hold_at_gates

PAGES = "/services/site /sources /nodes /volumes /tasks /settings/tokens /settings/notifications"


def fill_in(form: Element) -> dict[str, str]:
    """Return the fields that a browser sends, after the user has typed the required text."""
    controls = [
        item.attributes for item in (*form.find_all("input"), next(form.find_all("button")))
    ]
    return {
        control["name"]: control.get("pattern", control.get("value", ""))
        for control in controls
        if "name" in control and (control.get("type") != "checkbox" or "checked" in control)
    }


@MODULE_EVENT_LOOP
async def test_every_form_makes_its_call_with_the_values_that_its_page_showed(
    admission_cluster: AdmissionCluster,  # noqa: F811
) -> None:
    cluster = admission_cluster.cluster
    await upgrade_node_format(cluster.nodes[0].ledger)
    sample, forms = SampleCluster(cluster), dict[str, dict[str, str]]()
    propose = sample.ledger.propose_command
    await sample.populate()
    browser = await sign_in(cluster)
    browser.headers.update(same_origin_headers(browser))

    async def read_forms(pages: str) -> None:
        for path in pages.split():
            page = (await browser.get(path)).text
            for form in parse_html(page[page.index("<main") :]).find_all("form"):
                if form.attributes.get("method") == "post":
                    forms[form.attributes["action"]] = fill_in(form)

    await add_receiver(sample)
    await add_source(cluster)
    approved_against = await sample.deploy(("thumbs",), "prod", "Live")
    await propose(c.SetReleaseGates("prod", GATES))
    cluster.nodes[0].sources.commits[FIRST] = b'service "new" { image = "new:1" }'
    await hold_at_gates(cluster, FIRST)
    good = await sample.deploy(("site",), "website", "Good", site="3")
    live = await sample.deploy(("site",), "website", "Bad", site="4")
    token = (await cluster.client().post("/v1/tokens", json={"role": "read"})).json()["id"]
    await read_forms(PAGES)
    running = await sample.deploy(("site",), "website", "Running", site="5", finish=False)
    await propose(c.RecordSourcePoll(name="shop", status="failing", head=FIRST))
    await propose(c.DrainNode("node-1"))
    await sample.fail_node("node-3")
    await read_forms(f"/deploys/{running} /nodes /volumes /sources/shop /settings/notifications")
    for path in ("/sources/shop/suspend", "/settings/notifications/node:node-3/silence"):
        assert (await browser.post(path, data=forms[path])).status_code == 303
    await read_forms("/sources/shop /settings/notifications")

    expected = {
        "/services/site/restart": deploys.RestartServices("site", detach=True),
        "/services/site/rollback": deploys.RollbackServices(
            "site", RollbackServiceRequest(hold=True, expected_to=3), detach=True
        ),
        "/services/site/scale": deploys.ScaleService("site", ScaleServiceRequest(2), detach=True),
        f"/deploys/{running}/cancel": deploys.CancelDeploy(running),
        "/nodes/node-1/drain": nodes.DrainNode("node-1"),
        "/nodes/node-1/undrain": nodes.UndrainNode("node-1"),
        "/volumes/db/backup": backups.BackUpVolume("db"),
        "/volumes/db/verify": backups.VerifyVolumeBackup("db"),
        "/volumes/db/restore": backups.RestoreVolume("db"),
        "/volumes/thumbs/forget": volumes.DeleteVolume("thumbs", lost=True),
        f"/sources/website/rollback/{good}/{live}": deploys.RollbackSource(
            "website", RollbackSourceRequest(to=good, expected_release=live), detach=True
        ),
        "/sources/shop/sync": sources.SyncSource("shop"),
        "/sources/shop/retry": sources.SyncSource("shop", retry=True),
        "/sources/shop/suspend": sources.SuspendSource("shop"),
        "/sources/shop/resume": sources.ResumeSource("shop"),
        f"/sources/prod/approve/{FIRST}": sources.ApproveCommit(
            "prod", commit=FIRST, release=approved_against
        ),
        f"/settings/tokens/{token}/revoke": tokens.RevokeToken(token),
        "/settings/notifications/node:node-3/silence": alarms.SilenceAlarm(
            "node:node-3", SilenceAlarmRequest("2h")
        ),
        "/settings/notifications/node:node-3/unsilence": alarms.SilenceAlarm(
            "node:node-3", SilenceAlarmRequest("0")
        ),
        "/tasks/stock/spawn": task_runs.StartTaskRun(StartTaskRunRequest(task="stock")),
    }
    assert len(expected) == len(re.findall(r"case \[", inspect.getsource(form_actions))), (
        "list each form of form_actions.py above, after a step that makes a page render it"
    )
    assert {path: build_form_call(path, forms[path]) for path in expected} == expected
    assert [path for path, fields in forms.items() if not build_form_call(path, fields)] == []

    approve = f"/sources/prod/approve/{FIRST}"
    assert (await browser.post(approve, data={"expected": good})).status_code == 409
    assert (await browser.post(approve, data=forms[approve])).status_code == 303
    assert approved_commits(cluster) == [FIRST]


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/services/web/rollback", {"hold": "1"}),
        ("/services/web/rollback", {"expected": ""}),
        ("/services/web/scale", {"replicas": "-1"}),
        ("/sources/shop/rollback/d-4/", {}),
        (f"/sources/shop/approve/{FIRST}", {}),
        ("/volumes/db/restore", {}),
        ("/volumes/db/restore", {"typed": "other"}),
        ("/volumes/db/forget", {"typed": "other"}),
        ("/settings/tokens/t-1/revoke", {"typed": "other"}),
    ],
)
def test_form_without_its_safety_argument_is_rejected(path: str, fields: dict[str, str]) -> None:
    assert build_form_call(path, fields) is None
