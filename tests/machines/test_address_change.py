"""A machine with a new IP address says so, and `mill agent --advertise` brings it back."""

from __future__ import annotations

import pytest

from tests.machines.cluster import LabCluster, LabClusterFactory

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(400)]


def boot_with_new_address(machines: LabCluster, number: int) -> str:
    old, new = machines.lab.machine(number).address, f"{machines.lab.subnet}.{50 + number}"
    machines.power_off(number)
    for words in (f"addr del {old}/24 dev eth0", f"addr add {new}/24 dev eth0"):
        assert machines.lab.run(number, ["ip", *words.split()]).returncode == 0
    return new


def has_address(machines: LabCluster, number: int, host: str) -> bool:
    """Return True if both nodes list it, and a client that checks certificates can use it."""
    rows = [machines.nodes(via).get(f"node-{number}", {}) for via in (1, 2)]
    ca = str(machines.data_dir(number) / "identity" / "ca.pem")
    return (
        all(row.get("address") == f"{host}:4400" for row in rows)
        and machines.is_ready({1, 2}, voters=1)
        and machines.curl(0, f"https://{host}:4400/v1/status", "--cacert", ca).endswith(" 401")
    )


def test_learner_and_only_voter_move_to_new_addresses(make_machines: LabClusterFactory) -> None:
    machines = make_machines(2)
    machines.form_cluster(2)
    new = boot_with_new_address(machines, 2)
    refused = machines.run_mill(2, "agent", "--data", str(machines.data_dir(2)))
    assert refused.returncode == 1
    assert "no longer has" in refused.stderr
    assert "mill agent --advertise IP" in refused.stderr
    machines.start_agent(2, "--advertise", new)
    machines.wait_until(lambda: has_address(machines, 2, new))

    leader = boot_with_new_address(machines, 1)
    machines.start_agent(1, "--advertise", leader)
    machines.wait_until(lambda: has_address(machines, 1, leader))
    assert ["--drill" in machines.agent_log(number) for number in (1, 2)] == [True, False]
    assert "node-2" in machines.mill(1, "nodes")  # with the context that `mill init` wrote
    newest = machines.get_json(1, "status")["index"]
    machines.wait_until(lambda: machines.get_json(2, "status?stale=ok")["index"] >= newest)
