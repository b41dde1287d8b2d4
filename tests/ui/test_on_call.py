"""A night on call in Chromium, on a laptop and on a phone, with the real controllers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.alarms.stop_reminders import evaluate_stop_reminders
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import STOP_REMINDER_MS
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.releases.ordinary_stack import FILES, Fault, Stack, running_stack
from tests.ui.browser import BrowserTab
from tests.ui.form_cases import FormCluster
from tests.ui.stack_browser import OPEN_FORM_JS, browse_stack

pytestmark = [pytest.mark.browser, pytest.mark.slow]


@pytest.fixture(params=[1280, 390], ids=["laptop", "phone"])
def tab(chromium: BrowserTab, request: pytest.FixtureRequest) -> Iterator[BrowserTab]:
    chromium.set_viewport(request.param, 800)
    yield chromium
    chromium.reset()


def restore_form(tab: BrowserTab, html: str) -> None:
    """Open a form from an earlier page load, as a second tab would still have it."""
    tab.evaluate(f"main.insertAdjacentHTML('beforeend', {html!r}); window.form = main.lastChild; 0")


def list_later_reminders(stack: Stack) -> list[str]:
    state = stack.cluster.processes[stack.cluster.log.leader].node.ledger.state
    due = evaluate_stop_reminders(state, {}, state.time_ms + STOP_REMINDER_MS)
    return [alarm.id for alarm in due]


def test_resolve_offers_a_release_and_refuses_the_earlier_approval(
    tmp_path: Path, tab: BrowserTab
) -> None:
    gates = "--after staging --approval"
    with running_stack(tmp_path, gates) as stack, browse_stack(stack, tab) as browser:
        stack.edit("fix", "blog")
        assert stack.run("mill deploy --hold").code == 0
        stack.git("checkout", ".")
        stack.push("better", "blog")
        stack.settle()
        browser.open("/sources/prod")
        assert "The commit still waits" in browser.open_form("/approve/")
        outdated = tab.evaluate("form.outerHTML")
        browser.open_form("/resolve/")
        assert "Hotfix resolved" in browser.submit()
        stack.settle()
        browser.open("/sources/prod")
        assert not tab.evaluate("""!!main.querySelector('[action*="/approve/"]')""")
        restore_form(tab, outdated)
        assert "its plan has changed since you read it" in browser.submit()
        stack.settle()
        assert stack.is_serving("blog", "fix")
        assert "ends the hotfix of blog" in browser.open_form("/release/")
        browser.submit()
        stack.settle()
        assert stack.is_serving("blog", "better")


def test_deploy_that_stops_first_is_called_an_outage(tmp_path: Path, tab: BrowserTab) -> None:
    with running_stack(tmp_path) as stack, browse_stack(stack, tab) as browser:
        stack.faults["db", "v2"] = Fault("sick")
        stack.push("v2", "db")
        stack.wait_until(lambda: stack.has_container("db", "v2"), "the new version starts")
        paths = "/", f"/deploys/{stack.reader.get_json('/v1/deploys')['deploys'][0]['id']}"
        for text in map(browser.open, paths):
            assert ("db is down" in text, "Traffic stays" in text) == (True, False)
        assert "is down until then" in browser.open_form("/cancel")
        stack.settle()
        for text in map(browser.open, paths):
            assert ("db was down" in text, "Traffic stayed" in text) == (True, False)
        browser.open("/services/db")
        assert "The old containers stop first" in browser.open_form("/restart")


def test_second_tab_scales_too_and_a_hotfix_is_shown_whole_and_discarded(
    tmp_path: Path, tab: BrowserTab
) -> None:
    old, new = "https://pay.old.net/v1", "https://pay.backup.net/v1"
    manifest = FILES["blog.mill"].replace("port ", f'env {{ API = "{old}" }}\n  port ')
    with (
        running_stack(tmp_path, files={"blog.mill": manifest}) as stack,
        browse_stack(stack, tab) as browser,
    ):
        browser.open("/services/blog")
        browser.open_form("/scale")
        other_tab = tab.evaluate("form.outerHTML")
        browser.open("/services/blog")
        browser.open_form("/scale")
        browser.submit(replicas="0", reason="später")
        stack.settle()
        assert (stack.cluster.list_versions("blog"), list_later_reminders(stack)) == ([], [])
        assert stack.run("mill scale blog=1").code == 0
        restore_form(tab, other_tab)
        browser.submit(replicas="0")
        stack.settle()
        assert not stack.cluster.list_versions("blog")
        assert list_later_reminders(stack) == ["stopped:blog"]

        stack.edit("fix", "blog")
        hotfix = stack.checkout / "blog.mill"
        hotfix.write_text(hotfix.read_text().replace(old, new))
        assert stack.run("mill deploy --yes").code == 0
        for text in map(browser.open, ("/services/blog", "/sources/prod")):
            assert (old in text, new in text) == (True, True)
        assert "“v1” in place of the hotfix of blog" in browser.open_form("/discard/")
        browser.submit()
        stack.settle()
        assert stack.list_serving("blog") == {frozenset({"v1"})}
        assert "Hotfix of" not in browser.open("/sources/prod")


@MODULE_EVENT_LOOP
async def test_failed_backup_has_a_warning_and_an_earlier_one_is_restored(
    admission_cluster: AdmissionCluster,  # noqa: F811
    tab: BrowserTab,
) -> None:
    world = FormCluster(admission_cluster)
    await world.prepare_calm_day()
    await world.propose(c.BeginBackupJob(job="v", kind="verify", volume="db", node="node-2"))
    await world.propose(c.EndBackupJob(volume="db", job="v", checked="s0", error="no tables"))
    login_path = (await admission_cluster.api.post("/v1/session")).json()["path"]

    def restore_oldest() -> None:
        tab.navigate(world.node.url + login_path)
        tab.navigate(f"{world.node.url}/volumes")
        newest = tab.evaluate("main.querySelector('[action$=restore]').textContent")
        assert "this backup failed its test: no tables" in newest
        assert tab.evaluate(OPEN_FORM_JS % ("'/db/restore'", "''"))
        assert "failed its test" not in tab.evaluate("form.innerText")
        tab.evaluate("form.typed.value = 'db'; form.querySelector('button').click()")
        tab.wait_until("!window.form && document.body?.innerText.includes('A restore is running')")

    await asyncio.to_thread(restore_oldest)
    assert world.node.state.backups["db"].job.snapshot == "s2"
