"""Tests that a firewall between two machines is diagnosed, with the command that opens it."""

from __future__ import annotations

import json

import pytest

from tests.machines.cluster import LabCluster, LabClusterFactory

pytestmark = [pytest.mark.containers, pytest.mark.timeout(400)]
DROP_UDP_RULES = """\
add table inet own
add chain inet own coming {{ type filter hook input priority 0; }}
add rule inet own coming udp dport {{ {ports} }} drop"""


@pytest.mark.soak
def test_firewall_that_drops_tunnel_traffic_is_reported_with_fix(
    make_machines: LabClusterFactory,
) -> None:
    machines = make_machines(2)
    machines.init(1, "--no-encryption")
    machines.join(2)
    machines.wait_until(lambda: machines.is_ready({1, 2}, voters=1))
    assert machines.run_mill(1, "doctor").stdout.startswith("  no problems found\n")
    _check_blocked_ports_diagnosed(machines, "4789", "4789")
    machines.mill(1, "encrypt")
    machines.wait_until(lambda: machines.get_json(1, "status")["encryption"]["encrypted"])
    _check_blocked_ports_diagnosed(machines, "4403, 4404", "4403-4404")
    assert machines.run_mill(1, "doctor").returncode == 0


def _check_blocked_ports_diagnosed(machines: LabCluster, ports: str, opened: str) -> None:
    def warning_text() -> str:
        return "".join(machines.get_json(1, "status")["warnings"])

    machines.lab.run(2, ["nft", DROP_UDP_RULES.format(ports=ports)])
    machines.wait_until(lambda: "UDP" in warning_text(), timeout_s=150)
    (problem,) = json.loads(machines.run_mill(1, "doctor", "--json").stdout)["found"]
    assert problem["node"] == "node-2"
    port = ports.partition(",")[0]
    assert problem["what"].startswith(
        f"no packets received from node-1 on UDP {port}, so containers"
    )
    assert problem["what"].endswith("chain coming of nftables' table inet own drops them")
    assert problem["line"] == f"nft insert rule inet own coming udp dport {opened} accept"
    assert problem["what"] in warning_text()
    machines.lab.run(2, ["sh", "-c", problem["line"]])
    machines.wait_until(lambda: "UDP" not in warning_text())
