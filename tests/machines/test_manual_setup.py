"""Tests on manually created machines: `ip netns add`, no default route, and a shared home.

They cover the exit code, reason and hint of each mistake in forming a cluster, a power failure, and
the removal of an offline node.
"""

from __future__ import annotations

import time

import pytest

from tests.end_to_end.seed import THREE_REPLICA_MANIFEST
from tests.machines.cluster import LabCluster, LabClusterFactory, read_command_line
from tests.machines.failed_commands import assert_mill_fails

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(900)]


def make_bare_machines(make_machines: LabClusterFactory, count: int) -> LabCluster:
    """Create machines without a default route and with their loopback down."""
    machines = make_machines(count)
    machines.use_ip_netns_exec = True
    for number in range(1, count + 1):
        machines.lab.run(number, ["ip", "route", "del", "default"])
        machines.lab.run(number, ["ip", "link", "set", "lo", "down"])
    return machines


def test_manual_cluster_setup_reports_mistakes_and_survives_power_failure(
    make_machines: LabClusterFactory,
) -> None:
    machines = make_bare_machines(make_machines, 3)
    _form_cluster_with_mistakes(machines)
    _check_api_tls_and_auth(machines)
    _check_power_failure_recovery(machines)
    assert "drain" in assert_mill_fails(machines, 1, 6, "remove", "node-3")
    _check_removal_while_offline(machines, 3)


def _form_cluster_with_mistakes(machines: LabCluster) -> None:
    first_address, second_address = machines.lab.machine(1).address, machines.lab.machine(2).address
    data = {n: ("--data", str(machines.data_dir(n))) for n in (1, 2, 3)}
    assert "mill init" in assert_mill_fails(machines, 1, 5, "agent", *data[1])
    assert_mill_fails(machines, 1, 3, "status")
    machines.initialized |= {1, 2, 3}
    machines.mill(1, "init", *data[1], "--name", "node-1")  # it advertises its only address
    assert "mill leave" in assert_mill_fails(machines, 1, 6, "init", *data[1])
    assert first_address in assert_mill_fails(machines, 1, 3, "status")
    machines.start_agent(1)
    machines.wait_until(lambda: bool(machines.get_json(1, "status")))
    machines.mill(1, "status")
    _check_second_agent_is_rejected(machines)
    token = machines.mill_json(1, "token", "create", "--join", "--uses", "1")["token"]
    assert "--name" in assert_mill_fails(
        machines, 2, 6, "join", first_address, "--token", token, *data[2], "--name", "node-1"
    )
    assert second_address in assert_mill_fails(
        machines, 2, 3, "join", second_address, "--token", token, *data[2], "--name", "node-2"
    )
    assert "4402" in assert_mill_fails(
        machines,
        2,
        3,
        "join",
        f"{first_address}:4402",
        "--token",
        token,
        *data[2],
        "--name",
        "node-2",
    )
    machines.mill(
        2, "join", f"https://{first_address}:4400/", "--token", token, *data[2], "--name", "node-2"
    )
    assert "is used up" in assert_mill_fails(
        machines, 3, 4, "join", first_address, "--token", token, *data[3], "--name", "node-3"
    )
    assert_mill_fails(
        machines, 2, 6, "join", first_address, "--token", token, *data[2], "--name", "node-2"
    )
    assert_mill_fails(machines, 2, 6, "init", *data[2])
    machines.start_agent(2)
    other = _check_invalid_join_tokens(machines, token)
    machines.wait_until(lambda: machines.is_ready({1, 2}, voters=1))
    machines.mill(3, "join", second_address, "--token", other, *data[3], "--name", "node-3")
    machines.start_agent(3)
    machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))


def _check_second_agent_is_rejected(machines: LabCluster) -> None:
    pid = machines.agent_process_id(1)
    second_agent = machines.run_mill(1, "agent", "--data", str(machines.data_dir(1)))
    assert second_agent.returncode == 6
    assert "is already running on" in second_agent.stderr
    assert machines.agent_process_id(1) == pid


