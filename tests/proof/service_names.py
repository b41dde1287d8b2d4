"""Call a service with one replica by its name through everything that can happen to it, on three
machines with WireGuard: `make soak PARTS=service-names`.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from reconciler.net.bypass_connections import list_bypass_connections
from tests.end_to_end.service_callers import ServiceCaller, send_request
from tests.machines.cluster import LabCluster, LabClusterFactory
from tests.machines.conftest import images, make_machines

__all__ = ["images", "make_machines"]

MANIFEST = """
service "db" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; network = "shop"
  strategy = "%s"; stop_timeout = "3s"
  env { %s }
}
service "caller" {
  image = "REG/api:v1"; port = 8080; cpu = 0.1; memory = "64M"; network = "shop"; replicas = 3
}
"""


class ServiceNameCluster:
    """A cluster with the service `db`, and a caller on each machine."""

    def __init__(self, machines: LabCluster) -> None:
        self.machines = machines
        machines.form_cluster(3)
        machines.deploy_successfully(1, MANIFEST % ("recreate", 'STEP = "first"'))
        self.layouts = {
            number: machines.installation(number).load_config().network_layout
            for number in (1, 2, 3)
        }
        self.callers = {
            number: ServiceCaller.resolve(self.layouts[number], alloc, "db.mill", 3000)
            for alloc, number in self.find_replicas("caller").items()
        }

    def find_replicas(self, service: str, via: int = 1) -> dict[str, int]:
        """Return the machine of each healthy allocation of a service."""
        return {
            alloc: int(row["node"].removeprefix("node-"))
            for alloc, row in self.machines.allocations(via).items()
            if (row["service"], row["status"]) == (service, "healthy")
        }

    def bypasses_envoy(self, number: int) -> bool:
        """Return True if a new connection from a machine's caller is forwarded by the kernel."""
        try:
            with closing(self.callers[number].connect()) as connection:
                client = connection.sock.getsockname()
                flows = list_bypass_connections(self.layouts[number])
                return client in {flow.client for flow in flows} and send_request(connection) == 200
        except OSError:
            return False

    def wait_for_bypass(self, *numbers: int) -> None:
        self.machines.wait_until(lambda: all(map(self.bypasses_envoy, numbers or self.callers)))

    @contextmanager
    def expect_no_failure(self, step: str, *numbers: int) -> Iterator[None]:
        """Call the service during a step, after which the kernel must forward again."""
        with ExitStack() as stack:
            counts = [
                stack.enter_context(self.callers[number].keep_calling())
                for number in numbers or self.callers
            ]
            yield
            self.wait_for_bypass(*numbers)
        print(step, counts, flush=True)
        assert all(set(results) == {200} for results in counts), step


def test_calls_by_name_survive_changes_and_end_when_the_node_fails(
    make_machines: LabClusterFactory,
) -> None:
    scene = ServiceNameCluster(machines := make_machines(3))
    scene.wait_for_bypass()
    with scene.expect_no_failure("recreate"):
        machines.deploy_successfully(1, MANIFEST % ("recreate", 'STEP = "second"'))
    with scene.expect_no_failure("restart"):
        machines.mill(1, "restart", "db")
    with scene.expect_no_failure("surge"):
        machines.deploy_successfully(1, MANIFEST % ("surge", 'STEP = "third"'))
    with scene.expect_no_failure("rollback"):
        assert machines.deploy(1, MANIFEST % ("surge", 'EXIT_AFTER_MS = "1"')).returncode
    with scene.expect_no_failure("scale"):
        machines.mill(1, "scale", "db=2")
        machines.wait_until(lambda: not any(map(scene.bypasses_envoy, scene.callers)))
        machines.mill(1, "scale", "db=1")
    with closing(scene.callers[2].connect()) as steady, scene.expect_no_failure("agent, keys"):
        machines.kill_agent(2)
        assert send_request(steady) == 200
        machines.start_agent(2)
        machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))
        machines.mill(1, "encrypt")
        assert send_request(steady) == 200

    ((alloc, host),) = scene.find_replicas("db").items()
    os.kill(machines.containers(host)[alloc], signal.SIGKILL)
    assert not any("Refused" in str(caller.call()) for caller in scene.callers.values())
    scene.wait_for_bypass()

    others = sorted(scene.callers.keys() - {host})
    with scene.expect_no_failure("drain", *others):
        machines.mill(1, "drain", f"node-{host}")
    machines.mill(1, "undrain", f"node-{host}")

    (host,) = scene.find_replicas("db").values()
    (survivor,) = set(others) - {host}
    with closing(scene.callers[survivor].connect()) as idle:
        assert send_request(idle) == 200
        machines.lab.partition({host}, {1, 2, 3} - {host})
        with pytest.raises(ConnectionResetError):
            idle.sock.recv(1)
    scene.wait_for_bypass(survivor)
