"""In Chromium, live updates replace whole regions, and leave alone whatever the user works with."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from reconciler.api.types.rows import LogRow
from reconciler.fsm import commands as c
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.cluster import ApiTestCluster
from tests.ui.browser import BrowserTab
from tests.ui.conftest import record_failed_deploy, start_concurrent_deploy
from tests.ui.gated_source import FIRST, GATES, SECOND, add_source, hold_at_gates
from tests.ui.sample_cluster import SampleCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]

SET_HIDDEN_JS = """Object.defineProperty(document, "hidden", {value: %s, configurable: true});
document.dispatchEvent(new Event("visibilitychange"))"""


class LivePage:
    """A signed-in tab, whose methods do not block the cluster's event loop."""

    def __init__(self, cluster: ApiTestCluster, tab: BrowserTab) -> None:
        self.cluster = cluster
        self.tab = tab
        self._update_count = 0

    async def populate(self) -> SampleCluster:
        """Add the sample's history, and sign in again, because it outlasts a session."""
        sample = SampleCluster(self.cluster)
        await sample.populate()
        await self.sign_in()
        return sample

    async def sign_in(self) -> None:
        await self.open((await self.cluster.client().post("/v1/session")).json()["path"])

    async def open(self, path: str) -> None:
        await asyncio.to_thread(self.tab.navigate, self.cluster.nodes[0].url + path)
        await self.wait_until("stream.readyState === 1")

    async def evaluate(self, script: str) -> Any:
        return await asyncio.to_thread(self.tab.evaluate, script)

    async def wait_until(self, condition: str) -> None:
        await asyncio.to_thread(self.tab.wait_until, condition)

    async def submit(self, action: str, *, clicks: int = 1, **fields: str) -> str:
        """Fill in and send the form whose path ends in `action`. Return the next page's text."""
        await self.evaluate(
            f"""window.form = document.querySelector('form[action$="/{action}"]');
            form.parentElement.open = true;
            for (const [name, value] of Object.entries({json.dumps(fields)}))
                form[name].value = value;
            for (let n = 0; n < {clicks}; n++) form.querySelector("button").click()"""
        )
        await self.wait_until("!window.form && document.readyState === 'complete'")
        return await self.evaluate("main.innerText")

    async def cause_update(self) -> None:
        """Start an unrelated deploy, and wait until the page has handled an update with it."""
        await self.evaluate(
            "stream.addEventListener('message', event => "
            "{ window.seen = Number(event.data.match(/data-index=.(\\d+)/)[1]); })"
        )
        self._update_count += 1
        index = self.cluster.nodes[0].state.index
        await start_concurrent_deploy(self.cluster, f"other{self._update_count}")
        await self.wait_until(f"window.seen > {index + 1}")


@pytest.fixture
def live(cluster: ApiTestCluster, page: BrowserTab) -> LivePage:
    return LivePage(cluster, page)


async def test_first_plan_appears_by_itself_and_a_newer_commit_only_on_request(
    cluster: ApiTestCluster, live: LivePage
) -> None:
    await add_source(cluster, gates=GATES)
    commits = cluster.nodes[0].sources.commits
    commits[FIRST] = b"service reviewed"
    commits[SECOND] = b"service unseen"
    await live.open("/sources/prod")
    await hold_at_gates(cluster, FIRST)
    await live.wait_until("main.innerText.includes('reviewed')")
    assert await live.evaluate("newer.hidden")
    await live.evaluate("window.plan = main.querySelector('.gated'); null")
    await live.cause_update()
    assert await live.evaluate("plan.isConnected")
    await hold_at_gates(cluster, SECOND)
    await live.wait_until("!newer.hidden")
    html = await live.evaluate("main.innerHTML")
    assert f"/approve/{FIRST}" in html
    assert f"/approve/{SECOND}" not in html
    assert "unseen" not in html
    await live.evaluate("newer.querySelector('a').click()")
    await live.wait_until("main.innerText.includes('unseen') && newer.hidden")


async def test_open_form_keeps_its_input_while_other_regions_are_updated(
    cluster: ApiTestCluster, live: LivePage
) -> None:
    await live.populate()
    await live.open("/services/site")
    await live.evaluate(
        "window.field = document.querySelector('[name=replicas]'); field.value = 4;"
        "field.closest('details').open = true"
    )
    await live.cause_update()
    assert await live.evaluate("[field.checkVisibility(), field.value]") == [True, "4"]
    assert await live.evaluate("!!document.querySelector('#brand .spinning')")
    await live.evaluate("field.closest('details').open = false")
    await live.wait_until("!field.isConnected")


@pytest.mark.parametrize(
    ("use", "release"),
    [
        ("link.focus()", "link.blur()"),
        ("getSelection().selectAllChildren(link)", "getSelection().removeAllRanges()"),
    ],
)
async def test_region_with_focus_or_selection_is_updated_only_afterwards(
    cluster: ApiTestCluster, live: LivePage, use: str, release: str
) -> None:
    await live.open("/deploys")
    await live.evaluate(f"window.link = document.querySelector('.entries a'); {use}")
    await record_failed_deploy(cluster, "later")
    await live.wait_until("!newer.hidden")
    assert await live.evaluate("link.isConnected")
    await live.evaluate(release)
    await live.wait_until("main.innerText.includes('later') && newer.hidden")


