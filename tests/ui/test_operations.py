"""What the pages of nodes, routes, tasks, volumes and alarms say then happens, in Chromium."""

from __future__ import annotations

import io
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack
from tests.side_effects.migrating_apps import running_apps
from tests.ui.browser import BrowserTab
from tests.ui.stack_browser import browse_stack

pytestmark = [pytest.mark.browser, pytest.mark.slow]

NAME_IS_ON_ONE_LINE_JS = """var range = new Range();
range.selectNodeContents(main.querySelector('[aria-labelledby=data] .icon + span'));
range.getClientRects().length === 1"""


@pytest.fixture(params=[1280, 390], ids=["laptop", "phone"])
def tab(chromium: BrowserTab, request: pytest.FixtureRequest) -> Iterator[BrowserTab]:
    chromium.set_viewport(request.param, 800)
    yield chromium
    chromium.reset()


def make_service(name: str, settings: str) -> str:
    health = 'health { command = ["check"] }'
    return f'service "{name}" {{ image = "registry.test/{name}:v1"; {health}; {settings} }}\n'


def list_services_on(stack: Stack, node: str) -> set[str]:
    return {request.service for request in stack.cluster.runtimes[node].list_running()}


def test_drain_names_what_cannot_move_and_says_when_it_has_finished(
    tmp_path: Path, tab: BrowserTab
) -> None:
    files = {"pinned.mill": make_service("pinned", 'nodes = ["node-2"]')}
    with running_stack(tmp_path, files=files) as stack, browse_stack(stack, tab) as browser:
        obstacle = 'no node that matches nodes = ["node-2"] is ready'
        assert "If node-2 fails, " in browser.open("/")
        assert f"If this node fails, pinned cannot move: {obstacle}" in browser.open("/nodes")
        assert f"pinned cannot move, and stays: {obstacle}" in browser.open_form("node-2/drain")
        browser.submit()
        stack.wait_until(lambda: list_services_on(stack, "node-2") == {"pinned"}, "the rest moves")
        text = browser.open("/nodes")
        assert "The drain has not finished" in text
        assert f"pinned cannot move: {obstacle}: node-2 is draining" in text
        stack.user.read("mill scale pinned=0")
        stack.settle()
        assert "The drain has finished. You can switch the node off." in browser.open("/nodes")

        browser.open("/services/blog")
        extra = int(re.search(r"can place (\d+) more", browser.open_form("/scale"))[1])
        assert "do not fit" in stack.run(f"mill scale blog={extra + 2}").text
        browser.open("/services/db")
        assert "can place no more" in browser.open_form("/scale")


