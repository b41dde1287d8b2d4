"""What `mill status`, `mill doctor` and `mill remove` show on real machines."""

from __future__ import annotations

import pytest

from tests.machines.cluster import LabClusterFactory

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(500)]
WEB = (
    'service "web" { image = "REG/web:v1"; port = 3000; replicas = 2; route "app.example.com" {} }'
)
DATABASE = """service "db" {
  image = "REG/web:v1"; port = 3000; nodes = ["node-2"]
  volume "db" { path = "/data"; size = "10M" }
}"""
CLOSE_PORT = """add table inet own
add chain inet own coming { type filter hook input priority 0; }
add rule inet own coming tcp dport %d drop"""


def test_second_machine_gets_the_right_advice_from_its_join_to_its_loss(
    make_machines: LabClusterFactory,
) -> None:
    machines = make_machines(2)
    machines.init(1)
    machines.deploy_successfully(1, WEB)
    machines.join(2)
    machines.wait_until(lambda: machines.is_ready({1, 2}, voters=1))
    machines.wait_until(lambda: not machines.run_mill(1, "status", "--check").returncode)
    assert "spread them with: mill restart web" in machines.mill(1, "status", "--check")
    machines.mill(1, "restart", "web")
    assert "mill restart web" not in machines.mill(1, "status")

    url = f"http://{machines.lab.machine(2).address}/"
    assert machines.curl(0, url, "-H", "Host: app.example.com").endswith(" 200")
    machines.lab.run(2, ["nft", CLOSE_PORT % 443])
    machines.wait_until(lambda: "traffic to port 443" in machines.run_mill(1, "doctor").stdout)
    assert machines.run_mill(1, "doctor").returncode == 0
    machines.lab.run(2, ["nft", CLOSE_PORT % 80])
    machines.wait_until(lambda: machines.run_mill(1, "doctor").returncode == 1)
    assert "machine:node-2:visitors-80" in machines.mill(1, "alarms", "-q").split()

    machines.deploy_successfully(1, f"{WEB}\n{DATABASE}")
    machines.power_off(2)
    machines.wait_until(lambda: machines.nodes()["node-2"]["status"] == "down")
    assert "forget --lost db" in machines.run_mill(1, "remove", "node-2").stderr