async def test_search_and_comparison_survive_an_update(
    cluster: ApiTestCluster, live: LivePage
) -> None:
    await live.populate()
    await live.open("/services?q=site")
    await live.evaluate("q.blur()")
    await live.cause_update()
    assert await live.evaluate("q.value") == "site"
    await live.evaluate("q.value = 'thumbs'; q.dispatchEvent(new Event('input', {bubbles: true}))")
    assert "thumbs" in await live.evaluate(
        "document.querySelector('.tree > li:not([hidden])').textContent"
    )

    await live.open("/events")
    await live.open("/events" + await live.evaluate("[...main.querySelectorAll('li a')][4].search"))
    differences = "document.querySelector('.sticky table').innerText"
    before = await live.evaluate(differences)
    await live.cause_update()
    assert await live.evaluate(differences) == before


async def test_live_log_opens_at_its_end_and_a_hidden_tab_holds_no_connection(
    cluster: ApiTestCluster, live: LivePage
) -> None:
    alloc = next(iter(cluster.nodes[0].state.allocations))
    lines = [LogRow(f"2026-01-01T00:00:{n:02}.000Z", alloc, "stdout", f"n{n}") for n in range(31)]
    cluster.nodes[0].logs.lines[alloc] = lines[:30]
    await live.open("/services/web")
    await live.evaluate("window.list = document.querySelector('.log-tail'); null")
    await live.cause_update()
    is_at_end = "list.scrollTop > 0 && list.scrollTop + list.clientHeight >= list.scrollHeight - 1"
    assert await live.evaluate(is_at_end)

    await live.evaluate(SET_HIDDEN_JS % "true")
    assert await live.evaluate("[stream.readyState, logStream.readyState]") == [2, 2]
    cluster.nodes[0].logs.lines[alloc] = lines
    await live.evaluate(SET_HIDDEN_JS % "false")
    await live.wait_until("list.querySelectorAll('b').length > 30 && stream.readyState === 1")
    shown = await live.evaluate("[...list.querySelectorAll('b')].map(line => line.textContent)")
    assert shown == [line.line for line in lines]
    assert await live.evaluate(is_at_end)


async def test_rehearsal_keeps_the_choices_of_the_rollback_form(
    cluster: ApiTestCluster, live: LivePage
) -> None:
    sample = await live.populate()
    await sample.deploy(("site",), "website", "Good", site="3")
    await sample.deploy(("site",), "website", "Bad", site="4")
    await live.open("/services/site")
    form = "document.querySelector('form[action$=rollback]')"
    await live.evaluate(
        f"window.old = {form}; old.hold.checked = false; old.reason.value = 'slow';"
        "old.rehearse.click()"
    )
    await live.wait_until(f"!window.old && {form}?.checkVisibility()")
    assert await live.evaluate(f"[{form}.hold.checked, {form}.reason.value]") == [False, "slow"]
    assert "--hold" not in await live.evaluate(f"{form}.querySelector('.submit-row').innerText")


@MODULE_EVENT_LOOP
async def test_service_is_scaled_to_zero_and_back_and_events_name_each_action(
    admission_cluster: AdmissionCluster,  # noqa: F811
    chromium: BrowserTab,
) -> None:
    live = LivePage(admission_cluster.cluster, chromium)
    ledger = admission_cluster.cluster.nodes[0].ledger
    await admission_cluster.deploy('service "web" { image = "web:1" }')
    await add_source(live.cluster)
    await live.sign_in()
    await live.open("/services/web")
    await live.submit("scale", replicas="0", clicks=2)
    _, scaling = ledger.state.deploys
    await admission_cluster.finish_deploy(scaling)
    await live.open("/")
    assert "web is stopped" in await live.evaluate("main.innerText")
    await live.open("/services/web")
    assert "Scaled web to 2" in await live.submit("scale", replicas="2")
    await live.submit("cancel")
    await ledger.propose_command(c.EndRollback(ledger.state.running_deploys()[0].id, "cancelled"))
    for command in (
        c.RecordExec(container="web-1", node="node-1", by="ada", command="sh"),
        c.SuspendSource(source="prod", by="ada", reason="freeze"),
    ):
        await ledger.propose_command(command)
    await live.open("/events")
    events = await live.evaluate("main.innerText")
    await asyncio.to_thread(chromium.reset)
    for text in ("scaled to 0", "cancelled by ", "ada: sh", "Suspended source prod", "ada: freeze"):
        assert text in events


async def test_log_of_a_run_holds_still_and_the_open_task_list_shows_its_kill_as_stopped(
    cluster: ApiTestCluster, live: LivePage
) -> None:
    await live.populate()
    node = cluster.nodes[0]
    spec_hash = node.state.tasks["stock"].spec_hash
    for command in (
        c.StartRun(
            run="stock-x",
            name="stock",
            spec_hash=spec_hash,
            digest="sha256:1",
            node="node-2",
            cause="manual",
        ),
        c.SetRunStatus(run="stock-x", status="running", was="pending"),
    ):
        await node.ledger.propose_command(command)
    await live.open("/tasks/stock-x")
    await live.evaluate("window.logs = output; null")
    await live.cause_update()
    assert await live.evaluate("logs.isConnected")
    await live.open("/tasks")
    for command in (
        c.SetRunStatus(run="stock-x", status="stopping", was="running", reason="stopped by ada"),
        c.SetRunStatus(run="stock-x", status="stopped", was="stopping"),
    ):
        await node.ledger.propose_command(command)
    await live.wait_until("/Last run.*: stopped by ada/.test(main.innerText)")
