"""An ordinary reboot moves only small volumes, and raises no alarm. systemctl is a stand-in."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from reconciler.machine.agent_main import MAX_MOVED_VOLUME_BYTES
from tests.machines.cluster import LabClusterFactory

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(600)]

SERVICE = """
service "NAME" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; stop_timeout = "1s"
  volume "NAME" { path = "/data"; size = "1Gi" }
}
"""


def test_reboot_of_the_leader_moves_only_the_small_volume_and_raises_no_alarm(
    make_machines: LabClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    systemctl, system_state = tmp_path / "bin/systemctl", tmp_path / "system-state"
    systemctl.parent.mkdir()
    systemctl.write_text(f'#!/bin/sh\n[ "$1" = is-system-running ] && cat {system_state}\n')
    systemctl.chmod(0o755)
    system_state.write_text("running")
    monkeypatch.setenv("PATH", f"{systemctl.parent}:{os.environ['PATH']}")
    machines = make_machines(3)
    machines.form_cluster(1)
    machines.deploy_successfully(1, "".join(SERVICE.replace("NAME", n) for n in ("big", "small")))
    for number in (2, 3):
        machines.join(number)
    machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))

    (directory,) = (machines.data_dir(1) / "volumes").glob("big*")
    with (directory / "rows").open("wb") as file:  # just now, so that no report has its size
        os.posix_fallocate(file.fileno(), 0, 2 * MAX_MOVED_VOLUME_BYTES)
    system_state.write_text("stopping")
    machines.signal_agent(1, signal.SIGTERM)
    assert machines.agents.pop(1).wait(180) == 0
    system_state.write_text("running")
    machines.start_agent(1)

    def has_recovered() -> bool:
        statuses = [row["status"] for row in machines.allocations(2).values()]
        return statuses == ["healthy"] * 2 and not machines.get_json(2, "alarms")["alarms"]

    machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3, via=2))
    machines.wait_until(has_recovered)
    nodes = {row["name"]: row["node"] for row in machines.get_json(2, "volumes")["volumes"]}
    assert nodes["big"] == "node-1" != nodes["small"], machines.agent_log(1)[-3000:]
    assert not list(machines.directory.glob("[23]/volumes/big*"))
    assert "volume_stays" not in machines.agent_log(2) + machines.agent_log(3)
