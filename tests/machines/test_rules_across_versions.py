"""Real agents replace each other's nftables rules, also if the newer one has crashed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.machines.cluster import ROOT, LabClusterFactory
from tests.net.lab_network import list_chains_with_rules, open_tcp_connection
from tests.upgrade.versions import extract_release

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(600)]

MANIFEST = """
service "web" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; network = "shop"
  env { ROUND = "NUMBER" }
  route "app.example.com" { }
}
service "steady" { image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; network = "shop" }
"""


@pytest.mark.parametrize("commit", ["922c2356", "edd86a29"], ids=["0.13.0", "0.12.0"])
def test_only_the_running_versions_rules_are_in_force(
    make_machines: LabClusterFactory, tmp_path: Path, commit: str
) -> None:
    old = extract_release(tmp_path / "release", commit)
    machines = make_machines(1)
    machines.trees[1] = old
    machines.form_cluster(1)
    machines.deploy_successfully(1, MANIFEST.replace("NUMBER", "0"))
    layout = machines.installation(1).load_config().network_layout
    namespaces = machines.lab.machine(1).netns, layout.node_netns_path
    old_chains = list_chains_with_rules(*namespaces)
    new_chains = {f"mill_{name}" for name in old_chains}
    (steady,) = (alloc for alloc in machines.allocations() if alloc.startswith("steady"))
    address = machines.allocations()[steady]["address"].partition(":")[0]
    netns = layout.container_netns_path(steady)
    with open_tcp_connection(namespaces[0], netns, address) as transfer:
        for number, (tree, chains) in enumerate([(ROOT, new_chains), (old, old_chains)], 1):
            machines.kill_agent(1)
            machines.trees[1] = tree
            machines.start_agent(1)
            machines.wait_until(lambda chains=chains: list_chains_with_rules(*namespaces) == chains)
            machines.wait_until(lambda: machines.is_ready({1}, voters=1))
            machines.deploy_successfully(1, MANIFEST.replace("NUMBER", str(number)))
            assert machines.responding_allocs(1, 3)
            assert transfer(b"open") == b"open"
            if tree == ROOT:
                assert "network_repaired" not in machines.agent_log(1).rpartition("=serving")[2]
