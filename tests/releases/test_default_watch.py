"""Every release is watched for a minute, without a setting."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, running_stack
from tests.releases.plain_site import SILENT, Page, PlainSite, running_plain_site

pytestmark = pytest.mark.slow

CRASH = Fault("crash", 20)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[PlainSite]:
    with running_plain_site(tmp_path) as running:
        yield running


def break_checkout(site: PlainSite, change: str = "v2") -> None:
    site.visitors = 20
    site.pages[change, "/pay"] = Page(500)


def test_good_release_passes_after_a_minute_without_a_standby(site: PlainSite) -> None:
    site.visitors = 20
    commit = site.release("v2")
    assert site.list_running() == ["v2"]
    site.stack.cluster.wait(50)
    assert site.find_deploy(commit).watch_result == "running"
    assert site.stack.run("mill git wait prod --watch").code == 0
    deploy = site.find_deploy(commit)
    assert (deploy.watch_result, deploy.warnings, site.list_alarms()) == ("passed", (), [])
    assert deploy.watch_passed_ms - deploy.ended_ms < 62_000


@pytest.mark.parametrize(
    "settings",
    ["", 'replicas = 3\nstrategy = "rolling"', 'strategy = "recreate"', "singleton = true"],
)
def test_release_that_fails_its_visitors_is_rolled_back(tmp_path: Path, settings: str) -> None:
    with running_plain_site(tmp_path, settings) as site:
        break_checkout(site)
        commit = site.release("v2")
        most = 0

        def is_back() -> bool:
            nonlocal most
            most = max(most, len(site.list_running()))
            return set(site.list_running()) == set(site.list_running("worker")) == {"v1"}

        site.wait_until(is_back)
        assert (most == 1) is ("recreate" in settings or "singleton" in settings)
        assert "set `watch = false` in web" in site.find_deploy(commit).failure.reason


@pytest.mark.parametrize("how", ["commit", "hotfix"])
@pytest.mark.parametrize(
    ("service", "fault"),
    [("worker", CRASH), ("worker", Fault("sick", 20)), ("web", Fault("crash", 45))],
)
def test_three_failures_roll_back_even_beyond_the_first_minute(
    site: PlainSite, service: str, fault: Fault, how: str
) -> None:
    site.stack.faults[service, "v2"] = fault
    if how == "commit":
        site.release("v2")
    else:
        site.stack.edit("v2", "app")
        assert site.stack.run("mill deploy --yes").code == 0
    site.stack.settle()
    # The failures of a worker do not undo the hotfix of a service with visitors.
    assert site.list_running() == ["v2" if (how, service) == ("hotfix", "worker") else "v1"]


def test_two_crashes_only_restart_the_minute(site: PlainSite) -> None:
    commit = site.release("v2")
    for _ in range(2):
        site.stack.cluster.wait(45)
        site.stack.crash("web", "v2")
    site.stack.cluster.wait(55)
    assert site.find_deploy(commit).watch_result == "running"
    site.stack.settle()
    assert site.find_deploy(commit).watch_result == "passed"


@pytest.mark.parametrize(
    ("visitors", "settings", "live"), [(4, "", "v2"), (5, "", "v1"), (2, "watch_errors = 90", "v1")]
)
def test_default_limit_needs_five_addresses(
    tmp_path: Path, visitors: int, settings: str, live: str
) -> None:
    with running_plain_site(tmp_path, settings) as site:
        break_checkout(site)
        site.visitors = visitors
        site.release("v2")
        site.stack.settle()
        assert site.list_running() == [live]


@pytest.mark.parametrize("exemption", ["watch = false", "upgrade { }", "volume"])
def test_one_exempt_service_exempts_its_deploy(site: PlainSite, exemption: str) -> None:
    if exemption != "volume":
        site.configure(exemption, "blog")
    commit = site.release("v2", "app", "db" if exemption == "volume" else "blog")
    assert site.find_deploy(commit).watch_result is None
    assert site.find_deploy(site.release("v3")).watch_result == "running"


@pytest.mark.parametrize(
    "command", ["mill restart web", "mill scale web=2", "mill git rollback prod --yes"]
)
def test_other_deploys_get_no_watch(site: PlainSite, command: str) -> None:
    site.release("v2")
    site.stack.settle()
    assert site.stack.run(command).code == 0
    assert not site.state.deploys_in_post_deploy_watch()


def test_commit_that_turns_the_watch_off_deploys_the_failed_version(site: PlainSite) -> None:
    break_checkout(site)
    site.release("v2")
    site.stack.settle()
    site.configure("watch = false")
    site.stack.push("off")
    site.stack.settle()
    assert site.list_running() == ["v2"]


def test_rollback_keeps_a_later_scaling(site: PlainSite) -> None:
    site.release("v2")
    assert site.stack.run("mill scale web=3").code == 0
    break_checkout(site)
    site.stack.settle()
    assert site.list_running() == ["v1"] * 3
    assert site.state.services["web"].diverged
    assert "scal" in site.stack.run("mill git show prod").text


@pytest.mark.parametrize("before", ["per_node = true", "replicas = 2"])
def test_rollback_restores_the_placement_of_a_service_on_every_node(
    tmp_path: Path, before: str
) -> None:
    with running_plain_site(tmp_path, before) as site:
        running, spec = site.list_running(), site.state.live_spec("web")
        manifest = site.stack.checkout / "app.mill"
        manifest.write_text(manifest.read_text().replace(before, "per_node = true"))
        break_checkout(site)
        site.release("v2")
        site.stack.settle()
        assert (site.list_running(), site.state.live_spec("web")) == (running, spec)
        assert not site.state.services["web"].diverged


def test_scaling_does_not_end_the_placement_on_every_node_that_a_rollback_restores(
    tmp_path: Path,
) -> None:
    with running_plain_site(tmp_path, "per_node = true") as site:
        running = site.list_running()
        manifest = site.stack.checkout / "app.mill"
        manifest.write_text(manifest.read_text().replace("per_node = true", ""))
        site.release("v2")
        assert site.stack.run(f"mill scale web={len(running) + 1}").code == 0
        break_checkout(site)
        site.stack.settle()
        assert site.list_running() == running


def test_worker_that_was_already_failing_rolls_nothing_back(site: PlainSite) -> None:
    site.stack.faults["worker", "v1"] = CRASH
    site.stack.crash("worker")
    site.stack.cluster.wait(50)
    commit = site.release("v2")
    site.stack.settle()
    assert (site.find_deploy(commit).watch_result, site.list_running()) == ("passed", ["v2"])


def test_crash_of_a_service_that_was_already_failing_does_not_restart_the_minute(
    site: PlainSite,
) -> None:
    site.stack.faults["web", "v1"] = CRASH
    site.stack.crash("web")
    site.stack.cluster.wait(50)
    del site.stack.faults["web", "v1"]
    commit = site.release("v2")
    site.stack.cluster.wait(40)
    site.stack.crash("web", "v2")
    site.stack.cluster.wait(30)
    assert site.find_deploy(commit).watch_result == "passed"


def test_quick_merges_pass_the_gate_and_raise_nothing(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, gates="--after staging") as site:
        stack = site.stack
        commits = []
        for change, parts in (("v2", ("app", "blog")), *((f"v{n}", ("app",)) for n in range(3, 8))):
            commits.append(stack.push(change, *parts))
            stack.wait_until(lambda c=change: stack.is_serving("web-staging", c), "staging serves")
            assert not stack.has_container("web", change)
            assert site.list_alarms() == []
        assert stack.is_serving("web", "v3")
        stack.settle()
        assert site.list_running() == ["v7"]
        assert not any(deploy.warnings for deploy in site.state.deploys.values())
        results = {deploy.watch_result for deploy in site.state.deploys.values()}
        assert results == {None, "passed"}


def test_commit_that_failed_on_staging_does_not_pass_when_it_is_replaced(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, gates="--after staging") as site:
        site.stack.faults["worker", "v2"] = CRASH
        site.stack.push("v2", "app")
        site.wait_until(lambda: site.stack.is_serving("web-staging", "v2"))
        site.stack.push("v3", "blog")
        site.stack.settle()
        assert site.list_running("web-staging") == ["v1"]
        assert not any(
            s.service == "web" and "v2" in s.version.tag for s in site.stack.cluster.starts
        )


@pytest.mark.parametrize(
    ("service", "fault", "merges"),
    [
        ("web", Fault("sick", 20), []),
        ("worker", Fault("sick", 20), []),
        ("worker", Fault("crash", 30), []),
        ("blog", Fault("sick", 30), ["v3"]),
    ],
    ids=["sick-site", "sick-worker", "one-crash", "inherited"],
)
def test_quick_fix_does_not_send_the_broken_commit_to_production(
    tmp_path: Path, service: str, fault: Fault, merges: list[str]
) -> None:
    """The fix arrives before the service has failed often enough for a rollback."""
    with running_stack(tmp_path, "--after staging") as stack:
        stack.faults[service, "v2"] = fault
        for change in ("v2", *merges):
            stack.push(change, "app", *["blog"] * (change == "v2"))
            stack.wait_until(partial(stack.is_serving, "web-staging", change), "staging serves")
        stack.cluster.wait(35 - 10 * len(merges))
        stack.faults.clear()
        stack.push("fix", "app", "blog")
        stack.settle()
        tags = [start.version.tag for start in stack.cluster.starts if start.service == service]
        assert tags == ["v1", "fix.v1.v2"]
        assert "interrupted" not in stack.run("mill alarms").text


@pytest.mark.parametrize(("setting", "running"), [("", ["v2"]), ("standby = true", ["v1", "v2"])])
def test_explicit_watch_keeps_a_standby_only_on_request(
    tmp_path: Path, setting: str, running: list[str]
) -> None:
    with running_plain_site(tmp_path, f'watch = "5m"\n{setting}') as site:
        site.release("v2")
        assert site.list_running() == running


def test_new_leader_continues_the_watch(site: PlainSite) -> None:
    site.release("v2")
    site.stack.cluster.loop.run(site.stack.cluster.kill_leader(5))
    break_checkout(site)
    site.stack.settle()
    assert site.list_running() == ["v1"]


def test_secret_that_only_the_rollback_needs_can_be_deleted(site: PlainSite) -> None:
    assert site.stack.run("mill secret set key value").code == 0
    manifest = site.stack.checkout / "app.mill"
    plain = manifest.read_text()
    site.configure('env { KEY = "${secret(key)}" }')
    site.release("v2")
    assert "used by web" in site.stack.run("mill secret delete key").text
    assert site.state.deploys_in_post_deploy_watch()
    manifest.write_text(plain)
    commit = site.release("v3")
    assert site.stack.run("mill secret delete key").code == 0
    site.stack.settle()
    assert (site.find_deploy(commit).watch_result, site.list_alarms()) == (None, [])


def test_commit_does_not_wait_for_a_rollback_and_the_failure_is_kept(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        break_checkout(site)
        failed = site.release("v2")
        site.pages["v1", "/"] = SILENT  # keeps the rollback pending
        site.pages |= {("v3", "/"): Page(), ("v3", "/pay"): Page()}
        site.wait_until(lambda: site.find_deploy(failed).pending_revert)
        fix = site.release("v3")
        assert (site.find_deploy(fix).outcome, site.list_running()) == ("deployed", ["v3"])
        site.stack.settle()
        assert [site.find_deploy(c).watch_result for c in (failed, fix)] == [
            "interrupted",
            "passed",
        ]
        assert site.list_alarms() == []


def test_rolling_update_without_room_goes_back_in_batches(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        memory_bytes = site.state.nodes["node-1"].memory_bytes * 6 // 10
        site.configure(f'replicas = 2; memory = "{memory_bytes // 10**6}M"')
        site.release("v2")
        site.stack.settle()
        break_checkout(site, "v3")
        commit = site.release("v3")
        assert site.find_deploy(commit).find_service_change("web").strategy == "rolling"

        def is_back() -> bool:
            assert len(site.stack.cluster.list_versions("web")) >= 2
            return site.list_running() == ["v2", "v2"]

        site.wait_until(is_back)
