"""Take real clients through everything that happens to their servers, on two machines:
`make soak PARTS=clients`.

The clients run on one machine and the servers on the other. No client sets a timeout or a
keepalive, so a connection that mill leaves half open would hang for good.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Literal, NamedTuple

import pytest

from tests.end_to_end.conftest import container_skip_reason
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.machines.cluster import LabCluster, lab_cluster
from tests.proof.postgres_upgrade import DEBIAN_BIN_DIR
from tests.proof.real_clients import images

POOL_SIZE = 3
CONNECTIONS = {
    "PostgreSQL pool": POOL_SIZE,
    "PostgreSQL LISTEN": 1,
    "Redis publisher": 1,
    "Redis subscriber": 1,
    "MariaDB": 1,
    "gRPC channel": 1,
    "HTTP pool": 1,
}
"""The clients that call all the time, and the number of connections that each holds."""
SERVERS = ("postgres", "mariadb", "redis", "grpc", "api")
POWER_CUT_S = 20
DATABASE_STOP_TIMEOUT_S = 120
MAX_RECONNECT_S = 20
"""The time from a server's return until its clients are back. Their own backoff is most of it."""
SERVERS_MANIFEST = f"""
service "postgres" {{
  image = "REG/postgres:v1"; port = 5432; stop_timeout = "{DATABASE_STOP_TIMEOUT_S}s"; COMMON
  health {{ command = ["{DEBIAN_BIN_DIR}/psql", "-Upostgres", "-hlocalhost", "-c", "select"] }}
  volume "postgres" {{ path = "/var/lib/postgresql/data"; size = "256Mi" }}
}}
service "mariadb" {{
  image = "REG/mariadb:v1"; port = 3306; stop_timeout = "{DATABASE_STOP_TIMEOUT_S}s"; COMMON
  health {{ tcp = true; interval = "200ms"; unhealthy = 10 }}
  volume "mariadb" {{ path = "/data"; size = "256Mi" }}
}}
service "redis" {{
  image = "REG/redis:v1"; port = 6379; strategy = "recreate"; disposable_paths = ["/data"]; COMMON
}}
service "grpc" {{
  image = "REG/python:v1"; command = ["/servers.py", "grpc"]; port = 8080; replicas = 2; COMMON
  stop_timeout = "3s"; WATCH
  route "grpc.example.com" {{ protocol = "grpc" }}
}}
service "api" {{
  image = "REG/python:v1"; command = ["/servers.py", "http"]; port = 8080; COMMON
  stop_timeout = "3s"; WATCH
  route "api.example.com" {{ }}
}}
"""
CLIENTS_MANIFEST = f"""
service "clients" {{
  image = "REG/python:v1"; command = ["/callers.py", "{POOL_SIZE}"]; cpu = 0.1; memory = "256M"
  nodes = ["node-%d"]; depends_on = ["postgres", "mariadb", "redis", "grpc", "api"]
}}
"""


class Call(NamedTuple):
    at: float
    is_ok: bool
    detail: str


