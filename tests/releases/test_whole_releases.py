"""A release of services that call each other is judged as a whole, and so is its rollback."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import HEALTH, Fault
from tests.releases.plain_site import BACKEND, Page, PlainSite, running_plain_site

pytestmark = pytest.mark.slow

STANDBY = 'watch = "2m"; standby = true'
CRASH = Fault("crash", 20)


def list_releases(site: PlainSite) -> list[str]:
    return [*site.list_running(), *site.list_running("api"), *site.list_running("worker")]


@pytest.mark.parametrize("settings", ["", 'depends_on = ["api"]', "replicas = 3"])
def test_matching_release_is_deployed_and_no_visitor_sees_a_mixture(
    tmp_path: Path, settings: str
) -> None:
    with running_plain_site(tmp_path, settings, others=BACKEND) as site:
        site.visitors = 20
        commit = site.release("v2")
        site.stack.settle()
        assert site.find_deploy(commit).watch_result == "passed"
        assert site.calls == {("v1", "v1"), ("v2", "v2")}


@pytest.mark.parametrize(
    ("path", "loses_leader"), [("/api", False), ("/hook", False), ("/api", True)]
)
def test_broken_call_in_either_direction_is_refused_before_the_switch(
    tmp_path: Path, path: str, loses_leader: bool
) -> None:
    with running_plain_site(tmp_path, others=BACKEND) as site:
        site.visitors = 20
        site.pages["v2", path] = Page(500)
        commit = site.stack.push("v2", "app")
        site.wait_until(lambda: len(site.requests) > 3)
        if loses_leader:
            site.stack.cluster.loop.run(site.stack.cluster.kill_leader(2))
        site.stack.settle()
        deploy = site.find_deploy(commit)
        assert (deploy.outcome, site.calls) == ("rolled_back", {("v1", "v1")})
        assert "if web connects to api as it starts, add that" in deploy.failure.reason


@pytest.mark.parametrize("settings", ["", 'depends_on = ["api"]', STANDBY])
@pytest.mark.parametrize("backend", ["", "singleton = true"])
def test_backend_that_breaks_after_the_switch_is_rolled_back_with_its_site(
    tmp_path: Path, settings: str, backend: str
) -> None:
    others = BACKEND.replace("port", f"{backend}\nport")
    with running_plain_site(tmp_path, settings, others=others) as site:
        site.release("v2")
        site.visitors = 20
        site.pages["v2", "/api"] = Page(500)
        site.stack.settle()
        assert list_releases(site) == ["v1"] * 3


@pytest.mark.parametrize("settings", ["", STANDBY])
def test_outage_behind_the_backend_rolls_nothing_back(tmp_path: Path, settings: str) -> None:
    with running_plain_site(tmp_path, settings, others=BACKEND) as site:
        commit = site.release("v2")
        site.visitors = 20
        site.pages["*", "/api"] = Page(500)
        site.stack.cluster.wait(30)
        site.pages.clear()
        site.stack.settle()
        assert (site.find_deploy(commit).watch_result, list_releases(site)) == (
            "passed",
            ["v2"] * 3,
        )


@pytest.mark.parametrize("settings", [HEALTH, STANDBY])
@pytest.mark.parametrize("failing", ["worker", "blog"])
def test_rollback_does_not_break_a_site_that_works(
    tmp_path: Path, settings: str, failing: str
) -> None:
    with running_plain_site(tmp_path, settings, others=BACKEND) as site:
        site.renames.add("v2")
        if failing == "worker":
            site.stack.faults["worker", "v2"] = CRASH
        commit = site.release("v2", "app", "blog")
        if failing == "blog":
            site.visitors = 20
            site.visited = "blog"
            site.pages["v2", "/pay"] = Page(500)
        site.stack.settle()
        assert site.find_deploy(commit).watch_result == "interrupted"
        assert site.list_running() == site.list_running("api") == ["v2"]
        assert any("web works, but its old version does not" in a for a in site.list_alarms())


@pytest.mark.parametrize("case", ["old passes", "both fail", "old warms up", "a site is down"])
def test_other_site_stops_no_rollback_that_does_it_no_harm_or_ends_an_outage(
    tmp_path: Path, case: str
) -> None:
    with running_plain_site(tmp_path, others=BACKEND) as site:
        site.stack.faults["blog" if case == "a site is down" else "worker", "v2"] = CRASH
        if case in ("old warms up", "a site is down"):
            site.renames.add("v2")
        site.release("v2", "app", "blog")
        site.requests.clear()
        if case == "both fail":
            site.pages["*", "/"] = Page(500)
        if case == "old warms up":
            site.wait_until(lambda: len(site.requests) > 10)
            site.renames.clear()
        site.stack.settle()
        assert [*list_releases(site), *site.list_running("blog")] == ["v1"] * 4
