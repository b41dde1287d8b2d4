"""A deploy that ends a watch takes over its services, and each service has its own period."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import DEFAULT_WATCH_S, Fault
from tests.releases.plain_site import Page, PlainSite, running_plain_site

pytestmark = pytest.mark.slow

CRASH = Fault("crash", 20)
WATCHES = pytest.mark.parametrize("watch", ["", 'watch = "2m"'], ids=["default", "explicit"])


@pytest.fixture
def site(tmp_path: Path) -> Iterator[PlainSite]:
    with running_plain_site(tmp_path) as running:
        yield running


def list_versions(site: PlainSite) -> list[str]:
    return [version for name in ("web", "worker", "blog") for version in site.list_running(name)]


def count_reverts(site: PlainSite) -> int:
    return sum(bool(deploy.reverts) for deploy in site.state.deploys.values())


@WATCHES
@pytest.mark.parametrize("broken", ["worker", "web"])
def test_later_commits_strand_no_broken_service(tmp_path: Path, watch: str, broken: str) -> None:
    with running_plain_site(tmp_path, watch) as site:
        stack = site.stack
        if broken == "worker":
            stack.faults["worker", "v2"] = CRASH
        else:
            site.pages["v2", "/pay"] = Page(500)
        commits = [site.release("v2", "app", "blog")]
        commits += [site.release(change, "blog") for change in ("v3", "v4")]
        stack.cluster.loop.run(stack.cluster.kill_leader(1))
        site.visitors = 20
        stack.settle()
        assert (list_versions(site), count_reverts(site)) == (["v1"] * 3, 1)
        assert {site.find_deploy(commit).watch_result for commit in commits} == {"failed"}
        assert broken in stack.show()["reason"]

        stack.push("v5", "blog")
        stack.settle()
        assert "was already rolled back" in stack.show()["reason"]
        (stack.checkout / "app" / "v2").unlink()
        stack.push("v6", "app")
        stack.settle()
        assert (list_versions(site), site.list_alarms()) == (["v6", "v6", "v5"], [])


def test_second_manual_deploy_strands_no_broken_service(site: PlainSite) -> None:
    stack = site.stack
    assert not stack.run("mill git remove prod").code
    stack.faults["worker", "v2"] = CRASH
    for change, *parts in (("v2", "app", "blog"), ("v3", "blog")):
        stack.edit(change, *parts)
        assert not stack.run("mill deploy --yes").code
    stack.settle()
    assert list_versions(site) == ["v1"] * 3


def test_advised_setting_deploys_an_inherited_service_that_failed(site: PlainSite) -> None:
    site.stack.faults["worker", "v2"] = CRASH
    site.release("v2", "app", "blog")
    site.release("v3", "blog")
    site.stack.settle()
    assert "set `watch = false` in worker" in site.stack.show()["reason"]
    site.configure("watch = false", "worker")
    site.stack.push("off")
    site.stack.settle()
    assert site.list_running() == ["v2"]


def test_database_outage_does_not_roll_back_an_heir(site: PlainSite) -> None:
    site.visitors = 20
    site.release("v2", "app", "blog")
    commit = site.release("v3", "blog")
    site.pages["*", "*"] = Page(500)
    site.stack.cluster.wait(40)
    site.pages.clear()
    site.stack.settle()
    assert (list_versions(site), site.list_alarms()) == (["v2", "v2", "v3"], [])
    assert site.find_deploy(commit).watch_result == "passed"


@pytest.mark.parametrize("fails_after_s", [1, 10], ids=["before its switch", "in its watch"])
@pytest.mark.parametrize("is_bad", [False, True])
def test_watch_reopens_if_its_heir_fails(site: PlainSite, fails_after_s: int, is_bad: bool) -> None:
    site.stack.faults["blog", "v3"] = Fault("crash", fails_after_s)
    if is_bad:
        site.stack.faults["worker", "v2"] = Fault("crash", 45)
    commit = site.release("v2", "app", "blog")
    site.release("v3", "blog")
    site.stack.settle()
    assert list_versions(site) == ["v1" if is_bad else "v2"] * 3
    assert site.find_deploy(commit).watch_result == ("failed" if is_bad else "passed")


@WATCHES
@pytest.mark.parametrize("heir", ["database", "watch = false", "rollback"])
@pytest.mark.parametrize("is_bad", [False, True])
def test_heir_without_a_watch_gets_none_but_a_failure_is_reported(
    tmp_path: Path, watch: str, heir: str, is_bad: bool
) -> None:
    with running_plain_site(tmp_path, watch) as site:
        stack = site.stack
        if is_bad:
            stack.faults["worker", "v2"] = CRASH
        site.release("v2", "app", "blog")
        if heir == "rollback":
            assert not stack.run("mill rollback blog --yes").code
        elif heir == "database":
            assert site.find_deploy(site.release("v3", "blog", "db")).watch_result is None
        else:
            site.configure(heir, "blog")
            assert site.find_deploy(site.release("v3", "blog")).watch_result is None
        if heir != "rollback":  # which has a watch of its own
            stack.wait_until(lambda: bool(site.state.oldest_watched_deploy_id), "it has reopened")
            assert "can roll back" not in stack.run("mill status").stdout
        stack.settle()
        assert count_reverts(site) == 0
        assert stack.show()["watch"]["result"] == ("interrupted" if is_bad else "passed")
        alarms = [text for text in site.list_alarms() if "the watch of" in text]
        assert [("worker failed after a later deploy" in text) for text in alarms] == [
            True
        ] * is_bad


@pytest.mark.parametrize(("between", "restored"), [("hotfix", "v3"), ("database", "v2")])
def test_long_chain_goes_back_as_far_as_it_may(
    site: PlainSite, between: str, restored: str
) -> None:
    stack = site.stack
    site.release("v2", "app", "blog")
    if between == "hotfix":
        stack.edit("v3", "app", "blog")
        assert not stack.run("mill deploy --yes").code
    else:
        site.release("v3", "blog", "db")
    stack.faults["worker", "w1"] = CRASH
    for number in range(1, 9):
        site.release(f"w{number}")
    stack.settle(600)
    assert not stack.has_container("worker", "w1")
    assert site.list_running("worker") == [restored]


def test_watch_reopens_long_after_an_heir_has_taken_it_over(site: PlainSite) -> None:
    site.stack.faults["worker", "v3"] = CRASH
    site.stack.faults["blog", "v4"] = Fault("crash")
    commit = site.release("v2")
    site.release("v3")
    site.release("v4", "app", "blog")
    site.stack.settle()
    assert site.list_running("worker") == ["v2"]
    assert site.find_deploy(commit).watch_result == "passed"


@WATCHES
@pytest.mark.parametrize("heirs", [1, 3])
def test_inherited_service_is_judged_if_the_last_heir_fails_and_stays(
    tmp_path: Path, watch: str, heirs: int
) -> None:
    with running_plain_site(tmp_path, watch) as site:
        stack = site.stack
        site.release("v2", "app", "blog")
        stack.faults["blog", f"v{2 + heirs}"] = Fault("hang", 10)
        for number in range(3, 3 + heirs):
            site.release(f"v{number}", "blog")
        stack.faults["blog", "v1"] = Fault("crash", 0.1)
        stack.settle(900)
        assert (stack.show()["watch"]["result"], count_reverts(site)) == ("interrupted", 0)
        stack.faults.clear()
        site.release("x-fix", "blog")
        stack.settle()
        assert list_versions(site) == ["v2", "v2", "x-fix"]
        assert (stack.show()["watch"]["result"], site.list_alarms()) == ("passed", [])


def test_inherited_worker_does_not_undo_a_hotfix(site: PlainSite) -> None:
    stack = site.stack
    stack.faults["worker", "v2"] = CRASH
    site.release("v2", "app", "blog")
    site.release("v3", "blog")
    stack.edit("x-fix", "blog")
    assert not stack.run("mill deploy --yes").code
    stack.settle()
    assert list_versions(site) == ["v1", "v1", "x-fix"]


def test_inherited_service_is_judged_only_for_its_own_period(site: PlainSite) -> None:
    site.release("v2", "app", "blog")
    for number in range(3, 6):
        site.stack.cluster.wait(DEFAULT_WATCH_S / 2)
        site.release(f"v{number}", "blog")
    site.stack.faults["worker", "v2"] = Fault("crash")
    site.stack.crash("worker")
    site.stack.settle()
    assert (site.list_running(), site.list_running("blog")) == (["v2"], ["v5"])


@pytest.mark.parametrize(
    ("settings", "service", "fault", "is_reverted"),
    [
        ({"web": 'watch = "5s"'}, "worker", Fault("crash", 12), True),
        ({"web": 'watch = "5s"'}, "blog", Fault("crash", 40), True),
        ({"web": 'watch = "5s"'}, "web", Fault("crash", 30), False),
        ({"web": 'watch = "5s"', "blog": 'watch = "3m"'}, "web", Fault("crash", 30), False),
        ({"web": 'watch = "3m"'}, "blog", Fault("crash", 150), True),
        ({"web": "watch = false", "blog": 'watch = "2m"'}, "web", CRASH, False),
        ({"worker": "watch = false", "blog": 'watch = "2m"'}, "worker", CRASH, False),
    ],
)
def test_service_is_judged_for_its_own_watch_or_else_for_the_longest(
    site: PlainSite, settings: dict[str, str], service: str, fault: Fault, is_reverted: bool
) -> None:
    for name, setting in settings.items():
        site.configure(setting, name)
    site.stack.faults[service, "v2"] = fault
    commit = site.release("v2", "app", "blog")
    site.stack.settle()
    assert site.find_deploy(commit).watch_result == ("failed" if is_reverted else "passed")


def test_site_without_a_watch_goes_back_with_its_release_and_without_a_gap(site: PlainSite) -> None:
    site.configure("watch = false")
    site.configure('watch = "2m"', "blog")
    site.stack.faults["worker", "v2"] = CRASH
    site.release("v2", "app", "blog")

    def is_back() -> bool:
        assert site.stack.list_serving("web"), "web is down"
        return list_versions(site) == ["v1"] * 3

    site.wait_until(is_back)


def test_heir_that_breaks_a_service_that_it_replaced_goes_back_alone(site: PlainSite) -> None:
    site.stack.faults["blog", "v3"] = CRASH
    site.release("v2", "app", "blog")
    site.release("v3", "blog")
    site.stack.settle()
    assert list_versions(site) == ["v2", "v2", "v2"]
