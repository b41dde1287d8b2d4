"""Test that upgrading two machines from a release, and going back, causes no downtime.

A release below the oldest supported peer is upgraded by stopping all agents.
"""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from reconciler.version import VERSION
from tests.machines.cluster import ROOT, LabClusterFactory
from tests.machines.rolling import (
    SteadyLoad,
    deploy_concurrently,
    form_cluster_at_version,
    release_with_watch_and_build,
    under_load,
    upgrade_node,
    upgrade_order,
)
from tests.upgrade.versions import (
    LAST_RELEASE_COMMIT,
    OLDEST_PEER_COMMIT,
    extract_first_release,
    extract_release,
)

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]


@pytest.mark.parametrize("commit", [LAST_RELEASE_COMMIT, OLDEST_PEER_COMMIT])
def test_rolling_upgrade_fails_no_request_and_loses_no_data(
    make_machines: LabClusterFactory, tmp_path_factory: pytest.TempPathFactory, commit: str
) -> None:
    release_tree: Path = extract_release(tmp_path_factory.mktemp("release"), commit)
    machines = make_machines(2)
    form_cluster_at_version(machines, 2, release_tree)
    with under_load(machines, 2):
        follower, leader = upgrade_order(machines, 2)
        upgrade_node(machines, follower, ROOT)
        deploy_concurrently(machines, follower, 1)
        upgrade_node(machines, leader, ROOT)
        machines.mill(leader, "encrypt")
        machines.wait_until(lambda: machines.get_json(leader, "status")["encryption"]["encrypted"])
        deploy_concurrently(machines, leader, 2)
        machines.mill(follower, "encrypt")
        for round_ in (1, 2):  # only an update is watched
            release_with_watch_and_build(machines, leader, round_)
        if commit == LAST_RELEASE_COMMIT:
            for number in (leader, follower):
                upgrade_node(machines, number, release_tree)
        deploy_concurrently(machines, follower, 3)
    assert machines.get_json(leader, "status")["encryption"]["generation"] == 3
    assert {row["version"] for row in machines.nodes().values()} != {""}


def test_stop_of_all_agents_upgrades_the_first_release_although_one_node_stays_behind(
    make_machines: LabClusterFactory, tmp_path_factory: pytest.TempPathFactory
) -> None:
    machines = make_machines(3)
    old = extract_first_release(tmp_path_factory.mktemp("release"))
    form_cluster_at_version(machines, 3, old)
    upgraded = (1, 2)
    before = {number: machines.containers(number) for number in upgraded}
    load = SteadyLoad(machines)
    addresses = [machines.lab.machine(number).address for number in upgraded]
    load.spawn_reader("requests", 0, "requests", *addresses)

    for number in (1, 2, 3):
        machines.signal_agent(number, signal.SIGTERM)
    for number in (1, 2, 3):
        assert machines.agents.pop(number).wait(90) == 0
    for number in upgraded:
        machines.trees[number] = ROOT
        machines.start_agent(number)

    def has_healed() -> bool:
        rows = machines.allocations().values()
        healthy = [row for row in rows if row["status"] == "healthy" and row["node"] != "node-3"]
        return len(healthy) == 4 and machines.nodes()["node-3"]["status"] == "down"

    machines.wait_until(has_healed)
    for number in upgraded:
        assert machines.nodes()[f"node-{number}"]["version"] == VERSION
        assert before[number].items() <= machines.containers(number).items()
    assert "it runs mill 0.1.0" in str(machines.get_json(1, "status")["warnings"])
    deploy_concurrently(machines, 2, 1)

    machines.trees[3] = ROOT
    machines.start_agent(3)
    machines.wait_until(lambda: machines.nodes()["node-3"]["status"] == "ready")
    machines.mill(1, "encrypt")  # this replaces the first release's plaintext tunnels
    machines.wait_until(lambda: machines.get_json(1, "status")["encryption"]["encrypted"])
    deploy_concurrently(machines, 3, 2)
    requests = load.kill_reader()["requests"]
    assert requests["sent"]
    assert requests["failures"] == []
