"""mill takes away nothing that serves, unless something better is ready."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.plan.restart_policy import HANG_TIMEOUT_S, REPEATED_RESTART_WAIT_S
from tests.releases.incident_site import (
    ALL_FAILS,
    BUSY,
    FROZEN,
    HEALTH_PATH_FAILS,
    Behaviour,
    Site,
    running_site,
)
from tests.releases.ordinary_stack import Fault

pytestmark = pytest.mark.slow

WATCH = 'watch = "60s"'
STANDBY = f"{WATCH}; standby = true"
UNHEALTHY_S = 40
"""Three probes have failed by then."""


def get_watch(site: Site) -> dict:
    return site.stack.show()["watch"]


def wait_for_watch(site: Site) -> None:
    site.stack.wait_until(lambda: not site.state.oldest_watched_deploy_id, "the watch ends")


def test_busy_replicas_keep_their_share_and_broken_ones_lose_it(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 5") as site:
        healthy, busy, frozen, failing, failing_late = site.list_routed()
        site.behaviours = {busy: BUSY, frozen: FROZEN, failing: ALL_FAILS}
        site.behaviours[failing_late] = Behaviour(probe=500, probe_delay_s=7)
        for _ in range(UNHEALTHY_S):
            site.wait(1)
            assert busy in site.list_routed()
        assert site.list_routed() == [healthy, busy, frozen]
        site.wait(UNHEALTHY_S)  # the frozen one completes no request
        assert site.list_routed() == [healthy, busy]
        index = site.state.index
        site.behaviours[busy] = Behaviour(probe_delay_s=25)
        site.wait(60)
        assert site.list_routed() == [healthy, busy]
        assert site.state.index - index < 4, "probes must not write log entries"

        site.stack.cluster.loop.run(site.stack.cluster.kill_leader(0))
        site.wait(UNHEALTHY_S)
        assert site.list_routed() == [healthy, busy]
        site.behaviours[busy] = FROZEN
        site.wait(90 + 25)  # its last late pass also counts for that probe's duration
        assert site.list_routed() == [healthy]


def test_stuck_replica_leaves_the_route_although_it_serves_static_files(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2") as site:
        healthy, stuck = site.list_routed()
        site.wait(20)
        site.behaviours[stuck] = FROZEN._replace(page=200)
        site.wait(UNHEALTHY_S)
        for _ in range(30):
            assert site.list_routed() == [healthy]
            site.wait(2)


def test_replica_whose_probes_hang_gets_its_traffic_back_while_it_completes_requests(
    tmp_path: Path,
) -> None:
    with running_site(tmp_path, "replicas = 2") as site:
        sibling, hanging = site.list_routed()
        site.behaviours[hanging] = FROZEN._replace(page=200)
        site.wait(UNHEALTHY_S)
        assert site.list_routed() == [sibling]
        site.behaviours[sibling] = BUSY
        site.stack.wait_until(lambda: hanging in site.list_routed(), "it gets its traffic back")
        assert site.state.allocations[sibling].status == "healthy"
        del site.behaviours[sibling]
        site.wait(40)
        site.stack.cluster.loop.run(site.stack.cluster.kill_leader(0))
        for _ in range(30):
            site.wait(2)
            assert site.list_routed() == [sibling, hanging]
        site.behaviours[hanging] = FROZEN
        site.wait(55)
        assert site.list_routed() == [sibling]


def test_replica_gets_no_second_probe_for_45_s_while_one_is_unanswered(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2") as site:
        healthy, locked = site.list_routed()
        site.probes.clear()
        site.behaviours[locked] = FROZEN
        site.wait(UNHEALTHY_S)
        assert site.probes[locked] == 1
        assert site.list_routed() == [healthy]
        site.behaviours.clear()  # the first probe is never answered
        site.wait(UNHEALTHY_S)
        assert site.list_routed() == [healthy, locked]


def test_replica_with_a_long_queue_keeps_its_share_between_its_probes(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2", health='interval = "2s"; timeout = "1s"') as site:
        allocs = site.list_routed()
        site.behaviours[allocs[0]] = Behaviour(probe_delay_s=60)
        site.wait(70)
        for _ in range(60):
            site.wait(2)
            assert site.list_routed() == allocs


def test_replicas_that_all_starve_their_probes_keep_their_traffic(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2") as site:
        allocs = site.list_routed()
        site.behaviours["*"] = FROZEN._replace(page=200)
        assert set(site.wait(2 * UNHEALTHY_S)) == {200}
        assert site.list_routed() == allocs


def test_busy_replica_keeps_its_share_between_the_passes_that_it_needs(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2", health="healthy = 3") as site:
        site.rate = 0
        allocs = site.list_routed()
        site.behaviours[allocs[0]] = BUSY
        site.wait(UNHEALTHY_S)
        site.behaviours.clear()
        for _ in range(UNHEALTHY_S):
            site.wait(1)
            assert site.list_routed() == allocs


def test_drain_keeps_the_last_replica_that_serves_until_another_is_healthy(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        (old,) = site.list_routed()
        site.behaviours["*"] = HEALTH_PATH_FAILS
        site.wait(UNHEALTHY_S)
        site.stack.run(f"mill drain {site.state.allocations[old].node} --timeout 30s")
        assert set(site.wait(30)) == {200}
        site.behaviours.clear()
        site.stack.wait_until(lambda: old not in site.list_containers(), "the drain goes on")


def test_drain_does_not_wait_for_a_replica_that_fails_all_requests(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        (old,) = site.list_routed()
        site.behaviours["*"] = ALL_FAILS
        site.wait(UNHEALTHY_S)
        drained = site.stack.run(f"mill drain {site.state.allocations[old].node} --timeout 60s")
        assert drained.code == 0


@pytest.mark.parametrize("was_slow", [True, False])
def test_rolling_deploy_accepts_busy_replicas_only_if_the_old_ones_were_unhealthy(
    tmp_path: Path, was_slow: bool
) -> None:
    with running_site(tmp_path, 'replicas = 3; strategy = "rolling"; bake = "25s"') as site:
        site.behaviours["v1"] = BUSY if was_slow else Behaviour()
        site.wait(UNHEALTHY_S)
        old = set(site.list_routed())
        site.stack.push("v2", "app")
        site.stack.wait_until(lambda: set(site.list_routed()) - old, "a new replica serves")
        site.behaviours |= dict.fromkeys(set(site.list_routed()) - old, BUSY)
        site.stack.settle()
        assert site.stack.is_serving("web", "v2") == was_slow


def test_alarm_of_a_peak_gives_the_rates_and_a_command_that_shares_the_load(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2") as site:
        site.wait(90)
        site.behaviours = dict.fromkeys(site.list_routed(), BUSY)
        site.rate = 12
        site.wait(UNHEALTHY_S)
        for command in ("mill alarms", "mill status"):
            text = site.stack.run(command).text
            assert "is down" not in text
            assert "12.0 requests a second now, 3.0 before" in text
            assert "mill scale web=4" in text
        assert "web is slow" in site.stack.run("mill alarms").text
        assert "slow" in site.stack.user.open_page("/routes").text
        assert not site.stack.run("mill scale web=4").code
        assert len(site.list_routed()) == 4


def test_alarm_names_a_running_migration_and_calls_only_a_hung_service_down(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        site.stack.faults["migrate", "v2"] = Fault("hang")
        site.stack.push("v2", "app")
        site.behaviours["*"] = HEALTH_PATH_FAILS
        site.wait(UNHEALTHY_S)
        text = site.stack.run("mill alarms").text
        assert "web is unhealthy, but still serves requests" in text
        (deploy,) = site.state.running_deploys()
        assert "the migration migrate is running" in text
        assert f"mill cancel {deploy.id}" in text
        site.behaviours["*"] = FROZEN
        site.wait(60)
        assert "web is down" in site.stack.run("mill alarms").text
        assert not site.stack.run(f"mill cancel {deploy.id}").code


@pytest.mark.parametrize("broken", [1, 3])
def test_alarm_names_a_replica_only_if_it_has_most_errors(tmp_path: Path, broken: int) -> None:
    with running_site(tmp_path, "replicas = 3") as site:
        allocs = site.list_routed()
        site.behaviours = dict.fromkeys(allocs[:broken], Behaviour(page=500))
        site.wait(50)
        text = site.stack.run("mill alarms").text
        assert "web is failing" in text
        assert [alloc for alloc in allocs if alloc in text] == (allocs[:1] if broken == 1 else [])


def test_missed_deadline_names_the_setting(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        site.behaviours["v2"] = FROZEN
        site.stack.edit("v2", "app")
        assert "raise `deadline`" in site.stack.run("mill deploy --yes").text
        assert "raise `deadline`" in site.stack.run("mill alarms").text


def test_restarted_replica_is_the_last_resort_but_not_healthy(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        (alloc,) = site.list_routed()
        site.behaviours["*"] = HEALTH_PATH_FAILS
        statuses = site.wait(UNHEALTHY_S + HANG_TIMEOUT_S + REPEATED_RESTART_WAIT_S - 30)
        assert site.count_starts() == 2
        assert statuses[503] <= 4 * site.rate, "only the start itself may fail requests"
        assert site.state.allocations[alloc].status == "running"
        assert "is down" not in site.stack.run("mill alarms").text
        site.wait(90)
        assert site.state.allocations[alloc].failed_starts == 1  # three bring a fresh root
        assert site.list_routed() == [alloc]


def test_restarted_replica_gets_no_traffic_beside_a_healthy_one(tmp_path: Path) -> None:
    with running_site(tmp_path, "replicas = 2") as site:
        broken, healthy = site.list_routed()
        site.behaviours[broken] = ALL_FAILS
        site.wait(UNHEALTHY_S)
        assert set(site.wait(HANG_TIMEOUT_S + 30)) == {200}
        assert site.state.allocations[broken].restarts >= 2  # at its deadline, as it serves nobody
        assert site.list_routed() == [healthy]


def test_replica_that_crashed_is_no_last_resort(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        site.behaviours["*"] = HEALTH_PATH_FAILS
        site.stack.crash("web")
        site.wait(1)
        assert set(site.wait(12)) == {503}


def test_replica_that_responds_is_not_restarted_to_wait_for_its_dependency(tmp_path: Path) -> None:
    with running_site(tmp_path, 'depends_on = ["db"]') as site:
        site.behaviours["*"] = HEALTH_PATH_FAILS
        site.stack.faults["db", "v1"] = Fault("sick", 0)
        site.stack.crash("db")
        assert set(site.wait(UNHEALTHY_S + HANG_TIMEOUT_S + 10)) == {200}
        assert site.count_starts() == 1
        site.behaviours["*"] = FROZEN  # now it has nothing to lose
        site.stack.wait_until(lambda: site.count_starts() == 2, "web restarts")


def test_dependency_that_often_restarts_does_not_keep_a_broken_replica(tmp_path: Path) -> None:
    with running_site(tmp_path, 'depends_on = ["db"]') as site:
        site.rate = 0
        site.behaviours["*"] = ALL_FAILS
        for _ in range(7):
            site.stack.crash("db")
            site.wait(60)
        assert site.count_starts() == 2


@pytest.mark.parametrize("rate", [0, 3])
def test_outside_fault_during_a_watch_leaves_the_serving_version(tmp_path: Path, rate: int) -> None:
    with running_site(tmp_path) as site:
        site.release("v2")
        site.rate = rate
        site.wait(10)
        site.behaviours["*"] = HEALTH_PATH_FAILS
        wait_for_watch(site)
        assert get_watch(site)["result"] == "interrupted"
        assert site.stack.is_serving("web", "v2")
        assert set(site.statuses) <= {200}


def test_old_version_starts_first_if_it_was_too_unhealthy_for_a_standby(tmp_path: Path) -> None:
    with running_site(tmp_path, STANDBY) as site:
        site.stack.faults["migrate", "v2"] = Fault("hang")
        site.stack.push("v2", "app")
        site.wait(10)
        site.behaviours["v1"] = HEALTH_PATH_FAILS
        site.wait(UNHEALTHY_S)
        site.stack.faults.clear()
        site.stack.wait_until(lambda: site.stack.is_serving("web", "v2"), "v2 serves")
        site.wait(10)
        site.behaviours["*"] = HEALTH_PATH_FAILS
        wait_for_watch(site)
        site.wait(10)
        assert get_watch(site)["result"] == "interrupted"
        assert set(site.statuses) == {200}


@pytest.mark.parametrize(
    ("behaviour", "rate", "starts_first"),
    [(BUSY, 3, True), (FROZEN, 0, True), (FROZEN, 3, False), (ALL_FAILS, 3, False)],
    ids=["too slow", "hangs without traffic", "hangs", "fails all"],
)
def test_bad_release_is_reverted_at_once_only_if_it_answers_nothing(
    tmp_path: Path, behaviour: Behaviour, rate: int, starts_first: bool
) -> None:
    with running_site(tmp_path) as site:
        site.wait(2)
        site.release("v2")
        site.rate = rate
        site.addresses = 4  # too few for the limit of errors, so the probes decide
        site.wait(10)
        site.behaviours["v2"] = behaviour
        site.stack.wait_until(lambda: "v1" in site.list_containers().values(), "v1 starts")
        assert site.stack.is_serving("web", "v2") == starts_first
        site.stack.settle()
        assert set(site.list_containers().values()) == {"v1"}


@pytest.mark.parametrize("settings", [STANDBY, WATCH])
@pytest.mark.parametrize(("behaviour", "stays"), [(BUSY, True), (FROZEN, False)])
def test_partial_cure_stays_if_the_old_version_failed_its_probes_too(
    tmp_path: Path, settings: str, behaviour: Behaviour, stays: bool
) -> None:
    with running_site(tmp_path, settings) as site:
        site.behaviours["v1"] = BUSY
        site.wait(UNHEALTHY_S)
        site.release("v2")
        site.behaviours = {"v2": behaviour}  # without traffic, v1 passes its probes
        wait_for_watch(site)
        site.stack.settle()
        assert site.stack.is_serving("web", "v2") == stays
        assert not stays or get_watch(site)["result"] == "interrupted"


@pytest.mark.parametrize("has_outage_ended", [True, False])
def test_release_without_requests_stays_only_if_the_old_version_still_fails_its_probes(
    tmp_path: Path, has_outage_ended: bool
) -> None:
    with running_site(tmp_path, WATCH) as site:
        site.rate = 0
        site.behaviours["v1"] = HEALTH_PATH_FAILS
        site.wait(UNHEALTHY_S)
        site.release("v2")
        site.behaviours["v2"] = ALL_FAILS
        if has_outage_ended:
            del site.behaviours["v1"]
        wait_for_watch(site)
        site.stack.settle()
        assert site.stack.is_serving("web", "v2") != has_outage_ended


@pytest.mark.parametrize(
    ("settings", "behaviour", "is_reverted"),
    [
        (WATCH, BUSY, False),
        (WATCH, ALL_FAILS, False),
        (STANDBY, BUSY, False),
        (STANDBY, FROZEN, True),
    ],
)
def test_restart_is_reverted_only_to_a_standby_that_serves_better(
    tmp_path: Path, settings: str, behaviour: Behaviour, is_reverted: bool
) -> None:
    with running_site(tmp_path, settings) as site:
        old = site.list_routed()
        assert not site.stack.run("mill restart web").code
        (new,) = site.list_routed()
        site.wait(10)
        site.behaviours[new] = behaviour
        wait_for_watch(site)
        site.stack.settle()
        assert site.list_routed() == (old if is_reverted else [new])
        assert site.count_starts() == 2


@pytest.mark.parametrize(("first", "then"), [(ALL_FAILS, Behaviour()), (BUSY, ALL_FAILS)])
def test_replica_that_needs_several_passes_gets_no_traffic_after_an_error(
    tmp_path: Path, first: Behaviour, then: Behaviour
) -> None:
    with running_site(tmp_path, "replicas = 2", health="healthy = 10") as site:
        healthy, other = site.list_routed()
        site.behaviours[other] = first
        site.wait(UNHEALTHY_S)
        site.behaviours[other] = then
        site.wait(15)
        assert site.list_routed() == [healthy]


def test_rollback_that_has_begun_goes_on_when_the_new_version_serves_a_request(
    tmp_path: Path,
) -> None:
    with running_site(tmp_path, WATCH) as site:
        site.rate = 0
        site.behaviours["v1"] = HEALTH_PATH_FAILS
        site.wait(UNHEALTHY_S)
        site.release("v2")
        site.behaviours["v2"] = HEALTH_PATH_FAILS
        site.stack.wait_until(lambda: "v1" not in site.list_containers().values(), "v1 stops")
        site.stack.wait_until(lambda: "v1" in site.list_containers().values(), "v1 starts")
        site.rate = 3
        site.wait(7)
        del site.behaviours["v1"]
        wait_for_watch(site)
        site.stack.settle()
        assert set(site.list_containers().values()) == {"v1"}


def test_slow_probes_of_a_model_keep_a_release_but_a_hang_without_traffic_does_not(
    tmp_path: Path,
) -> None:
    with running_site(tmp_path, 'watch = "4m"', 'timeout = "1m"') as site:
        site.rate = 0
        site.release("v2")
        site.behaviours["v2"] = Behaviour(probe_delay_s=50)
        site.wait(190)
        assert site.stack.is_serving("web", "v2")
        site.behaviours["v2"] = FROZEN
        site.wait(200)
        site.stack.wait_until(lambda: "v1" in site.list_containers().values(), "v1 starts")
        site.stack.settle()
        assert set(site.list_containers().values()) == {"v1"}
        assert "raise its health `timeout`" in str(site.stack.show())
