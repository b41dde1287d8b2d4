"""Test that upgrading two machines from the first release and encrypting causes no downtime."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.machines.cluster import ROOT, LabClusterFactory
from tests.machines.rolling import (
    deploy_concurrently,
    form_cluster_at_version,
    under_load,
    upgrade_node,
    upgrade_order,
)
from tests.upgrade.versions import extract_first_release, needs_first_release_node

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600)]


@needs_first_release_node
def test_rolling_upgrade_fails_no_request_and_loses_no_data(
    make_machines: LabClusterFactory, tmp_path_factory: pytest.TempPathFactory
) -> None:
    release_tree: Path = extract_first_release(tmp_path_factory.mktemp("release"))
    machines = make_machines(2)
    form_cluster_at_version(machines, 2, release_tree)
    with under_load(machines, 2):
        follower, leader = upgrade_order(machines, 2)
        upgrade_node(machines, follower, ROOT)
        deploy_concurrently(machines, follower, 1)
        upgrade_node(machines, leader, ROOT)
        # The nodes now support keys: switch from plaintext tunnels, then rotate the keys.
        machines.mill(leader, "encrypt")
        machines.wait_until(lambda: machines.get_json(leader, "status")["encryption"]["encrypted"])
        deploy_concurrently(machines, leader, 2)
        machines.mill(follower, "encrypt")
        deploy_concurrently(machines, follower, 3)
    assert machines.get_json(leader, "status")["encryption"]["generation"] == 2
    assert {row["version"] for row in machines.nodes().values()} != {""}
