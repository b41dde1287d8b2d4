"""Before the switch, mill requests the route of a service that checks only its port."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.plain_site import DROP, SILENT, Page, running_plain_site

pytestmark = pytest.mark.slow

DEADLINE = 'health { deadline = "15s" }'


@pytest.mark.parametrize(
    ("page", "settings"),
    [
        (Page(500), ""),
        (Page(DROP), ""),
        (Page(503, delay_s=7), ""),
        (Page(500), 'replicas = 2\nstrategy = "rolling"'),
    ],
    ids=["error", "dropped", "slow error", "rolling"],
)
def test_broken_home_page_fails_the_deploy_before_any_traffic(
    tmp_path: Path, page: Page, settings: str
) -> None:
    with running_plain_site(tmp_path, f"{DEADLINE}\n{settings}") as site:
        site.pages["v2", "/"] = page
        deploy = site.find_deploy(site.release("v2"))
        assert (deploy.outcome, deploy.vacated) == ("rolled_back", ())
        assert "GET /" in deploy.failure.reason
        assert "set `watch = false` in web" in deploy.failure.reason
        assert set(site.list_running()) == set(site.list_running("worker")) == {"v1"}
        assert [request.version for request in site.requests].count("v1") <= 3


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
        ({("v2", "/"): Page(302)}, ["v2"]),
        ({("*", "/"): Page(500)}, ["v2", "v1"]),
        ({("*", "/"): SILENT}, ["v2", "v1"]),
        ({("v2", "/"): SILENT}, ["v2", "v1"]),
        ({("v2", "/"): Page(delay_s=5)}, ["v2", "v1"]),
    ],
    ids=["good", "not found", "redirect", "always failed", "long poll", "silent", "slow"],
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


@pytest.mark.parametrize("exemption", ["own health check", "volume", "rollback"])
def test_exempt_deploy_is_not_failed(tmp_path: Path, exemption: str) -> None:
    own = 'health { command = ["check"] }' if exemption == "own health check" else DEADLINE
    with running_plain_site(tmp_path, own) as site:
        if exemption == "rollback":
            site.release("v2")
            site.pages |= {("v1", "/"): Page(500), ("v2", "/"): Page()}
            assert site.stack.run("mill git rollback prod --yes").code == 0
            assert site.list_running() == ["v1"]
        else:
            site.pages["v2", "/"] = Page(500)
            site.release("v2", "app", *["db"] * (exemption == "volume"))
            assert site.list_running() == ["v2"]
