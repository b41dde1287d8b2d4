"""Follow the manual's ways out of a committed log entry that raises."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from tests.machines.cluster import ROOT, LabCluster, LabClusterFactory

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(800)]

MANIFEST = """
service "web" {
  image = "REG/web:v1"
  port = 3000; cpu = 0.1; memory = "64M"
  health { path = "/health" }
  volume "data" { path = "/data"; size = "10M" }
  route "app.example.com" { path = "/" }
}
"""
BUG = """
_set_secret = set_secret


def set_secret(state, command):
    if command.name == "planted":
        raise KeyError(command.name)
    return _set_secret(state, command)
"""


def create_faulty_version(directory: Path) -> Path:
    shutil.copytree(ROOT / "reconciler", directory / "reconciler")
    with (directory / "reconciler/fsm/apply_secrets.py").open("a") as file:
        file.write(BUG)
    return directory


def check_agent_stops_and_service_does_not(machines: LabCluster, faulty: Path) -> None:
    containers = machines.containers(1)
    machines.signal_agent(1, signal.SIGTERM)
    machines.agents.pop(1).wait(90)
    machines.trees[1] = faulty
    machines.start_agent(1)
    assert machines.agents.pop(1).wait(120) != 0
    assert "cannot apply the committed command SetSecret" in machines.agent_log(1)[-2000:]
    assert machines.responding_allocs(1, 3)
    assert machines.containers(1) == containers


def test_services_run_until_a_fixed_version_or_the_backup_brings_the_cluster_back(
    make_machines: LabClusterFactory, tmp_path_factory: pytest.TempPathFactory
) -> None:
    faulty = create_faulty_version(tmp_path_factory.mktemp("faulty"))
    store = str(tmp_path_factory.mktemp("store"))
    machines = make_machines(1)
    machines.init(1)
    machines.deploy_successfully(1, MANIFEST)
    machines.mill(1, "secret", "set", "planted", stdin="value")
    (volume,) = (machines.data_dir(1) / "volumes").glob("data.????????")
    (volume / "rows").write_text("alice")
    password = machines.directory / "password.txt"
    password.write_text(machines.mill_json(1, "volume", "store", store)["password"])
    machines.wait_until(lambda: machines.run_mill(1, "volume", "backup", "data").returncode == 0)
    machines.wait_until(lambda: machines.get_json(1, "store")["cluster_backup"])

    check_agent_stops_and_service_does_not(machines, faulty)
    machines.trees[1] = ROOT
    machines.start_agent(1)
    machines.wait_until(lambda: bool(machines.mill(1, "secret", "set", "other", stdin="value")))

    check_agent_stops_and_service_does_not(machines, faulty)
    machines.mill(1, "leave", "--force", "--data", str(machines.data_dir(1)), stdin="node-1\n")
    assert (volume / "rows").exists()
    machines.init(1)
    machines.mill(1, "restore", "--from", store, "--password-file", str(password), timeout_s=400)
    (restored,) = set((machines.data_dir(1) / "volumes").glob("data.????????")) - {volume}
    assert (restored / "rows").read_text() == "alice"
    assert machines.mill(1, "secret", "get", "planted").strip() == "value"
    machines.wait_until(lambda: bool(machines.responding_allocs(1, 3)))
