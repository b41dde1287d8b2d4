"""A watch switches only to a version that is better, and does not settle on an unproven one."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.plan.serving import has_healthy_replica
from tests.releases.ordinary_stack import Fault
from tests.releases.plain_site import Page, running_plain_site

pytestmark = pytest.mark.slow

WATCHES = pytest.mark.parametrize(
    "watch",
    ["", 'watch = "2m"\nwatch_errors = 5', 'watch = "2m"\nstandby = true'],
    ids=["default", "explicit", "standby"],
)


@WATCHES
@pytest.mark.parametrize(("outage_s", "result"), [(30, "passed"), (150, "interrupted")])
def test_database_outage_rolls_nothing_back(
    tmp_path: Path, watch: str, outage_s: int, result: str
) -> None:
    with running_plain_site(tmp_path, watch) as site:
        site.visitors = 20
        commit = site.release("v2")
        site.pages["*", "*"] = Page(500)
        site.stack.cluster.wait(outage_s)
        site.pages.clear()
        site.stack.settle()
        assert (site.find_deploy(commit).watch_result, site.list_running()) == (result, ["v2"])


@pytest.mark.parametrize(
    ("outage_s", "is_bad", "result"),
    [(30, False, "passed"), (150, False, "interrupted"), (30, True, "failed")],
)
def test_singleton_is_not_rolled_back_while_its_database_is_down(
    tmp_path: Path, outage_s: int, is_bad: bool, result: str
) -> None:
    with running_plain_site(tmp_path, 'singleton = true; depends_on = ["db"]') as site:
        stack = site.stack
        commit = site.release("v2")
        site.visitors = 20
        site.pages["*", "*"] = Page(500)
        stack.faults["db", "v1"] = Fault("crash")
        stack.crash("db")
        stack.cluster.wait(outage_s)
        stack.faults.clear()
        site.wait_until(lambda: has_healthy_replica(site.state, "db"))
        assert site.list_running() == ["v2"]
        site.pages = {("v2", "/pay"): Page(500 if is_bad else 200)}
        stack.settle()
        assert site.find_deploy(commit).watch_result == result


def test_bad_release_is_rolled_back_once_an_outage_has_ended(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        site.visitors = 20
        site.pages["v2", "/pay"] = Page(500)
        site.release("v2")
        site.pages["*", "*"] = Page(500)
        site.stack.cluster.wait(30)
        assert site.stack.is_serving("web", "v2")
        del site.pages["*", "*"]
        site.stack.settle()
        assert site.list_running() == ["v1"]


@pytest.mark.parametrize("health", ["", 'health { command = ["check"] }'])
def test_home_page_that_always_failed_does_not_prevent_a_rollback(
    tmp_path: Path, health: str
) -> None:
    with running_plain_site(tmp_path, health) as site:
        site.visitors = 20
        site.pages |= {("*", "/"): Page(500), ("v2", "/pay"): Page(500)}
        site.release("v2")
        site.stack.settle()
        assert site.list_running() == ["v1"]


@WATCHES
@pytest.mark.parametrize("visitors_at_first", [0, 4], ids=["idle", "few errors"])
def test_unproven_release_that_fails_too_is_left_for_the_last_good_one(
    tmp_path: Path, watch: str, visitors_at_first: int
) -> None:
    with running_plain_site(tmp_path, watch) as site:
        stack = site.stack
        good = site.release("v2")
        stack.settle()
        site.pages["v3", "/pay"] = Page(500)
        site.visitors = min(visitors_at_first, 1)
        bad = [site.release("v3", "app", "blog")]
        bad += [site.release(f"v{number}") for number in range(4, 10)]
        site.visitors = 20
        stack.settle()
        assert {*site.list_running(), *site.list_running("worker")} == {"v2"}
        assert site.list_running("blog") == ["v1"]
        assert site.state.tasks["migrate"].digest == site.state.live_revision("web").digest
        assert sum(bool(deploy.reverts) for deploy in site.state.deploys.values()) == 2
        assert {site.find_deploy(commit).watch_result for commit in bad} == {"failed"}
        assert (stack.show()["applied"], stack.show()["status"]) == (good, "failing")
        site.pages.clear()
        fix = site.release("w1")
        stack.settle()
        assert (site.find_deploy(fix).watch_result, site.list_alarms()) == ("passed", [])


@WATCHES
def test_unproven_release_that_works_stays_and_passes(tmp_path: Path, watch: str) -> None:
    with running_plain_site(tmp_path, watch) as site:
        site.visitors = 20
        site.pages["v3", "/pay"] = Page(500)
        commit = site.release("v2")
        site.release("v3")
        site.wait_until(lambda: site.list_running() == ["v2"])
        site.stack.cluster.wait(20)
        assert site.stack.show()["watch"]["result"] == "running"
        site.stack.settle()
        source = site.stack.show()
        assert (source["applied"], source["watch"]["result"]) == (commit, "passed")


def test_crashes_of_an_unproven_worker_do_not_excuse_its_successor(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        site.stack.faults["worker", "v2"] = Fault("crash", 25)
        site.release("v2")
        site.stack.cluster.wait(45)
        site.release("v3")
        site.stack.cluster.wait(200)
        site.stack.settle()
        assert site.list_running("worker") == ["v1"]


def test_interrupted_release_is_watched_again_after_a_rollback_to_it(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        site.visitors = 20
        site.pages["v2", "/pay"] = Page(500)
        commit = site.release("v2")
        site.pages["*", "*"] = Page(500)
        site.stack.settle()
        assert site.find_deploy(commit).watch_result == "interrupted"
        del site.pages["*", "*"]
        site.release("v3")
        site.stack.settle()
        assert site.list_running() == ["v1"]


def test_errors_that_predate_all_watches_roll_nothing_back(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        site.visitors = 20
        site.pages["*", "/pay"] = Page(500)
        site.stack.cluster.wait(60)
        for change in ("v2", "v3"):
            site.release(change)
            site.stack.settle()
            assert site.list_running() == [change]
