"""When an update with `max_unavailable` waits for a replica, and when it must not wait."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
import pytest

from reconciler.executor.leader.control_loops import trim_history_command
from tests.releases.cluster import ADMIN_TOKEN
from tests.releases.forge import FORGE_URL
from tests.releases.incident_site import HEALTH_PATH_FAILS
from tests.releases.ordinary_stack import Fault, running_stack
from tests.releases.visited_site import BAKE_S, VisitedSite, running_visited_site

pytestmark = pytest.mark.slow
soak = pytest.mark.soak


def show_last_deploy(site: VisitedSite) -> str:
    return site.stack.run(f"mill deploy-show {site.list_deploys()[-1]['id']}").text


def fail_rollback(site: VisitedSite, fault: str = "") -> None:
    """Make the rollback to `v1` fail, so that replicas of `v2` keep serving with `fault`."""
    site.release("")
    site.wait_for_routed("v2", "v2", "v2")
    site.stack.faults["web", "v1"] = Fault("crash")
    site.cancel()
    site.faults["v2"] = fault
    site.settle()
    assert site.list_outcomes()[-1] == "rollback_failed"
    assert site.list_routed_versions().count("v2") >= 2
    (site.stack.checkout / "app" / "v1").unlink()


def test_update_names_its_slow_replica_and_is_rolled_back_at_its_deadline(tmp_path: Path) -> None:
    # This bake ends after the first failed probe, and before the third.
    with running_visited_site(tmp_path, "max_unavailable", 2, bake_s=5) as site:
        old = set(site.site.list_routed())
        site.faults = {"v1": "slow"} | dict.fromkeys(old, "")
        cluster = site.stack.cluster
        cluster.loop.start_in(None, cluster.kill_leader(60))
        started_s = cluster.loop.time()
        site.stack.run("mill restart web")  # a commit's deadline would include a build
        site.settle()
        assert cluster.loop.time() - started_s > 300
        slow = next(iter(site.site.behaviours))
        text = show_last_deploy(site)
        assert text.count(f"has had to wait for {slow} on node-") == 1
        assert f"timed out while it was waiting for {slow}" in text
        assert site.list_versions() == ["v1", "v1"]
        assert len(old & set(site.site.list_routed())) == 1
        assert "impact: none" in site.stack.run("mill alarms").text


def test_update_reports_its_wait_only_after_a_few_seconds(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("slow")
        site.wait(BAKE_S + 3)
        assert "has had to wait" not in show_last_deploy(site)
        site.wait(5)
        assert "has had to wait" in show_last_deploy(site)


@pytest.mark.parametrize("change", ["new recovers", "old is busy"])
def test_waiting_update_continues_if_the_new_replica_recovers_or_the_old_one_is_busy_too(
    tmp_path: Path, change: str
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("slow")
        site.wait(2 * BAKE_S)
        if change == "new recovers":
            site.faults.clear()
            site.site.behaviours.clear()
        else:
            site.faults["v1"] = "load"
        site.settle()
        assert site.list_versions() == ["v2", "v2"]


@pytest.mark.parametrize("is_commit", [False, True])
def test_waiting_update_is_aborted_so_that_a_newer_commit_or_manual_deploy_can_run(
    tmp_path: Path, is_commit: bool
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("slow")
        slow = site.find_container("v2")
        started_s = site.stack.cluster.loop.time()
        if is_commit:
            site.stack.push("v3", "app")
        else:
            site.stack.edit("v3", "app")
            assert not site.stack.run("mill deploy --yes").code
        stack = site.stack
        stack.wait_until(lambda: stack.is_serving("web", "v3") and stack.cluster.is_idle, "v3 runs")
        assert stack.cluster.loop.time() - started_s < 150
        site.settle()
        assert f"after waiting for {slow}" in stack.run("mill deploys").text
        assert (site.list_versions(), site.longest_gap_s) == (["v3", "v3"], 0)


def test_update_that_waits_only_briefly_is_not_aborted_for_a_newer_commit(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("slow")
        site.stack.push("v3", "app")
        site.wait(BAKE_S + 15)
        site.faults.clear()
        site.site.behaviours.clear()
        site.settle()
        assert site.list_outcomes() == ["deployed"] * 3


def wait_for_outcomes(site: VisitedSite, *outcomes: str) -> None:
    """Wait until the deploys after the first one have these outcomes."""
    site.stack.wait_until(lambda: site.list_outcomes()[1:] == [*outcomes], f"{outcomes}")


def recover(site: VisitedSite) -> None:
    site.faults.clear()
    site.site.behaviours.clear()
    site.settle()


def test_release_that_warms_up_is_deployed_by_the_newer_commit_that_replaces_it(
    tmp_path: Path,
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("slow")
        newer = site.stack.push("v3", "blog")
        wait_for_outcomes(site, "cancelled", "running")
        recover(site)
        assert (site.list_versions(), site.longest_gap_s) == (["v2", "v2"], 0)
        assert site.stack.is_serving("blog", "v3")
        assert (site.stack.show()["status"], site.stack.show()["applied"]) == ("synced", newer)
        assert "prod" not in site.stack.run("mill alarms").text

        site.stack.edit("v9", "app")  # a later hotfix does not count against the release
        assert not site.stack.run("mill deploy --yes -f app.mill").code
        site.settle()
        site.stack.run("mill git sync prod --discard-hotfix")
        site.settle()
        assert site.list_versions() == ["v2", "v2"]


def test_build_that_a_newer_commit_has_replaced_is_not_shown_as_failed(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults["build", "v2"] = Fault("hang")
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.builds, "v2 is being built")
        stack.git("rm", "-q", "app/v2")
        stack.push("v3", "app")
        stack.wait_until(lambda: stack.is_serving("web", "v3"), "v3 serves")
        stack.settle()
        rows = stack.run("mill changes").text.splitlines()[1:]
        assert [row.split()[2] for row in rows if row.split()[-1] in ("v2", "v3")] == [
            "done",
            "replaced",
        ]
        changes = stack.reader.get_json("/v1/changes")["changes"]
        assert [change["status"] for change in changes[:2]] == ["done", "failed"]
        page = stack.user.open_page("/").text
        assert "replaced by a newer commit" in page
        assert "rolled back" not in page


def test_slow_release_fails_when_it_makes_way_for_the_second_time(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("slow")
        site.stack.push("v3", "blog")
        wait_for_outcomes(site, "cancelled", "running")
        site.wait(BAKE_S)
        site.stack.cluster.loop.run(site.stack.cluster.kill_leader(0))
        site.stack.push("v4", "blog")
        site.settle()
        assert site.list_outcomes()[1:3] == ["cancelled", "rolled_back"]
        assert "this version of web was already rolled back" in site.stack.show()["reason"]
        assert site.list_versions() == ["v1", "v1"]


@pytest.mark.parametrize(
    "hotfix_comes", ["during the wait", "during the rollback", "before the newer commit"]
)
def test_release_that_has_made_way_never_returns_over_a_hotfix(
    tmp_path: Path, hotfix_comes: str
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        stack = site.stack
        site.release("slow")
        stack.push("v3", "blog")
        if hotfix_comes != "during the wait":
            wait_for_outcomes(site, "rolling_back")
        if hotfix_comes == "before the newer commit":  # otherwise that commit tries v2 again first
            stack.run("mill git suspend prod")
        stack.git("rm", "-q", "app/v2")
        stack.edit("v9", "app")
        assert not stack.run("mill deploy --yes -f app.mill").code
        recover(site)  # if v2 returned, it would now stay
        expected = "rolled_back" if hotfix_comes == "during the wait" else "cancelled"
        assert site.list_outcomes()[1] == expected
        assert site.list_versions() == ["v9", "v9"]

        stack.git("reset", "-q", "--hard")
        stack.git("clean", "-qf")
        for _ in range(20):  # a trim keeps the newest deploys
            stack.run("mill restart blog")
        cluster = stack.cluster
        ledger = cluster.processes[cluster.log.leader].node.ledger
        trim = trim_history_command(ledger.state, ledger.state.time_ms + 10**10)
        cluster.loop.run(ledger.propose_command(trim))
        stack.push("v4", "blog")
        if hotfix_comes == "before the newer commit":
            stack.run("mill git resume prod")
        site.settle()
        assert site.list_versions() == ["v9", "v9"]
        assert "this version of web was already rolled back" in stack.show()["reason"]


@pytest.mark.parametrize("command", ["mill restart web", "mill deploy --yes -f db.mill"])
def test_release_that_has_made_way_returns_after_a_manual_change_that_is_no_fix_of_it(
    tmp_path: Path, command: str
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        stack = site.stack
        site.release("slow")
        stack.push("v3", "blog")
        wait_for_outcomes(site, "rolling_back")
        stack.run("mill git suspend prod")
        recover(site)
        stack.edit("v9", "db")
        assert not stack.run(command).code
        stack.run("mill git resume prod")
        site.settle()
        assert site.list_versions() == ["v2", "v2"]


@pytest.mark.parametrize("waiter", ["interrupted command", "withdrawn commit", "suspended source"])
def test_update_does_not_make_way_for_a_waiter_that_has_left(tmp_path: Path, waiter: str) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        stack = site.stack
        site.release("slow")
        if waiter == "interrupted command":
            request = httpx.Request(
                "POST",
                f"{stack.cluster.leader_url}/v1/services/web/restart?wait=true",
                headers={"authorization": f"Bearer {ADMIN_TOKEN}"},
            )
            response = stack.cluster.loop.run(stack.cluster.network.send(request))
            assert response.status_code == 200
            site.wait(6)
            stack.cluster.loop.run(response.aclose())
        else:
            stack.push("v3", "blog")
            site.wait(10)
            if waiter == "withdrawn commit":
                stack.git("push", "-qf", "origin", "HEAD~:main")
            else:
                assert not stack.run("mill git suspend prod").code
        site.wait(BAKE_S + 60)
        assert site.list_outcomes() == ["deployed", "running"]
        recover(site)
        assert site.list_outcomes() == ["deployed", "deployed"]


@pytest.mark.parametrize("is_suspended", [False, True])
def test_update_makes_way_for_the_commit_of_another_source_while_that_one_retries(
    tmp_path: Path, is_suspended: bool
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        stack = site.stack
        site.release("slow")
        stack.git("checkout", "-q", "--orphan", "jobs")
        stack.git("rm", "-qrf", ".")
        size = 'memory = "600G"; nodes = ["node-1"]'  # it needs the room of the update
        manifest = f'service "jobs" {{ image = "registry.test/jobs:v1"; {size} }}'
        (stack.checkout / "jobs.mill").write_text(manifest)
        stack.git("add", "-A")
        stack.git("commit", "-qm", "jobs")
        stack.git("push", "-q", "origin", "jobs")
        stack.run(f"mill git add jobs {FORGE_URL}/team/app.git --branch jobs --poll 10m")
        stack.wait_until(lambda: stack.show("jobs")["reason"], "jobs is refused")
        assert stack.show("jobs")["status"] == "waiting"
        if is_suspended:
            stack.run("mill git suspend jobs")
        site.wait(BAKE_S + 90)
        assert site.list_outcomes()[1] == ("running" if is_suspended else "rolled_back")


def test_rollback_does_not_wait_for_its_busy_replicas(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("")
        site.settle()
        site.faults["v1"] = "slow"
        assert not site.stack.run("mill rollback web --yes").code
        assert (site.list_versions(), site.longest_gap_s) == (["v1", "v1"], 0)


def test_new_leader_continues_an_update_at_full_load(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 3) as site:
        site.release("load")
        site.wait(2 * BAKE_S)
        site.stack.cluster.loop.run(site.stack.cluster.kill_leader(0))
        site.stack.settle()
        assert site.list_versions() == ["v2"] * 3


def test_restart_output_names_the_old_replica_that_is_slow_to_stop(tmp_path: Path) -> None:
    async def simulate_operation(operation: str, *_: object) -> None:
        await asyncio.sleep(40 if operation == "stop" else 0.1)

    with running_visited_site(tmp_path, "recreate", 1) as site:
        old = site.find_container("v1")
        for runtime in site.stack.cluster.runtimes.values():
            runtime.simulate_operation = simulate_operation
        assert f"web is waiting for {old} on node-" in site.stack.run("mill restart web").text
        assert site.list_versions() == ["v1"]


def test_cancel_at_full_load_restores_all_replicas(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 3) as site:
        site.release("load")
        site.wait_for_routed("v2", "v2", "v2")
        site.cancel()
        site.stack.wait_until(lambda: "v1" in site.list_routed_versions(), "v1 is back")
        site.site.behaviours["v1"] = HEALTH_PATH_FAILS  # delays the next start
        site.wait(14)
        assert any(alloc.is_busy for alloc in site.site.state.allocations.values())
        del site.site.behaviours["v1"]
        site.settle()
        assert site.list_outcomes()[-1] == "cancelled"
        assert (site.list_versions(), site.longest_gap_s) == (["v1"] * 3, 0)


@pytest.mark.parametrize(
    ("strategy", "fault", "next_strategy"),
    [
        ("max_unavailable", "slow", "auto"),
        ("max_unavailable", "slow", "recreate"),
        ("rolling", "", "rolling"),
        pytest.param("max_unavailable", "", "recreate", marks=soak),
        pytest.param("rolling", "", "recreate", marks=soak),
        pytest.param("rolling", "", "surge", marks=soak),
    ],
)
def test_next_deploy_replaces_the_replicas_left_by_a_failed_rollback(
    tmp_path: Path, strategy: str, fault: str, next_strategy: str
) -> None:
    with running_visited_site(tmp_path, strategy, 3) as site:
        fail_rollback(site, fault)
        site.stack.edit("v3", "app")
        assert not site.stack.run(f"mill deploy --yes --strategy {next_strategy}").code
        site.settle()
        assert site.list_versions() == ["v3"] * 3
        assert bool(site.longest_gap_s) == (next_strategy == "recreate")


def test_new_leader_immediately_replaces_the_old_replica_that_an_update_has_removed(
    tmp_path: Path,
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 3) as site:
        site.release("")
        site.wait(BAKE_S - 1)
        assert site.list_routed_versions() == ["v1", "v1", "v2"]
        site.wait_for_routed("v1", "v2")
        site.stack.cluster.loop.run(site.stack.cluster.kill_leader(0))
        site.wait(4)
        assert site.list_versions() == ["v1", "v2", "v2"]
        for node in site.stack.reader.get_json("/v1/nodes")["nodes"]:
            assert 600e9 <= node["memory"]["used"] < node["memory"]["total"]


def test_replica_left_by_a_failed_rollback_is_replaced_immediately_if_it_crashes(
    tmp_path: Path,
) -> None:
    """The next deploy does not wait for its first new replica's bake time to end."""
    with running_visited_site(tmp_path, "max_unavailable", 3) as site:
        fail_rollback(site)
        site.stack.push("v3", "app")
        site.stack.wait_until(lambda: "v3" in site.list_versions(), "the fix starts")
        site.crash(site.find_container("v2"))
        site.wait(4)
        assert site.list_versions() == ["v2", "v3", "v3"]
        site.settle()
        assert (site.list_versions(), site.longest_gap_s) == (["v3"] * 3, 0)


def test_alarm_reports_possible_downtime_if_an_update_fails_after_all_old_replicas_stop(
    tmp_path: Path,
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.release("")
        site.wait_for_routed("v2", "v2")
        site.faults["v2"] = "crash"
        site.settle()
        assert site.longest_gap_s
        assert "impact: web may have been down" in site.stack.run("mill alarms").text


def test_plan_names_the_draining_node_if_the_other_nodes_lack_capacity(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.stack.run("mill drain node-2 --timeout 1s")
        site.stack.edit("v2", "app")
        assert "node-2 is draining" in site.stack.run("mill plan").text
        site.stack.run("mill undrain node-2")
        assert not site.stack.run("mill deploy --yes").code