def test_routes_page_says_what_the_command_says(
    tmp_path: Path, tab: BrowserTab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_logins(text: str) -> None:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        stack.user.read("mill secret set logins")

    routes = """port = 80
      route "old.example.com" { redirect = "site.example.com" }
      route "site.example.com" { split { blog = 90 } }
      route "site.example.com" { path = "/admin"; auth = "logins"; allow = ["10.0.0.0/8"] }
      listen "tcp" { port = 43099 }"""
    with running_stack(tmp_path) as stack, browse_stack(stack, tab) as browser:
        set_logins("ada:correct-horse")
        (stack.checkout / "site.mill").write_text(make_service("site", routes))
        stack.push("site")
        stack.settle()
        stack.user.read("mill maintenance on web")
        set_logins("no colon")
        texts = browser.open("/routes"), stack.run("mill routes").text
        for words in (
            "redirected to site.example.com",
            "90% to blog",
            "the maintenance page",
            "password, allowlist",
            "43099/tcp",
            "secret logins: ",
        ):
            assert [words in text for text in texts] == [True, True], words
        icons = "[...main.querySelectorAll('.hosts > li > .icon')].map(icon => icon.classList[1])"
        assert tab.evaluate(icons) == ["warn", "intentional", "ok"]


def test_run_is_stopped_from_each_of_its_pages(tmp_path: Path, tab: BrowserTab) -> None:
    files = {"export.mill": 'task "export" { image = "registry.test/export:v1" }'}
    with running_stack(tmp_path, files=files) as stack, browse_stack(stack, tab) as browser:
        stack.faults["export", "v1"] = Fault("hang")
        for path in ("/tasks", "/tasks/export", "/tasks/{}"):
            run = stack.user.read("mill spawn export -q").strip()
            stack.wait_until(lambda: stack.has_container("export", "v1"), "the run starts")
            browser.open(path.format(run))
            assert f"mill kill {run}" in browser.open_form("/stop")
            assert "Stop requested" in browser.submit()
            stack.settle()
            assert not stack.has_container("export", "v1")
            text = browser.open(path.format(run))
            assert ("stopped by root" in text, f"Stop {run}" in text) == (True, False)


def test_restore_names_its_backup_and_its_button_undoes_it(tmp_path: Path, tab: BrowserTab) -> None:
    manifest = make_service("db", 'volume "data" { path = "/data"; size = "1Gi" }')
    with running_apps(tmp_path) as apps, browse_stack(apps, tab) as browser:

        def replace_data() -> str:
            browser.submit(typed="data")
            apps.cluster.wait(30.0)
            return browser.open("/volumes")

        apps.install(manifest.replace(":v1", ":1"), store=False)
        assert "Back up" not in browser.open("/volumes")
        apps.run("mill volume store /backups")
        apps.add_note("saved")
        apps.mill("volume backup data")
        apps.add_note("later")
        assert "data\nbacked up" in browser.open("/")
        assert tab.evaluate(NAME_IS_ON_ONE_LINE_JS)
        assert "the next is due at" in browser.open("/volumes")
        backup = re.search(r"with the data from (backup \w+)", browser.open_form("/restore"))[1]
        text = replace_data()
        assert apps.get_data("data").notes == ["saved"]
        assert backup in text.partition("Restored")[2]
        assert "It has the data from before the restore." in text

        apps.mill("scale db=0")
        browser.open("/volumes")
        assert "restarts" not in browser.open_form("/restore", "Undo restore")
        replace_data()
        assert apps.get_data("data").notes == ["saved", "later"]


def test_silence_has_an_author_and_a_reason_and_each_one_can_be_ended(
    tmp_path: Path, tab: BrowserTab
) -> None:
    with running_stack(tmp_path) as stack, browse_stack(stack, tab) as browser:
        stack.user.read("mill maintenance on web")
        stack.faults["blog", "v1"] = Fault("crash")
        stack.crash("blog")
        stack.wait_until(lambda: "service:blog" in stack.user.read("mill alarms -q"), "an alarm")
        browser.open("/")
        box = "main.querySelector('{}').getBoundingClientRect()".format
        assert tab.evaluate(f"{box('.note')}.bottom <= {box('.status-summary.outage')}.top")
        for path in ("/", "/services/blog"):
            browser.open(path)
            assert tab.evaluate("""!!main.querySelector('[href="/alarms#service:blog"]')""")
        browser.open("/alarms")
        browser.open_form("/service:blog/silence")
        assert "Alarm silenced" in browser.submit(duration="3 d", reason="<b>Zoë</b> is on it")
        silence = "root: <b>Zoë</b> is on it"
        assert silence in stack.user.read("mill alarms")
        for path in ("/", "/services/blog", "/alarms"):
            assert f"in 3\u00a0days. Set by {silence}" in browser.open(path)
        assert "silenced" in browser.open("/events")

        stack.user.read("mill alarms silence blog")
        browser.open("/alarms")
        browser.open_form("/service:blog/unsilence")
        assert "service:blog stays silenced" in browser.submit()
        hint = re.search("run: (mill .*)", stack.run("mill alarms silence service:blog --off").text)
        assert hint[1] == "mill alarms silence blog --off"
        browser.open_form("/blog/unsilence")
        assert "that ends" not in browser.submit()
        assert "silenced" not in stack.user.read("mill alarms")

        for name in ("route:rt:rt.example.com/", "disk:node-1:tmpfs:files-a1:/dev/shm"):
            stack.user.read(f"mill alarms silence {shlex.quote(name)} --reason unused")
            assert name in browser.open("/alarms")
            browser.open_form("/unsilence")
            assert name not in browser.submit()
