"""Test each deploy strategy with releases that pass their probes but fail at their first request.

CI runs a sample of the table, and `make soak PARTS=long-tests` runs the other rows.
"""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.releases.incident_site import BUSY, FROZEN
from tests.releases.visited_site import BAKE_S, STRATEGIES, VisitedSite, running_visited_site

pytestmark = pytest.mark.slow

RESTART_GAP_S = 4
"""The time to stop a container and to start another."""
DETECTION_GAP_S = 12
"""The time in which three probes time out."""
DEPLOY_GAP_S = BAKE_S + 16
"""The time for a poll, a build, a migration, and a start with its bake."""


class Row(NamedTuple):
    """A release's fault and the user's reaction. `load` means a good release under full load."""

    strategy: str
    replicas: int
    fault: str
    reaction: str

    @property
    def final_version(self) -> str:
        if self.reaction == "fix":
            return "v3"
        return "v2" if (self.fault, self.reaction) == ("load", "nothing") else "v1"

    @property
    def max_gap_s(self) -> float:
        """Return the longest allowed downtime, during which no replica answers."""
        keeps_an_old_replica = self.strategy in ("rolling", "max_unavailable") and self.replicas > 1
        if keeps_an_old_replica or (self.fault == "load" and self.strategy != "recreate"):
            return 0
        is_surge = self.strategy in ("surge", "max_unavailable")  # one replica has a spare node
        if is_surge and self.fault == "slow":
            return 0
        if is_surge and self.fault == "hang" and self.reaction in ("rollback", "fix"):
            return DEPLOY_GAP_S  # that deploy ends the watch before it has seen the fault
        restarts = 2 if (self.strategy, self.fault) == ("recreate", "crash") else 1
        return restarts * RESTART_GAP_S + DETECTION_GAP_S * (self.fault == "hang")


SAMPLE = {
    Row("max_unavailable", 2, "crash", "nothing"),
    Row("max_unavailable", 2, "hang", "nothing"),
    Row("max_unavailable", 3, "slow", "cancel"),
    Row("max_unavailable", 2, "load", "nothing"),
    Row("rolling", 2, "hang", "fix"),
    Row("surge", 1, "slow", "rollback"),
    Row("recreate", 1, "crash", "cancel"),
}
CASES = [
    *itertools.product(("crash", "hang", "slow"), ("nothing", "cancel", "rollback", "fix")),
    ("load", "nothing"),
]
ROWS = [
    Row(strategy, replicas, *case)
    for strategy, replicas, case in itertools.product(STRATEGIES, (1, 2, 3), CASES)
]


def react(site: VisitedSite, reaction: str) -> None:
    if reaction == "cancel":
        site.cancel()
    elif reaction == "rollback":
        if "mill cancel" in site.stack.run("mill git rollback prod --yes").text:
            site.cancel()  # the advice before the switch
    elif reaction == "fix":
        site.stack.push("v3", "app")


@pytest.mark.parametrize(
    "row",
    [pytest.param(row, marks=() if row in SAMPLE else pytest.mark.soak) for row in ROWS],
    ids=lambda row: "-".join(map(str, row)),
)
def test_release_ends_on_the_expected_version_without_long_downtime(
    row: Row, tmp_path: Path
) -> None:
    with running_visited_site(tmp_path, row.strategy, row.replicas, watch='watch = "1m"') as site:
        site.release(row.fault)
        # Only this update outlasts the detection of its fault.
        is_stalled = (row.strategy, row.fault) == ("max_unavailable", "slow") and row.replicas > 1
        site.wait(2 * BAKE_S if is_stalled else 2)
        react(site, row.reaction)
        reacted_s = site.stack.cluster.loop.time()
        site.settle()
        if not (is_stalled and row.reaction == "nothing"):
            assert site.stack.cluster.loop.time() - reacted_s < 300, "it waited for its deadline"
        assert site.list_versions() == [row.final_version] * row.replicas
        assert site.longest_gap_s <= row.max_gap_s
        assert "rollback_failed" not in site.list_outcomes()
        if site.longest_gap_s:
            assert "impact: none" not in site.stack.run("mill alarms").text


def test_rolling_update_fails_if_its_first_replica_is_slow_under_traffic(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "rolling", 2) as site:
        site.release("slow")
        site.settle()
        assert site.list_outcomes() == ["deployed", "rolled_back"]


def test_new_replica_that_is_slow_while_idle_gets_no_traffic_and_is_rolled_back(
    tmp_path: Path,
) -> None:
    with running_visited_site(tmp_path, "max_unavailable", 2) as site:
        site.stack.push("v2", "app")
        site.stack.wait_until(lambda: "v2" in site.list_versions(), "v2 starts")
        new = site.find_container("v2")
        site.stack.wait_until(
            lambda: site.site.state.allocations[new].status == "healthy", "v2 is healthy"
        )
        site.site.behaviours[new] = BUSY
        site.wait(2 * BAKE_S)
        assert "v2" not in site.visited_versions
        assert site.list_outcomes() == ["deployed", "rolled_back"]


def test_rollback_for_a_crash_does_not_advise_a_longer_probe_timeout(tmp_path: Path) -> None:
    with running_visited_site(tmp_path, "surge", 2, watch='watch = "1m"') as site:
        site.release("")
        first, second = site.site.list_routed()
        site.site.behaviours[second] = FROZEN  # after its restart
        site.crash(second)
        site.wait(10)
        site.crash(first)
        site.settle()
        reason = site.stack.show()["reason"]
        assert second in reason
        assert "exited with code 1" in reason
        assert "health `timeout`" not in reason