def _check_invalid_join_tokens(machines: LabCluster, spent: str) -> str:
    """Check that expired, revoked and corrupted tokens are rejected, and return a valid one."""
    first_address, join_args = (
        machines.lab.machine(1).address,
        ("--data", str(machines.data_dir(3)), "--name", "node-3"),
    )
    brief = machines.mill_json(1, "token", "create", "--join", "--expires", "1s")["token"]
    expired_at = time.time() + 1
    revoked = machines.mill_json(1, "token", "create", "--join")
    machines.mill(1, "token", "revoke", revoked["id"])
    assert "revoked" in assert_mill_fails(
        machines, 3, 4, "join", first_address, "--token", revoked["token"], *join_args
    )
    machines.wait_until(lambda: time.time() > expired_at)  # an earlier attempt would join
    assert "expired" in assert_mill_fails(
        machines, 3, 4, "join", first_address, "--token", brief, *join_args
    )
    changed = spent[:30] + ("A" if spent[30] != "A" else "B") + spent[31:]
    assert_mill_fails(machines, 3, 2, "join", first_address, "--token", changed, *join_args)
    assert_mill_fails(machines, 3, 2, "join", first_address, *join_args)
    assert not machines.installation(3).config_path.exists()
    return str(machines.mill_json(2, "token", "create", "--join")["token"])


def _check_api_tls_and_auth(machines: LabCluster) -> None:
    first_address = machines.lab.machine(1).address
    ca = ("--cacert", str(machines.data_dir(3) / "identity" / "ca.pem"))
    assert machines.curl(3, f"https://{first_address}:4400/healthz", *ca).endswith(" 200")
    assert machines.curl(3, f"https://{first_address}:4400/readyz", "-k").endswith(" 200")
    assert machines.curl(3, f"https://{first_address}:4400/v1/nodes", *ca).endswith(" 401")
    assert machines.curl(3, f"https://{first_address}:4400/healthz").endswith(
        " 000"
    )  # curl does not trust the CA
    assert "node-3" in machines.mill(2, "status", "--address", f"https://{first_address}:4400")


def _check_power_failure_recovery(machines: LabCluster) -> None:
    machines.deploy_successfully(2, THREE_REPLICA_MANIFEST)
    index = machines.get_json(2, "status")["index"]
    machines.power_off(1)
    machines.start_agent(1)
    machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3, via=2))
    if machines.nodes_marked_down(
        index, via=2
    ):  # its allocations have moved and will not move back
        machines.deploy_successfully(2, THREE_REPLICA_MANIFEST.replace("web:v1", "web:v2"))
    machines.wait_until(lambda: len(machines.responding_allocs(1)) == 3)
    machines.wait_until(
        lambda: (
            {a["node"] for a in machines.allocations(2).values() if a["service"] == "web"}
            == {"node-1", "node-2", "node-3"}
        )
    )


def _check_removal_while_offline(machines: LabCluster, number: int) -> None:
    """Check that a node that was removed while its agent was dead stops its containers
    on return.
    """
    name, data = f"node-{number}", ("--data", str(machines.data_dir(number)))
    machines.kill_agent(number)
    machines.lab.isolate(number)
    machines.wait_until(lambda: machines.nodes(1)[name]["status"] == "down")
    machines.wait_until(lambda: all(a["node"] != name for a in machines.allocations(1).values()))
    machines.mill(1, "remove", name)
    machines.lab.heal()
    machines.start_agent(number)
    assert machines.agents.pop(number).wait(60) == 0
    log = machines.agent_log(number)
    assert "event=removed" in log
    assert "mill leave" in log
    assert not [p for p in machines.processes(number) if "containerd" not in read_command_line(p)]
    machines.start_agent(number)
    assert machines.agents.pop(number).wait(30) == 1
    assert "was removed from" in machines.agent_log(number)
    machines.mill(number, "leave", *data)
    assert not machines.data_dir(number).exists()
    assert machines.processes(number) == []
    machines.wait_until(lambda: machines.is_ready({1, 2}, voters=1))