class ClientScenario:
    """The cluster, with the results of all events so far and the promises that they broke."""

    def __init__(self, machines: LabCluster) -> None:
        self.machines = machines
        self.clients_machine = 1
        self.table: dict[str, list[str]] = {}
        self.broken_promises: list[str] = []
        self._log = Path("/nonexistent")

    def deploy(self, version: str, *server_machines: int, watch: bool = False) -> None:
        nodes = ", ".join(f'"node-{number}"' for number in server_machines)
        common = f'cpu = 0.1; memory = "256M"; nodes = [{nodes}]; env {{ VERSION = "{version}" }}'
        servers = SERVERS_MANIFEST.replace("COMMON", common)
        servers = servers.replace("; WATCH", '; watch = "1h"; standby = true' if watch else "")
        self.machines.deploy_successfully(1, servers + CLIENTS_MANIFEST % self.clients_machine)

    def read_calls(self, client: str, since: float = 0.0) -> list[Call]:
        if not self._log.exists():
            containers = self.machines.containers(self.clients_machine).items()
            for pid in (pid for alloc, pid in containers if alloc.startswith("clients-")):
                self._log = Path(f"/proc/{pid}/root/tmp/calls")
        assert self._log.exists(), "the clients are not running"
        rows = (line.split("\t", 3) for line in self._log.read_text().splitlines())
        calls = (Call(float(row[1]), row[2] == "ok", row[3]) for row in rows if row[0] == client)
        return [call for call in calls if call.at > since]

    def wait_for_servers(self) -> None:
        def are_healthy() -> bool:
            allocs = self.machines.allocations().values()
            healthy = {alloc["service"] for alloc in allocs if alloc["status"] == "healthy"}
            return healthy >= set(SERVERS) and all(alloc["status"] == "healthy" for alloc in allocs)

        self.machines.wait_until(are_healthy)

    def wait_for_clients(self) -> None:
        """Wait until each client has made a series of successful calls, on all its connections."""
        since = time.monotonic()

        def are_back() -> bool:
            for client in CONNECTIONS:
                calls = self.read_calls(client, since)[-2 * POOL_SIZE :]
                assert sum(call.is_ok for call in calls) == 2 * POOL_SIZE, (client, calls)
            return True

        self.machines.wait_until(are_back)

    def wait_for_version(self, version: str) -> None:
        self.machines.wait_until(
            lambda: all(
                self.read_calls(client)[-1].detail == repr(version)
                for client in ("gRPC channel", "HTTP pool")
            )
        )

    def power_off(self, *numbers: int) -> None:
        """Cut the cables first, so that the dying containers cannot close their connections."""
        self.machines.lab.isolate(*numbers)
        for number in numbers:
            self.machines.power_off(number)

    def power_on(self, *numbers: int) -> None:
        self.machines.lab.heal()
        for number in numbers:
            self.machines.start_agent(number)

    @contextmanager
    def measure(
        self, event: str, kind: Literal["deploy", "move", "boot", "outage"]
    ) -> Iterator[None]:
        """Record each client's longest gap and failed calls, until all have recovered.

        Clients return soon after their servers. In a deploy or a move, no gap comes near a
        database's `stop_timeout`. A deploy holds new connections, so only one call on each open one
        fails. After a boot none does, because `depends_on` delays the clients.
        """
        self.wait_for_clients()
        began = time.monotonic()
        yield
        self.wait_for_servers()
        unavailable_s = time.monotonic() - began
        self.wait_for_clients()
        max_gap_s = unavailable_s + MAX_RECONNECT_S
        if kind in ("deploy", "move"):
            max_gap_s = min(max_gap_s, DATABASE_STOP_TIMEOUT_S / 4)
        row = self.table[event] = []
        for client, connections in CONNECTIONS.items():
            calls = self.read_calls(client, began)
            gap_s = max(b - a for a, b in pairwise([began, *(c.at for c in calls if c.is_ok)]))
            errors = [call.detail for call in calls if not call.is_ok]
            row.append(f"{gap_s:.1f} s, {len(errors)}")
            if errors:
                print(f"{event}: {client}: first {errors[0]}; last {errors[-1]}")
            max_errors = {"deploy": connections, "boot": 0}.get(kind, math.inf)
            if gap_s > max_gap_s or len(errors) > max_errors:
                self.broken_promises.append(f"{event}: {client}: {row[-1]} failed")
        print(f"{event} ({unavailable_s:.0f} s): {row}", flush=True)

    def cut_power(self, event: str, number: int) -> None:
        with self.measure(event, "outage"):
            self.power_off(number)
            time.sleep(POWER_CUT_S)  # the fault's duration
            self.power_on(number)
            self.wait_for_containers(number, "postgres", "mariadb")

    def wait_for_containers(self, number: int, *services: str) -> None:
        """Wait until containers run again, before which the state still shows them as healthy."""
        self.machines.wait_until(
            lambda: (
                {alloc.rpartition("-")[0] for alloc in self.machines.containers(number)}
                >= set(services)
            )
        )

    def format_table(self) -> str:
        rows = [["longest gap, failed calls", *CONNECTIONS], ["---"] * (len(CONNECTIONS) + 1)]
        rows += [[event, *cells] for event, cells in self.table.items()]
        return "\n".join(f"| {' | '.join(row)} |" for row in rows)


@pytest.fixture
def scenario(tmp_path: Path) -> Iterator[ClientScenario]:
    if container_skip_reason():
        pytest.skip(container_skip_reason())
    assert not images.find_missing_files(), (
        "install Debian's packages with: make soak PARTS=clients"
    )
    with local_registry(tmp_path / "registry") as url:
        push_image(url, "postgres", "v1", images.build_postgres_image())
        push_image(url, "mariadb", "v1", images.build_mariadb_image())
        push_image(url, "redis", "v1", images.build_redis_image())
        push_image(url, "python", "v1", images.build_python_image())
    with lab_cluster(2, tmp_path, tmp_path / "registry") as machines:
        machines.form_cluster(2)
        scenario = ClientScenario(machines)
        yield scenario
        print(f"\n{scenario.format_table()}")


def test_real_clients_follow_their_servers(scenario: ClientScenario) -> None:
    machines = scenario.machines
    scenario.deploy("v1", 2)
    machines.wait_until(lambda: bool(scenario.read_calls("MariaDB login")))
    assert scenario.read_calls("MariaDB login")[0].is_ok, scenario.read_calls("MariaDB login")

    with scenario.measure("restart", "deploy"):
        machines.mill(1, "restart", *SERVERS)
    with scenario.measure("deploy with a watch", "deploy"):
        scenario.deploy("v2", 2, watch=True)
        scenario.wait_for_version("v2")
        allocs = machines.allocations()
        assert sum(alloc.get("reason") == "on standby" for alloc in allocs.values()) == 3
    with scenario.measure("rollback to the standby", "deploy"):
        (new,) = (
            name
            for name, alloc in allocs.items()
            if alloc["service"] == "api" and alloc.get("reason") != "on standby"
        )
        os.kill(machines.containers(2)[new], signal.SIGKILL)
        scenario.wait_for_version("v1")
        machines.wait_until(
            lambda: all(
                d["outcome"] != "running" for d in machines.get_json(1, "deploys")["deploys"]
            )
        )
    scenario.cut_power("power cut of the follower", 2)
    with scenario.measure("boot of both machines", "boot"):
        scenario.power_off(1, 2)
        scenario.power_on(1, 2)
        scenario.wait_for_containers(1, "clients")

    scenario.deploy("v1", 1, 2)
    with scenario.measure("drain", "move"):
        machines.mill(1, "drain", "node-2")
    machines.mill(1, "undrain", "node-2")
    scenario.clients_machine = 2
    scenario.deploy("v1", 1)
    scenario.cut_power("power cut of the leader", 1)
    assert not scenario.broken_promises
