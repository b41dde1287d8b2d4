"""A machine keeps its services running without a quorum: `make soak PARTS=leaderless`."""

from __future__ import annotations

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.machines.cluster import LabCluster

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900)]

SECRET = "correct-horse-battery"
COMMON = 'image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; nodes = ["node-1"]'
MANIFEST = f"""
service "web" {{
  {COMMON}; network = "shop"
  env {{ VERSION = "${{secret(version)}}" }}
  volume "web" {{ path = "/data"; size = "10M" }}
  health {{ command = ["/server", "read", "/data/ready"]; interval = "1s"; deadline = "5m" }}
  route "app.example.com" {{ tls_secret = "app"; auth = "logins" }}
}}
service "inside" {{ {COMMON}; network = "shop" }}
service "outside" {{ {COMMON} }}
service "stopped" {{ {COMMON} }}
service "clock" {{ {COMMON}; singleton = true }}
service "worker" {{
  {COMMON}
  env {{ EXIT_AFTER_MS = "15000"; EXIT_CODE = "0" }}
}}
"""


def test_node_without_quorum_restarts_its_services(machines: LabCluster) -> None:
    ready_file = _deploy(machines)
    allocs = {row["service"]: name for name, row in machines.allocations().items()}
    machines.mill(1, "scale", "stopped=0")
    machines.mill(1, "secret", "set", "logins", "joe:new")
    machines.wait_until(lambda: _request(machines, "joe:new").endswith(" 200"))
    for number in (2, 3):
        machines.power_off(number)

    # A crash, and a worker's planned exit.
    machines.wait_until(lambda: allocs["clock"] not in machines.containers(1))
    before = machines.containers(1)
    ready_file.unlink()
    os.kill(before[allocs["web"]], signal.SIGKILL)
    _check_served_only_once_healthy(machines, allocs["web"], ready_file)
    assert machines.containers(1)[allocs["web"]] != before[allocs["web"]]
    machines.wait_until(
        lambda: (
            machines.containers(1).get(allocs["worker"]) not in (None, before.get(allocs["worker"]))
        )
    )

    # A reboot.
    machines.power_off(1)
    _check_secret_is_encrypted(machines.data_dir(1))
    ready_file.unlink()
    machines.start_agent(1)
    _check_served_only_once_healthy(machines, allocs["web"], ready_file)
    expected = {allocs[name] for name in ("web", "inside", "outside", "worker")}
    machines.wait_until(lambda: machines.containers(1).keys() == expected)
    assert [_request(machines, login)[-3:] for login in ("joe:old", ":")] == ["401", "401"]
    dig = ["dig", "+short", f"@{machines.dns_address(1)}", "web.mill"]
    url = f"http://{machines.run_in_alloc_network(1, allocs['inside'], dig)}:3000/"
    curl = ["curl", "-s", "-m", "5", url]
    assert "service=web" in machines.run_in_alloc_network(1, allocs["inside"], curl)
    assert "service=web" not in machines.run_in_alloc_network(1, allocs["outside"], curl)

    # The leader returns, records the restarts and keeps the containers.
    web_pid = machines.containers(1)[allocs["web"]]
    for number in (2, 3):
        machines.start_agent(number)
    machines.wait_until(lambda: machines.allocations()[allocs["web"]]["restarts"] == 2)
    machines.wait_until(lambda: allocs["clock"] in machines.containers(1))
    assert machines.containers(1)[allocs["web"]] == web_pid
    assert allocs["stopped"] not in machines.containers(1)
    assert any(
        row["data"].get("message", "").startswith("its node restarted it 2 times without a leader")
        for row in machines.get_json(1, "events?after=0&limit=1000")["events"]
    )


def _deploy(machines: LabCluster) -> Path:
    """Deploy the services, and return the file without which `web` is unhealthy."""
    key, certificate = machines.directory / "app.key", machines.directory / "app.crt"
    options = "req -x509 -newkey rsa:2048 -nodes -subj /CN=app.example.com -addext"
    files = ["-keyout", str(key), "-out", str(certificate)]
    subprocess.run(
        ["openssl", *options.split(), "subjectAltName=DNS:app.example.com", *files],
        check=True,
        capture_output=True,
    )
    secrets = {"version": SECRET, "logins": "joe:old"}
    for name, value in (secrets | {p.name: p.read_text() for p in (key, certificate)}).items():
        body, code = machines.api(1, f"/v1/secrets/{name}", put={"value": value})
        assert 200 <= code < 300, body
    volumes = machines.data_dir(1) / "volumes"
    with ThreadPoolExecutor(1) as pool:
        deploy = pool.submit(machines.deploy_successfully, 1, MANIFEST)
        machines.wait_until(lambda: deploy.done() or any(volumes.glob("web.????????")))
        for directory in volumes.glob("web.????????"):
            (directory / "ready").touch()
        deploy.result()
    return next(volumes.glob("web.????????/ready"))


def _request(machines: LabCluster, login: str) -> str:
    """Request `web` through the first machine's ingress, and verify its certificate."""
    return machines.curl(
        1,
        "https://app.example.com/",
        *("--resolve", f"app.example.com:443:{machines.lab.machine(1).address}"),
        *("--cacert", str(machines.directory / "app.crt"), "--user", login),
    )


def _check_served_only_once_healthy(machines: LabCluster, alloc: str, ready_file: Path) -> None:
    def is_listening() -> bool:
        curl = ["curl", "-s", "-m", "5", "http://127.0.0.1:3000/"]
        return "service=web" in machines.run_in_alloc_network(1, alloc, curl)

    machines.wait_until(is_listening)
    machines.wait_until(lambda: _request(machines, "joe:new").endswith(" 503"))
    ready_file.touch()
    machines.wait_until(lambda: f"version={SECRET}" in _request(machines, "joe:new"))


def _check_secret_is_encrypted(data_dir: Path) -> None:
    for path in (*(data_dir / "allocs").iterdir(), *(data_dir / "log").iterdir()):
        assert not path.is_file() or SECRET.encode() not in path.read_bytes(), path
