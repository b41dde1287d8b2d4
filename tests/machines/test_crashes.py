"""Tests that joining and leaving survive SIGKILL at any point, and leave nothing behind
on retry.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from itertools import count
from pathlib import Path

import pytest

from tests.end_to_end.seed import SMALL_MANIFEST
from tests.machines.cluster import LabCluster, LabClusterFactory
from tests.support.fault_points import TEST_EVERY_POINT, sample_points

pytestmark = [pytest.mark.containers, pytest.mark.timeout(400)]
PYTHON_STARTUP_S = 0.15
"""The time that Python needs before it runs any of mill's code."""


def kill_and_retry_until_done(machines: LabCluster, number: int, growth: float, *args: str) -> int:
    """Run and kill `mill ARGS`, `growth` times later each time, until it finishes. Return the
    kills.

    Fixed steps would need hundreds of attempts on a busy host. An error that the machine already
    is, or is not, a node means that the previous attempt completed.
    """
    log = machines.directory / f"killed-{number}.log"
    for kills in count():
        process = machines.lab.spawn(
            number, [*machines.env_prefix(number), *machines.argv(*args)], log
        )
        try:
            code = process.wait(PYTHON_STARTUP_S * growth**kills)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(30)
            continue
        output = log.read_text()
        assert code == 0 or (
            kills
            and any(
                reason in output for reason in ("is already node ", "is not a cluster node yet")
            )
        ), output
        return kills
    raise AssertionError


@pytest.mark.soak
def test_join_agent_and_leave_survive_repeated_sigkill(make_machines: LabClusterFactory) -> None:
    machines = make_machines(2)
    _init_with_conflicting_prefix(machines)
    token = machines.mill_json(1, "token", "create", "--join", "--uses", "1")
    machines.initialized.add(2)
    data = ("--data", str(machines.data_dir(2)))
    assert (
        kill_and_retry_until_done(
            machines,
            2,
            1.1 if TEST_EVERY_POINT else 1.4,
            "join",
            machines.lab.machine(1).address,
            "--token",
            token["token"],
            *data,
            "--name",
            "node-2",
        )
        > 1
    )
    assert machines.run_mill(2, "status").returncode == 0  # the CLI context was saved
    rows = {row["id"]: row for row in machines.mill_json(1, "token", "list")["tokens"]}
    assert (rows[token["id"]]["used"], rows[token["id"]]["uses"]) == (1, 1)
    assert machines.installation(2).load_config().local_peer.number == 2
    assert set(machines.nodes(1)) == {"node-1", "node-2"}
    _kill_agent_during_startup(machines, 2)
    machines.wait_until(lambda: machines.is_ready({1, 2}, voters=1))
    machines.deploy_successfully(2, SMALL_MANIFEST)
    assert {row["address"].rpartition(".")[0] for row in machines.allocations().values()} == {
        "10.42.1",
        "10.42.2",
    }, "who joined has the prefix of the cluster"
    assert [len(machines.responding_allocs(number)) for number in (1, 2)] == [2, 2]
    tag = machines.installation(2).resource_name_tag
    assert (
        kill_and_retry_until_done(machines, 2, 1.25 if TEST_EVERY_POINT else 1.5, "leave", *data)
        > 1
    )
    machines.agents.pop(2).wait(60)
    machines.wait_until(lambda: machines.is_ready({1}, voters=1))
    assert not machines.data_dir(2).exists()
    assert not Path(f"/run/mill-{tag}").exists()
    assert not list(Path("/run/netns").glob(f"mill-{tag}-*"))
    assert machines.processes(2) == []
    machines.wait_until(
        lambda: (
            {a["node"] for a in machines.allocations(1).values() if a["status"] == "healthy"}
            == {"node-1"}
        )
    )


def _init_with_conflicting_prefix(machines: LabCluster) -> None:
    """Bootstrap with another prefix, because the machine's network overlaps the default one."""
    machines.lab.run(1, ["ip", "route", "add", "10.64.0.0/10", "dev", "eth0"])
    args = (
        "init",
        "--data",
        str(machines.data_dir(1)),
        "--name",
        "node-1",
        "--advertise",
        machines.lab.machine(1).address,
    )
    rejected = machines.run_mill(1, *args)
    assert rejected.returncode == 6, rejected.stdout + rejected.stderr
    assert "10.77.0.0/16 and 10.64.0.0/10 on eth0" in rejected.stderr
    assert "mill init --cidr " in rejected.stderr
    assert not machines.installation(1).config_path.exists()
    machines.init(1, "--cidr", "10.42.0.0/16")


def _kill_agent_during_startup(machines: LabCluster, number: int) -> None:
    for kill in sample_points(range(12), 2):
        machines.start_agent(number)
        time.sleep(PYTHON_STARTUP_S + kill * 0.12)  # chooses the moment of the kill
        process = machines.agents.pop(number)
        assert process.poll() is None, machines.agent_log(number)
        process.send_signal(signal.SIGKILL)
        process.wait(30)
    machines.start_agent(number)


@pytest.mark.soak
def test_cluster_grows_to_three_nodes_despite_killed_agents(
    make_machines: LabClusterFactory,
) -> None:
    """Membership changes continue after the agents that perform them are killed."""
    machines = make_machines(3)
    machines.init(1)
    token = machines.mill_json(1, "token", "create", "--join", "--uses", "2")["token"]
    machines.join(2, token=token)
    machines.join(3, token=token)
    for pause_s in sample_points((0.6, 0.9, 1.2, 1.6), 2):
        time.sleep(pause_s)  # chooses the moment of the kill
        for number in (1, 2, 3):
            if machines.agents[number].poll() is None:
                machines.agents[number].send_signal(signal.SIGKILL)
            machines.agents.pop(number).wait(30)
            machines.start_agent(number)
    machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))
    machines.deploy_successfully(3, SMALL_MANIFEST)
    assert sorted(machines.nodes(3)) == ["node-1", "node-2", "node-3"]
