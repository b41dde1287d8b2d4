"""Before the switch, mill requests the route of a service from both of its versions."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import HEALTH, Fault
from tests.releases.plain_site import BACKEND, DROP, SILENT, Page, running_plain_site

pytestmark = pytest.mark.slow

DEADLINE = 'health { deadline = "15s" }'
VOLUME = 'volume "uploads" { path = "/uploads"; size = "1Gi"; backup = false }'
AFTER_TASK = 'task "index" { build { context = "app" }; command = ["index"]; run = "after" }\n'


@pytest.mark.parametrize(
    ("page", "settings"),
    [
        (Page(500), ""),
        (Page(DROP), ""),
        (Page(503, delay_s=7), ""),
        (Page(500), 'replicas = 2\nstrategy = "rolling"'),
        (Page(503), HEALTH),
        (Page(302, location="/login"), ""),
    ],
    ids=["error", "dropped", "slow error", "rolling", "own health check", "redirect"],
)
def test_broken_home_page_fails_the_deploy_before_any_traffic(
    tmp_path: Path, page: Page, settings: str
) -> None:
    with running_plain_site(tmp_path, f"{DEADLINE * (settings != HEALTH)}\n{settings}") as site:
        site.pages |= {("v2", "/"): page, ("v2", "/login"): Page(500)}
        deploy = site.find_deploy(site.release("v2"))
        assert (deploy.outcome, deploy.vacated) == ("rolled_back", ())
        assert "GET /" in deploy.failure.reason
        assert "set `watch = false` in web" in deploy.failure.reason
        assert set(site.list_running()) == set(site.list_running("worker")) == {"v1"}
        assert [request.version for request in site.requests].count("v1") <= 3


def test_loss_of_an_old_replica_does_not_excuse_a_broken_page(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, "replicas = 2") as site:
        cluster = site.stack.cluster
        lost, other = (alloc.node for alloc in site.state.active_allocs_of_service("web"))
        site.configure(f'nodes = ["{other}"]')
        site.configure(f'nodes = ["{other}"]', "worker")
        site.pages["v2", "/"] = Page(500)
        commit = site.stack.push("v2", "app")
        site.wait_until(lambda: site.requests)
        cluster.wait(58)
        cluster.power_off(lost)
        site.wait_until(lambda: site.find_deploy(commit).outcome != "running")
        assert "GET /" in site.find_deploy(commit).failure.reason


def test_commit_that_turns_the_watch_off_deploys_the_failed_version(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, DEADLINE) as site:
        site.pages["v2", "/"] = Page(500)
        site.release("v2")
        site.requests.clear()
        site.configure("watch = false")
        site.stack.push("off")
        site.stack.settle()
        assert (site.list_running(), site.requests) == (["v2"], [])


@pytest.mark.parametrize(
    ("pages", "asked"),
    [
        ({}, ["v2"]),
        ({("v2", "/"): Page(404)}, ["v2"]),
        ({("v2", "/"): Page(302, location="/login")}, ["v2", "v2"]),
        ({("v2", "/"): Page(302, location="/")}, ["v2"] * 6),
        ({("v2", "/"): Page(302, location="/blog"), ("v2", "/blog"): Page(500)}, ["v2"]),
        ({("*", "/"): Page(500)}, ["v2", "v1"]),
        ({("*", "/"): SILENT}, ["v2", "v1"]),
        ({("v2", "/"): SILENT}, ["v2", "v1"]),
        ({("v2", "/"): Page(delay_s=5)}, ["v2", "v1"]),
    ],
    ids=["good", "404", "redirect", "loop", "other service", "failed", "poll", "silent", "slow"],
)
def test_version_that_is_not_worse_is_deployed(tmp_path: Path, pages: dict, asked: list) -> None:
    with running_plain_site(tmp_path, f"{DEADLINE}\nreplicas = 3") as site:
        site.pages |= pages
        assert site.find_deploy(site.release("v2")).outcome == "deployed"
        assert [request.version for request in site.requests] == asked
        assert "host: shop.example.com\r\n" in site.requests[0].head


def test_version_that_warms_up_is_deployed_at_its_first_pass(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        site.pages["v2", "/"] = Page(503)
        commit = site.stack.push("v2", "app")
        site.wait_until(lambda: len(site.requests) > 5)
        assert site.stack.is_serving("web", "v1")
        assert not site.stack.is_serving("web", "v2")
        site.pages.clear()
        site.stack.settle()
        assert site.find_deploy(commit).watch_result == "passed"


@pytest.mark.parametrize(
    ("settings", "others", "parts"),
    [
        (HEALTH, BACKEND, ["app"]),
        (HEALTH, AFTER_TASK, ["app"]),
        (VOLUME, BACKEND, ["app"]),
        (VOLUME, AFTER_TASK, ["app"]),
        ("upgrade { }", "", ["app"]),
        (DEADLINE, "", ["app", "db"]),
    ],
    ids=["health, api", "health, task", "volume, api", "volume, task", "upgrade", "database"],
)
def test_exempt_deploy_is_not_failed(
    tmp_path: Path, settings: str, others: str, parts: list[str]
) -> None:
    with running_plain_site(tmp_path, settings, others=others) as site:
        site.pages["v2", "/"] = Page(500)
        assert site.find_deploy(site.release("v2", *parts)).outcome == "deployed"


def test_rollback_is_not_failed(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, DEADLINE) as site:
        site.release("v2")
        site.pages |= {("v1", "/"): Page(500), ("v2", "/"): Page()}
        assert site.stack.run("mill git rollback prod --yes").code == 0
        assert site.list_running() == ["v1"]


@pytest.mark.parametrize(
    ("settings", "loses_leader"),
    [(VOLUME, False), (VOLUME, True), ("singleton = true", False), (HEALTH + VOLUME, False)],
    ids=["volume", "new leader", "singleton", "own health check"],
)
def test_old_version_that_stops_first_comes_back_if_only_it_passes(
    tmp_path: Path, settings: str, loses_leader: bool
) -> None:
    with running_plain_site(tmp_path, settings.replace("}vol", "}\nvol")) as site:
        site.pages["v2", "/"] = Page(500)
        commit = site.stack.push("v2", "app")
        site.wait_until(lambda: len(site.requests) > 2)
        if loses_leader:
            site.stack.cluster.loop.run(site.stack.cluster.kill_leader(2))
        site.stack.settle()
        assert (site.find_deploy(commit).outcome, site.list_running()) == ("rolled_back", ["v1"])
        assert site.list_running("worker") == ["v1"]


@pytest.mark.parametrize(
    "pages", [{("v2", "/"): Page(503)}, {("*", "/"): Page(500)}], ids=["migration", "failed before"]
)
def test_version_that_starts_alone_and_is_not_worse_is_deployed(
    tmp_path: Path, pages: dict
) -> None:
    with running_plain_site(tmp_path, f"{DEADLINE}\n{VOLUME}") as site:
        site.pages |= pages
        deploy = site.find_deploy(site.release("v2"))
        assert (deploy.outcome, deploy.watch_result) == ("deployed", None)


@pytest.mark.parametrize("old", ["does not start", "fails the page"])
@pytest.mark.parametrize("change", ["image", "variable"])
def test_service_rolls_forward_if_its_restored_version_is_no_better(
    tmp_path: Path, old: str, change: str
) -> None:
    with running_plain_site(tmp_path, f"{DEADLINE}\n{VOLUME}") as site:
        stack = site.stack
        site.configure('env { MODE = "new" }')
        stack.push("v2", *["app"] * (change == "image"))
        site.wait_until(lambda: site.requests)
        site.pages["*", "/"] = Page(500)
        site.wait_until(lambda: any(d.failure for d in site.state.deploys.values()))
        if old == "does not start":
            stack.faults["web", "v1"] = Fault("crash")
        site.wait_until(lambda: any(d.origin.kind == "watch" for d in site.state.deploys.values()))
        stack.faults.clear()
        site.pages.clear()
        stack.settle()
        assert [variable.key for variable in site.state.live_spec("web").env] == ["MODE"]
        assert len(site.list_running()) == 1
        for text in (stack.user.read("mill alarms"), stack.user.read("mill git show prod")):
            assert old == "does not start" or "did not start" not in text
        cause = "did not start" if old == "does not start" else "failed too"
        assert f"the previous version of web {cause}" in stack.user.read("mill alarms")
        assert site.find_deploy(site.release("v3")).outcome == "deployed"


def test_page_that_has_always_failed_does_not_prevent_a_rollback(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, HEALTH, others=AFTER_TASK) as site:
        site.pages |= {("*", "/"): Page(500), ("v2", "/pay"): Page(500)}
        site.visitors = 20
        commit = site.release("v2")
        assert site.find_deploy(commit).outcome == "deployed"
        site.wait_until(lambda: not site.find_deploy(commit).watch_until_ms)
        assert site.find_deploy(commit).reverted_by
